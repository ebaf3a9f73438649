"""All-Reduce in codes between workers of two processes, over which FSDP2 has sharded the model."""

from __future__ import annotations

from functools import cache
from itertools import product
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.errors import ParameterError
from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
from tests.processes import run
from tests.sync.allreduce.partly_used import Partly
from tests.sync.launches import run_among

pytestmark = pytest.mark.processes
RANKS = range(4)
STEPS = 6
CODES = "int4", "int1", "subbit(8)"


def network(seed: int = 0, bias: bool = True, code: str = "int4") -> nn.Sequential:
    """Layers that two processes share evenly only without biases."""
    torch.manual_seed(seed)
    width = 101 if bias else 100
    last = 400 if code in CODES[1:] else 40  # small matrices would be sent in 4 bits
    return nn.Sequential(
        nn.Linear(24, width, bias),
        nn.Tanh(),
        nn.Linear(width, last, bias),
        nn.Tanh(),
        nn.Linear(last, 2, bias),
    )


@cache
def mesh_of(workers: int = 2) -> DeviceMesh:
    return init_device_mesh("cpu", (workers, 4 // workers), mesh_dim_names=("replicate", "shard"))


def sharded(model: nn.Sequential, mesh: DeviceMesh, **how: Any) -> Any:
    """Each layer is a group; the last one is that of the whole model, whose name is empty."""
    for layer in list(model)[:-1]:
        if isinstance(layer, nn.Linear):
            fully_shard(layer, mesh=mesh["shard"], **how)
    return fully_shard(model, mesh=mesh["shard"], **how)


def whole(tensors: Any) -> Tensor:
    return torch.cat([t.full_tensor().detach().flatten() for t in tensors])


def exact_mean(model: nn.Module, steps: int, loss: Any = None) -> list[Tensor]:
    """The gradients of an unsharded model, summed over the steps and averaged over the processes."""
    for rank, step in product(RANKS, range(steps)):
        x = batch(rank, step)
        ((loss(model, x, rank) if loss else model(x).square().sum()) / len(RANKS)).backward()
    return [p.grad for p in model.parameters()]


def gradients(model: nn.Module) -> Tensor:
    """The whole ones of this process's worker."""
    return whole(p.grad for p in model.parameters())


def batch(rank: int, step: int) -> Tensor:
    return torch.randn(16, 24, generator=torch.Generator().manual_seed(100 * step + rank))


def train(model: nn.Module, ranks: Any, steps: int = STEPS) -> None:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    for step in range(steps):
        x = torch.cat([batch(rank, step) for rank in ranks])
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), x[:, :2] * x[:, 1:3]).backward()
        optimizer.step()


def trained(rank: int, code: str, hosts: list[int], steps: int = STEPS) -> tuple[Tensor, int]:
    """The parameters, of a model that began differently on each worker, and the bytes that were sent."""
    mesh = mesh_of(len(hosts))
    model = sharded(network(seed=mesh["replicate"].get_local_rank()), mesh)
    coded = QuantizedAllReduce(code, hosts, mesh=mesh["replicate"])
    coded.attach(model)
    train(model, [rank], steps)
    return whole(model.parameters()), coded.sent_bytes


def sent_unsharded(rank: int, code: str, steps: int) -> int:
    model = DistributedDataParallel(network())
    coded = QuantizedAllReduce(code)
    coded.attach(model)
    train(model, [rank], steps)
    return coded.sent_bytes


FOLLOWING = [("int8", [0, 1], 3e-4), ("int4", [0, 1], 4.5e-3), ("int8", [0, 0, 1, 1], 3e-4)]


@pytest.mark.parametrize(("code", "hosts", "most"), FOLLOWING)
def test_it_follows_the_exact_mean_and_replicas_stay_equal(code: str, hosts: list[int], most: float):
    exact = network()
    train(exact, RANKS)
    expected = nn.utils.parameters_to_vector(exact.parameters()).detach()
    results = run_among([case[:2] for case in FOLLOWING], 4, trained, code, hosts)
    assert all(torch.equal(own, results[0][0]) for own, _ in results)
    assert 0 < (results[0][0] - expected).norm() < most * expected.norm()


def test_each_process_sends_its_share():
    unsharded = run(2, sent_unsharded, "int4", 1)[0]
    assert all(0 < sent < 0.55 * unsharded for _, sent in run(4, trained, "int4", [0, 1], 1))


def summed(rank: int, code: str) -> tuple[Tensor, Tensor]:
    """Of five steps, for the own shards: the sum of the reduced gradients, and what is owed.

    After two steps it goes on from a checkpoint.
    """
    mesh = mesh_of()
    model = sharded(network(bias=False, code=code), mesh)
    coded = QuantizedAllReduce(code, mesh=mesh["replicate"])
    coded.attach(model)
    total = torch.zeros(())
    for step in range(5):
        if step == 2:
            state = coded.state_dict()
            coded = QuantizedAllReduce(code, mesh=mesh["replicate"])
            coded.attach(model)
            coded.load_state_dict(state)
        model.zero_grad()
        model(batch(rank, step)).square().sum().backward()
        total = total + torch.cat([p.grad.to_local().flatten() for p in model.parameters()])
    residuals = coded.state_dict()
    assert any(name.endswith("norms") for name in residuals) == (code in CODES[1:])
    return total, torch.cat([residuals[name] for name, _ in model.named_parameters()])


