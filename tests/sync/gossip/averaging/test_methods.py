"""Laws that every averaging method of the table keeps, on the in-memory transport."""

from __future__ import annotations

import copy
from functools import cache

import pytest
import torch

from hf_decentral.errors import SettingsError
from hf_decentral.sync.gossip.averaging import TABLE, LocalStepInfo, State
from hf_decentral.sync.gossip.averaging import build as build_method
from hf_decentral.sync.gossip.averaging.base import Averaging
from hf_decentral.sync.gossip.bucket import BucketTransfer
from hf_decentral.sync.transport import InMemoryTransport
from hf_decentral.topology import Topology
from hf_decentral.topology import build as build_topology
from tests.sync.cases import works
from tests.sync.gossip.averaging.rounding import rounded

WORKERS = 6
# An outer step goes on in the direction in which the workers went: it keeps no mean, but a common point.
OUTER = {"diloco", "noloco", "palsgd", "pullback", "slowmo", "sparseloco", "streaming_diloco"}
# Streamed gossip has no generator over a bucket; tests/sync/gossip/test_stream.py checks its laws.
AVERAGES = [name for name in TABLE if name not in {*OUTER, "stream"}]
FOLDING = {"push_sum"}  # what the local step added is taken into the state when a round begins, once
# What may remain of the distance: where parameters are rounded themselves, not their differences, they stay
# apart by the rounding; with differences it is only a matter of time.
FLOORS = {
    "bf16": 2e-3,
    "choco": 0.02,
    "decentlam": 1e-3,  # a momentum of 0.9 lets differences swing: they shrink by its root in a round at best
    "deepsqueeze": 1e-2,
    "fp16": 3e-4,
    "int8": 1e-2,
    "low_rank": 1e-4,
    "moniqua": 0.05,
    "quantimed": 0.01,
    "random_k": 0.6,
    "top_k": 0.02,
}
# Rounds in which a method reaches its floor on any topology here; 40 for the others.
ROUNDS = {"blend": 110, "choco": 200, "d2": 200, "decentlam": 150, "low_rank": 150, "top_k": 200}
# Workers here are further apart than in training.
TEXTS = {"moniqua": "moniqua(8, 24)", "blend": "blend(2, 0.25)"}
CARRYING = {"scalecom"}  # what was not sent is in no worker's parameters: the mean of both is kept


@cache
def build(name: str) -> Averaging:
    return build_method(TEXTS.get(name, name))


def prepared(name: str, x: torch.Tensor, rounds: Topology, now: torch.Tensor | None = None) -> State:
    """The state before the first round, made from a point that all workers have in common.

    Where a method takes the way from the last round for the local step: there was none since ``now``.
    """
    state, prepare = State(), build(name).prepare
    state.local = LocalStepInfo(tuple(range(WORKERS)))
    if prepare is not None:
        prepare(x, rounds.list_repeating_rounds() or (), [(0, (x.shape[1],))], state)
    if now is not None and "before" in state:
        state["before"].copy_(now)
    return state


def rounding_noise(x: torch.Tensor, rounds: Topology, step: int) -> torch.Tensor:
    """Return what a round of quantimed adds to the mean: the rounding errors that neighbours take in."""
    sent = [torch.from_numpy(rounded(row, step * WORKERS + i)) for i, row in enumerate(x.numpy())]
    return 0.5 * (1 - rounds(step).matrix().diagonal()) @ (torch.stack(sent) - x) / WORKERS


def land(name: str, x: torch.Tensor, rounds: Topology, state: State, step: int) -> None:
    """One round of one bucket, as the engine drives it."""
    method = build(name)
    if name == "quantimed":
        state.scratch["noise"] = state.scratch.get("noise", 0) + rounding_noise(x, rounds, step)
    arrived = x.clone() if method.land is not None else x
    transport = InMemoryTransport(WORKERS)
    BucketTransfer(
        method(arrived, rounds(step), state), arrived, transport, step, 0, method.background
    ).result()
    if method.land is not None:
        method.land(x, arrived, state)


def mean_of(name: str, x: torch.Tensor, state: State) -> torch.Tensor:
    """What an average must keep."""
    if name == "quantimed":
        return x.mean(0) - state.scratch["noise"]
    return x.mean(0) + state["lost"].mean(0) if name in CARRYING else x.mean(0)


@pytest.mark.parametrize("name", sorted(OUTER))
def test_workers_that_did_not_move_stay(name: str) -> None:
    rounds, same = build_topology("complete", WORKERS), torch.ones(WORKERS, 40, dtype=torch.float64)
    state = prepared(name, same, rounds)
    for step in range(8):
        land(name, same, rounds, state, step)
    assert torch.equal(same, torch.ones_like(same))


