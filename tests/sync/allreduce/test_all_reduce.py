"""All-Reduce of gradients in codes, beside the exact one."""

from __future__ import annotations

from functools import cache
from itertools import product

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from benchmarks.simulated_all_reduce import SimulatedAllReduce
from hf_decentral.errors import SettingsError
from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
from hf_decentral.sync.codecs.gradients.formats import QUANTIZED
from tests.processes import run
from tests.sync.allreduce.given_gradients import Given, mean_of, noise, wrapped
from tests.sync.allreduce.partly_used import Partly
from tests.sync.launches import run_among

pytestmark = pytest.mark.processes
CODES = "int4", "int1", "subbit(8)"


def network(code: str = "int4") -> nn.Module:
    torch.manual_seed(0)
    m, n = (256, 200) if code != "int4" else (100, 40)  # small matrices would be sent in 4 bits
    return nn.Sequential(nn.Linear(24, m), nn.Tanh(), nn.Linear(m, n), nn.Tanh(), nn.Linear(n, 1))


@cache
def trained(rank: int, code: str, hosts: tuple[int, ...] | None) -> tuple[torch.Tensor, int]:
    """The parameters, and the bytes that were sent."""
    model = DistributedDataParallel(network(), bucket_cap_mb=0.005)
    coded = None
    if code != "exact":
        coded = QuantizedAllReduce(code, hosts)
        coded.attach(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    draw = torch.Generator().manual_seed(rank)
    for _ in range(8):
        x = torch.randn(16, 24, generator=draw)
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), x[:, :1] * x[:, 1:2]).backward()
        optimizer.step()
    flat = torch.cat([p.detach().flatten() for p in model.parameters()])
    return flat, coded.sent_bytes if coded else 0


def beside_exact(
    rank: int, code: str, hosts: tuple[int, ...] | None
) -> tuple[torch.Tensor, int, torch.Tensor]:
    return *trained(rank, code, hosts), trained(rank, "exact", None)[0]


LAYOUTS = [None, (0, 0, 1, 1), (0, 0, 0, 1)]
MOST = {"int8": 4e-4, "int4": 6e-3}


@pytest.mark.parametrize("hosts", LAYOUTS)
def test_it_follows_the_exact_mean_and_replicas_stay_equal(hosts):
    for code, most in MOST.items():
        results = run_among(product(MOST, LAYOUTS), 4, beside_exact, code, hosts)
        own, sent, exact = results[0]
        assert all(torch.equal(flat, own) for flat, _, _ in results)
        assert (own - exact).norm() < most * exact.norm()
        assert sent > 0


