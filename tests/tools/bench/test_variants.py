from __future__ import annotations

import pytest
import torch
from torch.distributed.tensor import DTensor

from hf_decentral.errors import SettingsError, TopologyError
from hf_decentral.tools.bench.variants import DECENT_TOPOLOGIES, TABLE, parse_variant, parse_variants
from tests.processes import run

RIVALS = ("none", "ddp", "ddp:4mb", "ddp_tuned", "ddp_fp16", "ddp_bf16", "ddp_powersgd:2", "post_local_sgd:2")
OURS = ("aer", "every(2, ring)", "complete+plain")
SHARDED = ("hsdp", "complete+fsdp", "one_peer_exponential+int4+fsdp")
DECENT = ("decent_dp:complete", "decent_dp:ring")
STEPS = 6


@pytest.mark.parametrize(
    "name", [*RIVALS, *OURS, *SHARDED, *DECENT, "ddp:0.5mb", "then(complete, 5, aer)+plain"]
)
def test_a_name_is_read(name):
    assert parse_variant(name).name == name
    assert parse_variants([name], 4)


@pytest.mark.parametrize(
    "name",
    ["ddp:4", "ddp:big", "ddp:", "ddp_tuned:4mb", "ddp_powersgd:0", "post_local_sgd:0", "decent_dp",
     "decent_dp:star", "aer+plain+plain", "rign", "aer+plane", "every(2, rign)", "every(2)", "none:1",
     "+plain", ""],
)  # fmt: skip
def test_invalid_variants_are_refused(name):
    with pytest.raises(SettingsError):
        parse_variants([name], 4)


def test_a_misspelt_name_offers_the_nearest():
    with pytest.raises(SettingsError, match="mean 'ddp_powersgd'"):
        parse_variant("ddp_powersdg")


def test_every_variant_describes_its_argument():
    for name, entry in TABLE.items():
        assert (entry.expected == "no argument") == (entry.argument == ""), name


def test_decent_dp_is_called_by_the_names_of_either():
    assert DECENT_TOPOLOGIES["aer"] == DECENT_TOPOLOGIES["alternating-exp-ring"]


def test_where_a_host_is_one_worker_hosts_are_what_a_topology_counts():
    with pytest.raises(TopologyError):
        parse_variants(["hypercube"], 2, 3)
    assert parse_variants(["hypercube+fsdp"], 2, 3)


def whole(model: torch.nn.Module) -> list[float]:
    """All parameters, also of a model that several processes share."""
    parameters = [p.full_tensor() if isinstance(p, DTensor) else p for p in model.parameters()]
    return torch.nn.utils.parameters_to_vector(parameters).tolist()


def trained(rank: int, names: tuple[str, ...], each: int = 1) -> dict[str, list[float]]:
    """Parameters of a model of one matrix and one bias after some steps, under each variant."""
    from hf_decentral.tools.bench.variants import VariantBuilderInputs

    values = {}
    for name in names:
        variant = parse_variant(name)
        torch.manual_seed(0)
        model = torch.nn.Linear(8, 6)
        setup = VariantBuilderInputs(
            model, lambda params: torch.optim.SGD(params, lr=0.1), variant.argument, each, 2 * each
        )
        loop = variant.entry.make(setup)
        for step in range(STEPS):
            x = torch.randn(4, 8, generator=torch.Generator().manual_seed(10 * step + rank))
            (loop.module(x) - rank).square().mean().backward()
            if loop.optimizer is not None:
                loop.optimizer.step()
                loop.optimizer.zero_grad()
        loop.finish_transfers()
        values[name] = whole(model)
    return values


@pytest.mark.exhaustive
@pytest.mark.processes
def test_every_variant_trains_and_keeps_what_it_promises():
    names = (*RIVALS, *OURS, *DECENT)
    first, second = run(2, trained, names)
    for name in names:
        assert all(abs(value) < 10 for value in first[name]), name
        together = first[name] == second[name]
        # DDP in all its forms keeps the workers equal; the others keep them near each other, or not at all.
        assert together == name.startswith("ddp"), name
    near = torch.tensor(first["ddp"])
    for name, tolerance in (("ddp:4mb", 0), ("ddp_tuned", 0), ("ddp_fp16", 1e-2), ("ddp_bf16", 5e-2)):
        torch.testing.assert_close(torch.tensor(first[name]), near, rtol=0, atol=tolerance)
    apart = {name: max(abs(a - b) for a, b in zip(first[name], second[name], strict=True)) for name in names}
    for name in (*OURS, *DECENT, "post_local_sgd:2"):
        assert apart[name] < apart["none"], name


def sent_from_the_start(rank: int) -> float:
    from hf_decentral.tools.bench.measure import count_socket_sent_bytes
    from hf_decentral.tools.bench.variants import VariantBuilderInputs

    before = count_socket_sent_bytes()
    for variant in map(parse_variant, ("ddp_powersgd:2", "allreduce+subbit(32)")):
        model = torch.nn.Linear(512, 512)
        loop = variant.entry.make(VariantBuilderInputs(model, torch.optim.SGD, variant.argument, 1, 2))
        for _ in range(4):
            loop.module(torch.randn(4, 512)).sum().backward()
    sent = count_socket_sent_bytes() - before
    loop.close()
    return sent / model.weight.nbytes


@pytest.mark.processes
def test_compressing_variants_never_send_a_whole_model():
    assert all(0 < share < 0.2 for share in run(2, sent_from_the_start))


@pytest.mark.processes
def test_fsdp_inside_a_host_trains_as_whole_models_do():
    first, mate, other, _ = run(4, trained, ("none", "ddp", *SHARDED), 2)
    torch.testing.assert_close(torch.tensor(first["hsdp"]), torch.tensor(first["ddp"]))
    assert first["hsdp"] == other["hsdp"]
    for name in SHARDED[1:]:
        assert first[name] == mate[name] != other[name]
        apart = [max(abs(a - b) for a, b in zip(first[n], other[n], strict=True)) for n in (name, "none")]
        assert apart[0] < apart[1], name