def fits(name: str, topology: str) -> bool:
    """Whether a plan may have both."""
    text = TEXTS.get(name, name)
    return any(works(text, topology, order, WORKERS, torch.optim.SGD) for order in ("awc", "atc"))


def pairs(*topologies: str) -> list[tuple[str, str]]:
    return [(name, topology) for topology in topologies for name in AVERAGES if fits(name, topology)]


def test_every_method_has_a_topology_here() -> None:
    assert {name for name, _ in pairs("lazy(ring)", "complete")} == set(AVERAGES)
    everybody = {name: {"ring", "aer"} for name in {"scalecom", "stream", *OUTER} - {"noloco"}}
    refused = {"d2": {"ring", "aer"}, "decentlam": {"aer"}, **everybody}
    for name in TABLE:
        assert {item for item in ("ring", "aer") if not fits(name, item)} == refused.get(name, set())


@pytest.mark.parametrize(("name", "topology"), pairs("ring", "complete", "aer", "lazy(ring)"))
def test_the_mean_is_kept_and_equal_workers_stay_equal(name: str, topology: str) -> None:
    rounds = build_topology(topology, WORKERS)
    x = torch.randn(WORKERS, 40, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    value = 127.0 if name == "quantimed" else 1.0  # on its grid; anything else is rounded at random
    same = torch.full_like(x, value)
    mean = x.mean(0)
    states = (prepared(name, torch.zeros_like(x), rounds, x), prepared(name, same, rounds))
    for step in range(4 if rounds.period == 1 else 8):
        for values, state in zip((x, same), states, strict=True):
            land(name, values, rounds, state, step)
    assert torch.allclose(mean_of(name, x, states[0]), mean, atol=1e-12, rtol=0)
    assert torch.allclose(same, torch.full_like(x, value), atol=1e-12, rtol=0)


@pytest.mark.parametrize(("name", "topology"), pairs("ring", "lazy(ring)"))
def test_beginning_a_round_changes_nothing(name: str, topology: str) -> None:
    rounds = build_topology(topology, WORKERS)
    x = torch.randn(WORKERS, 8)
    method, state = build(name), prepared(name, torch.zeros_like(x), rounds)
    if name in FOLDING:
        BucketTransfer(
            method(x, rounds(0), state), x, InMemoryTransport(WORKERS), 0, 0, method.background
        ).wait()
    before, known = x.clone(), copy.deepcopy(dict(state))
    for step in range(2):  # begun again, as after a checkpoint was loaded
        BucketTransfer(
            method(x, rounds(0), state), x, InMemoryTransport(WORKERS), step, 0, method.background
        ).wait()
    assert torch.equal(x, before)
    assert state.keys() == known.keys()
    assert all(
        torch.equal(state[key], value) if isinstance(value, torch.Tensor) else state[key] == value
        for key, value in known.items()
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "topology"), [*pairs("ring", "complete", "one_peer_exponential"), ("d2", "lazy(ring)")]
)
def test_workers_come_together(name: str, topology: str) -> None:
    """What a codec loses is sent later: the distance falls to what the codec cannot express, and no drift."""
    rounds = build_topology(topology, WORKERS)
    x = torch.randn(WORKERS, 300, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
    mean, start = x.mean(0), float((x - x.mean(0)).norm())
    state = prepared(name, torch.zeros_like(x), rounds, x)
    floor, below = FLOORS.get(name, 1e-6) * start, 0
    for step in range(ROUNDS.get(name, 40)):
        land(name, x, rounds, state, step)
        below = below + 1 if (x - x.mean(0)).norm() < floor else 0
        if below == 6:  # it has stayed there for two periods of any topology here
            break
    assert torch.allclose(mean_of(name, x, state), mean, atol=1e-11, rtol=0)
    assert float((x - x.mean(0)).norm()) < floor


def test_the_noise_of_quantimed_is_unbiased_and_independent_between_workers_and_rounds() -> None:
    rounds, start = build_topology("ring", WORKERS), torch.tensor([127, 0.3]).double().repeat(WORKERS, 5000)
    state, errors = prepared("quantimed", start, rounds), 0
    for step in range(4):
        land("quantimed", x := start.clone(), rounds, state, step)
        errors = errors + (x - start).mean(0)[1::2]
    deviation = 0.5 * 2 / 3 * (4 * 0.3 * 0.7 / WORKERS) ** 0.5
    assert errors.mean().abs() < 4 * deviation / 5000**0.5
    assert float(errors.std()) == pytest.approx(deviation, rel=0.05)


def test_a_misspelt_name_is_answered_with_the_nearest() -> None:
    with pytest.raises(SettingsError, match="Did you mean 'plain'"):
        build("plian")