def summed(rank: int, code: str, hosts: list[int] | None) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Of some steps: the sum of the reduced gradients, of the own ones, and what codes have lost."""
    model, twin = DistributedDataParallel(network(code), bucket_cap_mb=0.005), network(code)
    coded = QuantizedAllReduce(code, hosts)
    coded.attach(model)
    draw = torch.Generator().manual_seed(rank)
    reduced = own = torch.zeros(sum(p.numel() for p in twin.parameters()))
    for _ in range(5):
        x = torch.randn(8, 24, generator=draw)
        for network_ in (model, twin):
            network_.zero_grad()
            network_(x).square().sum().backward()
        reduced = reduced + torch.cat([p.grad.flatten() for p in model.parameters()])
        own = own + torch.cat([p.grad.flatten() for p in twin.parameters()])
    lost = coded.state_dict()
    assert any(name.endswith("norms") for name in lost) == (code != "int4")
    return reduced, own, torch.cat([lost[name].flatten() for name, _ in twin.named_parameters()])


@pytest.mark.parametrize("hosts", [None, [0, 0, 1, 1]])
@pytest.mark.parametrize("code", CODES)
def test_nothing_is_lost_for_good(code, hosts):
    """All reduced gradients and what is owed make up the exact means, also when buckets are made anew."""
    results = run_among(product(CODES, [None, [0, 0, 1, 1]]), 4, summed, code, hosts)
    exact = sum(own.double() for _, own, _ in results) / 4
    owed = sum(lost.double() for _, _, lost in results) / 4
    assert owed.abs().max() > 1e-3
    torch.testing.assert_close(results[0][0].double() + owed, exact, rtol=1e-4, atol=1e-4)


def on_three_hosts_of_two_workers(rank):
    hosts = [0, 0, 1, 1, 2, 2]
    for code in CODES[1:]:
        models, reducers = zip(*(wrapped(code, Given((384, 256)), hosts) for _ in range(2)), strict=True)
        mean_of(models[0], noise(rank, 384, 256))
        reducers[1].load_state_dict(reducers[0].state_dict())
        went_on, resumed = (mean_of(model, noise(6 + rank, 384, 256))[0] for model in models)
        assert torch.equal(went_on, resumed)
    return summed(rank, "int4", hosts)


def test_three_hosts_of_two_workers_lose_nothing_and_resume_bitwise():
    """The only layout here with all four hops."""
    reduced, own, residuals = map(torch.stack, zip(*run(6, on_three_hosts_of_two_workers), strict=True))
    assert (reduced == reduced[0]).all() and residuals.abs().max() > 1e-3
    torch.testing.assert_close(reduced[0] + residuals.mean(0), own.mean(0), rtol=1e-4, atol=1e-4)


SHAPES = (70, 99), (999,), (4, 300), (16, 9, 3, 3), (130, 50, 3, 3)


def gradients_of(rank: int, step: int) -> list[torch.Tensor]:
    return [noise(10 * step + rank, *shape) for shape in SHAPES]


def reduced_twice(rank: int, code: str) -> list[list[torch.Tensor]]:
    model, _ = wrapped(code, Given(*SHAPES))
    return [mean_of(model, *gradients_of(rank, step)) for step in range(2)]


@pytest.mark.parametrize("code", QUANTIZED)
def test_workers_of_one_process_get_what_processes_get(code: str):
    results = run_among(QUANTIZED, 3, reduced_twice, code)
    simulated = SimulatedAllReduce(code, [(str(shape), torch.empty(3, *shape)) for shape in SHAPES])
    for step in range(2):
        stacked = list(map(torch.stack, zip(*(gradients_of(rank, step) for rank in range(3)), strict=True)))
        simulated.reduce_(dict(zip(map(str, SHAPES), stacked, strict=True)))
        for rank, steps in enumerate(results):
            torch.testing.assert_close(steps[step], [mean[rank] for mean in stacked], rtol=0, atol=0)


def poisoned(rank: int, code: str) -> tuple[list[bool], bool]:
    """Whether the gradients of each step were finite, where those of the second step on worker 1 are not."""
    model = DistributedDataParallel(nn.Linear(300, 128))
    coded = QuantizedAllReduce(code)
    coded.attach(model)
    finite = []
    for step in range(4):
        model.zero_grad()
        factor = float("inf") if (rank, step) == (1, 1) else 1.0
        (model(torch.ones(2, 300)).sum() * factor).backward()
        finite.append(all(bool(p.grad.isfinite().all()) for p in model.parameters()))
    return finite, all(bool(lost.isfinite().all()) for lost in coded.state_dict().values())


@pytest.mark.parametrize("code", CODES)
def test_a_gradient_that_is_not_finite_is_seen_by_all_and_stays_in_no_memory(code):
    assert run_among(CODES, 2, poisoned, code) == [([True, False, True, True], True)] * 2


def flat(state: dict[str, torch.Tensor]) -> torch.Tensor:
    return torch.cat([state[name].flatten() for name in sorted(state)]).double()


def resumed(rank: int) -> tuple[torch.Tensor, torch.Tensor]:
    """What the step after a checkpoint gives and owes, and what it should: its gradient and the old debt."""
    x = torch.randn(8, 24, generator=torch.Generator().manual_seed(rank))

    def gradients(model: nn.Module) -> dict[str, torch.Tensor]:
        model.zero_grad()
        model(x).square().sum().backward()
        return {name.removeprefix("module."): p.grad for name, p in model.named_parameters()}

    before, after = QuantizedAllReduce("int4"), QuantizedAllReduce("int4")
    model, restarted = DistributedDataParallel(network()), DistributedDataParallel(network())
    before.attach(model)
    after.attach(restarted)
    gradients(model)
    saved = before.state_dict()
    after.load_state_dict(saved)
    reduced = flat(gradients(restarted))
    return reduced + flat(after.state_dict()), flat(gradients(network())) + flat(saved)


def test_a_checkpoint_keeps_the_residuals():
    results = run(2, resumed)
    (mine, due), (other, also_due) = results
    torch.testing.assert_close((mine + other) / 2, (due + also_due) / 2, rtol=1e-4, atol=1e-4)


def awkward(rank: int) -> dict[str, float]:
    """By case: how far the reduced gradients are from the exact mean, over its norm."""

    def error(case: str, steps: int = 2, **settings: bool) -> float:
        models = [DistributedDataParallel(Partly(), **settings) for _ in range(2)]
        coded = QuantizedAllReduce("int8")
        coded.attach(models[0])
        off = 0.0
        for step in range(steps):
            x = torch.randn(5, 32, generator=torch.Generator().manual_seed(10 * rank + step))
            for model in models:
                model.zero_grad()
                if case == "accumulated":
                    with model.no_sync():
                        model(x, 1).square().sum().backward()
                loss = model(x, rank if case == "unused" else 1).square().sum()
                (loss * (0.0 if case == "zero" else 1.0)).backward()
            mine, exact = (torch.cat([p.grad.flatten() for p in model.parameters()]) for model in models)
            off = max(off, float((mine - exact).norm() / exact.norm().clamp(min=1e-9)))
        return off

    return {
        "zero": error("zero"),
        "accumulated": error("accumulated"),
        "unused": error("unused", find_unused_parameters=True),
        "static": error("static", steps=3, static_graph=True),
        "in buckets": error("views", gradient_as_bucket_view=True),
    }


def test_awkward_models_and_loops():
    for errors in run(3, awkward):
        assert errors.pop("zero") == 0.0
        assert max(errors.values()) < 0.02, errors


def test_an_unknown_format_is_refused():
    with pytest.raises(SettingsError, match="int8"):
        QuantizedAllReduce("int5")