@pytest.mark.parametrize("code", CODES)
def test_nothing_is_lost_for_good(code):
    """All reduced gradients and what is owed make up the exact means, also over a checkpoint."""
    results = run_among(CODES, 4, summed, code)
    means = exact_mean(network(bias=False, code=code), 5)
    for one, other in ((0, 2), (1, 3)):  # the same shards of both workers
        (reduced, owed), (also, also_owed) = results[one], results[other]
        exact = torch.cat([mean.chunk(2)[one].flatten() for mean in means])
        assert torch.equal(reduced, also)
        assert owed.abs().max() > 1e-3
        torch.testing.assert_close(reduced + (owed + also_owed) / 2, exact, rtol=1e-4, atol=1e-4)


def partial_loss(model: nn.Module, x: Tensor, rank: int) -> Tensor:
    return model(x[:, :16].repeat(1, 2), rank // 2).square().sum()


def awkward(rank: int) -> dict[str, Tensor]:
    """The reduced gradients of each case, and those that FSDP2 alone gives a worker in bfloat16."""
    mesh = mesh_of()

    def attached(model: Any) -> tuple[Any, QuantizedAllReduce]:
        coded = QuantizedAllReduce("int8", mesh=mesh["replicate"])
        coded.attach(model)
        return model, coded

    result = {}
    for setting in ("set_requires_gradient_sync", "set_requires_all_reduce"):
        model, coded = attached(sharded(network(), mesh))
        for step in range(3):
            getattr(model, setting)(step == 2)
            model(batch(rank, step)).square().sum().backward()
            assert (coded.sent_bytes > 0) == (step == 2), (setting, step)
        result[setting] = gradients(model)

    model, _ = attached(sharded(network(), mesh))
    for step in range(2):  # each backward sends, and what is there is added to
        model(batch(rank, step)).square().sum().backward()
    result["summed up"] = gradients(model)

    half = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.bfloat16)
    model, twin = (sharded(network(), mesh, mp_policy=half) for _ in range(2))
    attached(model)
    for name, network_ in (("bfloat16", model), ("stock bfloat16", twin)):
        network_(batch(rank, 0)).float().square().sum().backward()
        result[name] = gradients(network_)

    model, _ = attached(sharded(network(), mesh))
    for bias in (True, False):  # without a gradient at first, and then with one
        model.zero_grad()
        model[2].bias.requires_grad_(not bias)
        model(batch(rank, 0)).square().sum().backward()
    result["thawed"] = gradients(model)

    model, _ = attached(fully_shard(Partly(), mesh=mesh["shard"]))
    model.set_reduce_scatter_unused_params(True)
    partial_loss(model, batch(rank, 0), rank).backward()
    result["a layer that worker 0 leaves out"] = gradients(model)
    return result


def test_awkward_loops():
    results = run(4, awkward)
    expected = {
        "set_requires_gradient_sync": exact_mean(network(), 3),
        "set_requires_all_reduce": exact_mean(network(), 3),
        "summed up": exact_mean(network(), 2),
        "bfloat16": [(results[0]["stock bfloat16"] + results[2]["stock bfloat16"]) / 2],
        "thawed": exact_mean(network(), 1),
        "a layer that worker 0 leaves out": exact_mean(Partly(), 1, partial_loss),
    }
    for case, means in expected.items():
        mine, exact = results[0][case], nn.utils.parameters_to_vector(means)
        assert all(torch.equal(result[case], mine) for result in results)
        assert (mine - exact).norm() < 0.02 * exact.norm(), case


def poisoned(rank: int, code: str) -> tuple[list[bool], bool]:
    """Whether the gradients of each step were finite, where those of the second step in process 1 are not."""
    mesh = mesh_of()
    model = sharded(network(code=code), mesh)
    coded = QuantizedAllReduce(code, mesh=mesh["replicate"])
    coded.attach(model)
    finite = []
    for step in range(4):
        model.zero_grad()
        factor = float("inf") if (rank, step) == (1, 1) else 1.0
        (model(batch(rank, step)).square().sum() * factor).backward()
        finite.append(bool(gradients(model).isfinite().all()))
    return finite, all(bool(lost.isfinite().all()) for lost in coded.state_dict().values())


@pytest.mark.parametrize("code", CODES)
def test_a_gradient_that_is_not_finite_is_seen_by_all_and_stays_in_no_memory(code):
    assert run_among(CODES, 4, poisoned, code) == [([True, False, True, True], True)] * 4


def refused(rank: int) -> list[str]:
    mesh = mesh_of()
    messages = []
    for model, axis in (
        (sharded(network(), mesh), None),
        (fully_shard(network(), mesh=mesh), mesh["replicate"]),  # which averages already
        (network(), None),
    ):
        with pytest.raises(ParameterError) as error:
            QuantizedAllReduce("int4", mesh=axis).attach(model)
        messages.append(str(error.value))
    return messages


def test_a_model_that_others_share_is_refused():
    for alone, averaged, plain in run(4, refused):
        assert "mesh=mesh['replicate']" in alone
        assert "processes 0, 1, 2, 3" in averaged
        assert "Sequential" in plain
        assert "fully_shard" in plain
