"""``int1`` and ``int2`` through settings, Accelerate and the Trainer, on models wide enough to use them."""

from __future__ import annotations

from functools import partial
from importlib import import_module
from unittest.mock import patch

import pytest
import torch
from torch import nn

from hf_decentral import decentralize, gossip
from hf_decentral.errors import SettingsError
from hf_decentral.job.config.sources import resolve_settings
from tests.plugin import loops
from tests.plugin.wide_models import SWITCH, continued, resumed, wide_gpt2, wide_mlp
from tests.processes import run
from tests.trainer import runs
from tests.trainer.sharded_runs import trainer as sharded_trainer
from tests.trainer.sharded_runs import weights
from tests.versions import needs_fsdp_on_cpus


@pytest.mark.parametrize("topology", [None, "auto", "allreduce"])
def test_an_open_topology_becomes_all_reduce(topology):
    settings = resolve_settings({"topology": topology, "averaging": "int1"}, {})
    assert (settings.topology, settings.averaging) == ("allreduce", "int1")


def test_the_log_says_what_gossip_sends_before_the_switch():
    assert (
        "int2 after gossip in int4"
        in resolve_settings({"topology": SWITCH, "averaging": "int2"}, {}).describe()
    )


def load(module):
    """Import late what the workers of the tests below would each import for nothing."""
    return import_module(f"hf_decentral.{module}")


@pytest.mark.parametrize(
    "call",
    [
        lambda: resolve_settings({"topology": "ring"}, {"DECENTRAL_AVERAGING": "int1"}),
        lambda: resolve_settings({"algorithm": "dadam", "averaging": "int2"}, {}),
        lambda: resolve_settings({"topology": "auto", "write_cluster": "c.json", "averaging": "int1"}, {}),
        lambda: decentralize(torch.optim.SGD(nn.Linear(2, 2).parameters()), "ring", averaging="int1"),
        lambda: load("tools.bench.variants").parse_variant("aer+int1"),
        lambda: (
            load("cli.reproduce")
            .ReproduceCommand("gpt2", variants="allreduce+int1,aer+int2")
            .build_experiment()
        ),
    ],
)
def test_gossip_refuses_them(call):
    with pytest.raises(SettingsError, match="='int[12]'"):
        call()


def uses_low_bits(plugin):
    return any(name.endswith(":norms") and t.any() for name, t in plugin.handler.state_dict()[0].items())


@patch.object(loops, "model", wide_mlp)
def saved_and_resumed(rank, folder, topology, stop):
    r = loops.Run(topology, averaging="int1", hosts="1,1")
    r.train(stop, noisy=False)
    r.accelerator.save_state(folder)
    assert topology != SWITCH or gossip(r.optimizer).plan.averaging == "int4"
    return [continued(r), *(resumed(rank, folder, topology, code) for code in ("int1", "int2", "int4"))]


@pytest.mark.ci_cells("then(ring, 2, allreduce)-3")
@pytest.mark.processes
@pytest.mark.parametrize(("topology", "stop"), [("allreduce", 2), (SWITCH, 1), (SWITCH, 3)])
def test_accelerate_resumes_exactly_and_with_other_bits_or_workers(tmp_path, topology, stop):
    folder = str(tmp_path / "state")
    first, second = run(2, saved_and_resumed, folder, topology, stop)
    assert all(torch.equal(a[0], b[0]) for a, b in zip(first, second, strict=True))
    (whole, _), (again, one), (_, two), (_, four) = first
    assert torch.equal(whole, again) and 0 < one < two < four
    if topology == "allreduce":
        results = run(3, resumed, folder, topology, "int1", "1,1,1")
        assert all(torch.equal(own, results[0][0]) for own, _ in results)


@patch.object(runs, "model", wide_gpt2)
def trained_twice(rank, folder, sharded):
    results, hosts = [], "2,2" if sharded else "1,1"
    for checkpoint in (None, f"{folder}/0/checkpoint-2"):
        how = {"topology": "allreduce", "averaging": "int1", "hosts": hosts}
        how["save_strategy"] = "no" if checkpoint else "steps"
        make = partial(sharded_trainer, model=wide_gpt2) if sharded else runs.trainer
        trainer = make(f"{folder}/{len(results)}", save_steps=2, max_steps=3, **how)
        trainer.train(resume_from_checkpoint=checkpoint)
        assert uses_low_bits(trainer.plugin)
        assert all("look_ahead_pending" in own for own in trainer.optimizer.state.values())
        results.append(weights(trainer.model))
    return results


@pytest.mark.ci_cells("DDP")
@pytest.mark.processes
@pytest.mark.parametrize(
    "sharded", [False, pytest.param(True, marks=needs_fsdp_on_cpus)], ids=["DDP", "FSDP2"]
)
def test_the_trainer_keeps_one_replica_and_resumes_exactly(tmp_path, sharded):
    results = run(4 if sharded else 2, trained_twice, str(tmp_path), sharded)
    assert all(torch.equal(own, results[0][0]) for both in results for own in both)
