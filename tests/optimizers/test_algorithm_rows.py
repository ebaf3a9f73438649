"""What each algorithm sends and keeps, what its parts combine with, and that it trains on processes."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch

from hf_decentral import DecentralizedPlugin, averaging, decentralize, gossip
from hf_decentral.errors import DecentralizedError, SettingsError
from hf_decentral.optimizers import table
from hf_decentral.optimizers.algorithms import TABLE, Algorithm, build
from hf_decentral.sync.transport import InMemoryTransport
from hf_decentral.tools.simulator.base import Problem
from hf_decentral.tools.simulator.lockstep import LockstepSimulation
from hf_decentral.tools.simulator.results import SimulationSettings
from tests.processes import run
from tests.sync.cases import works

REAL = [name for name in TABLE if not TABLE[name].alone]
# The models that each of n workers with deg neighbours sends per step, and those that its optimizer and its
# averaging method keep.
COSTS = {
    "dpsgd": ("deg", 0, 0),
    "dadam": ("deg", 2, 0),
    "accumadam": ("deg", 3, 0),
    "accumadamw": ("deg", 3, 0),
    "damsgrad": ("2 * deg", 0, 4),
    "muon": ("deg", 1, 0),
    "sgp": ("deg", 0, 1),
    "osgp": ("deg", 0, 1),
    "local_sgd": ("2 * (n - 1) / n / 4", 0, 0),
    "ldsgd": ("deg / 4", 0, 0),
    "oldsgd": ("deg / 4", 0, 0),
    "slowmo": ("2 * (n - 1) / n / 16", 0, 2),
    "diloco": ("2 * (n - 1) / n / 16", 2, 2),
    "streaming_diloco": ("2 * (n - 1) / n / 16", 2, 2),
    "sparseloco": ("(n - 1) * 0.01 / 15", 2, 2),
    "noloco": ("1 / 16", 2, 2),
    "qg_dsgdm": ("deg", 0, 2),
    "qg_dadam": ("deg", 0, 3),
    "decentlam": ("deg", 0, 2),
    "gradient_tracking": ("2 * deg", 0, 2),
    "d2": ("deg", 0, 1),
    "dc_s3gd": ("2 * (n - 1) / n", 0, 0),
    "al_dsgd": ("2 * deg", 0, 1),
    "consensus_control": ("deg", 0, 0),
    "choco": ("deg * 0.1", 0, 2),
    "deepsqueeze": ("deg * 0.26", 0, 1),
    "moniqua": ("deg * 0.25", 0, 0),
    "powergossip": ("deg * (rows + columns) / (rows * columns)", 0, 0),
    "scalecom": ("3 * (n - 1) / n * 0.05", 0, 2),
    "od_sgd": ("2 * (n - 1) / n", 0, 0),
    "ssd_sgd": ("2 * (n - 1) / n / 5", 0, 2),
    "lasgd": ("2 * (n - 1) / n / 4", 0, 0),
    "dasgd": ("2 * (n - 1) / n / 4", 0, 0),
    "dreamddp": ("2 * (n - 1) / n / 4", 0, 0),
    "overlap_local_sgd": ("2 * (n - 1) / n / 2", 0, 2),
    "palsgd": ("2 * (n - 1) / n / 16", 2, 2),
    "sesgd": ("1.5", 0, 0),
    "quantimed": ("deg * 0.26", 0, 0),
    "anytime_sgd": ("2 * deg", 0, 1),
    "dposg": ("deg", 0, 1),
    "dadam3": ("deg", 0, 4),
}
# Methods, their orders and rounds, whether they take a delay, and their local optimizer.
COMBINATIONS = [
    ("plain", "atc, cta, awc", "any", True, "any"),
    ("bf16 fp16 int8 deepsqueeze moniqua quantimed", "atc, cta, awc", "any", True, "any"),
    ("int4 top_k random_k low_rank choco", "atc, cta, awc", "that repeat", True, "any"),
    ("powergossip", "atc, cta, awc", "that repeat, both ways", True, "any"),
    ("scalecom", "atc", "of all workers", True, "any"),
    ("stream", "awc", "of all workers", False, "any"),
    ("push_sum", "atc, awc", "any", False, "any"),
    ("amsgrad ssd_sgd", "awc", "any", False, "SGD without momentum"),
    ("slowmo diloco streaming_diloco sparseloco pullback", "atc", "of all workers", True, "any"),
    ("palsgd", "atc", "of all workers", False, "any"),
    ("noloco blend", "atc", "any", True, "any"),
    ("gradient_tracking al_dsgd anytime optimistic", "atc", "any", False, "any"),
    ("d2", "atc", "of one matrix, eigenvalues above -1/3", False, "any"),
    ("qg_dsgdm qg_dadam dadam3", "atc", "any", False, "SGD without momentum"),
    ("decentlam", "atc", "of one symmetric matrix", False, "SGD without momentum"),
    ("dc_s3gd", "awc", "any", False, "SGD"),
]
WORKERS, SIDE = 8, 64
PERIOD = 16  # steps after which every row has sent the same again


def _problem() -> Problem:
    torch.manual_seed(0)
    inputs = torch.randn(64, SIDE)
    model = torch.nn.Linear(SIDE, SIDE, bias=False)
    loss = torch.nn.functional.mse_loss
    return Problem("regression", model, loss, (inputs, inputs), (inputs, inputs), batch=4)


def _numbers(item: Any) -> int:
    """Numbers in all tensors of a state that are as long as parameters, or nearly."""
    if isinstance(item, torch.Tensor):
        return item.numel() if item.ndim > 1 else 0
    if isinstance(item, dict):
        item = list(item.values())
    return sum(_numbers(entry) for entry in item) if isinstance(item, list | tuple) else 0


@pytest.mark.slow
@pytest.mark.parametrize("name", REAL)
def test_what_is_sent_and_kept(name: str):
    sends, *keeps = COSTS[name]
    simulation = LockstepSimulation(
        SimulationSettings(_problem(), build(name).with_averaging_period(None), "ring", WORKERS, batch=4)
    )
    sent, steps = [], PERIOD - PERIOD % build(name).period
    start = max(2, build(name).period)  # the first round may differ
    for step in range(start + steps + 1):
        if step in (start, start + steps):
            simulation.handle.wait_for_exchange()
            sent.append(simulation.transport.sent_bytes)
        simulation.step()
    values = {"n": WORKERS, "deg": 2, "rows": SIDE, "columns": SIDE}
    expected = eval(sends, {}, values)
    size = 4 * SIDE * SIDE
    measured = (sent[1] - sent[0]) / steps / size
    if name in ("al_dsgd", "consensus_control"):  # what they send depends on the run
        assert 0 < measured <= expected + 8192 / size  # and a few kilobytes that say when
    else:
        assert measured == pytest.approx(expected, rel=0.03)
    whole = WORKERS * SIDE * SIDE
    state = simulation.optimizer.state_dict()
    of_optimizer = _numbers([state["state"], state.get("inner", [])]) / whole
    of_averaging = _numbers(simulation.handle.state_dict()["states"]) / whole
    assert [round(of_optimizer, 1), round(of_averaging, 1)] == keeps


def _made(topology: str, optimizer: Callable[..., torch.optim.Optimizer], **how: Any) -> None:
    x = torch.zeros(8, 4, requires_grad=True)  # 8 workers
    decentralize(optimizer([x], lr=0.1), topology, transport=InMemoryTransport(8), **how)


def _works(topology: str, optimizer: Callable[..., torch.optim.Optimizer], **how: Any) -> bool:
    try:
        _made(topology, optimizer, **how)
    except SettingsError:
        return False
    return True


TURNS = DIRECTED = {"one_peer_exponential"}
DRAWN = {"random_matching"}
REFUSED_ROUNDS = {
    "any": set(),
    "that repeat": DRAWN,
    "that repeat, both ways": {*DIRECTED, *DRAWN},
    "of all workers": {"ring", *TURNS, *DRAWN},
    "of one symmetric matrix": {*TURNS, *DRAWN},
    "of one matrix, eigenvalues above -1/3": {"ring", *TURNS, *DRAWN},
}


def test_what_composes_with_what():
    assert sorted(name for cells in COMBINATIONS for name in cells[0].split()) == averaging.names()
    for names, orders, rounds, late, optimizer in COMBINATIONS:
        for name in names.split():
            expected = orders.split(", ")
            fitting = [o for o in ("atc", "cta", "awc") if works(name, "complete", o, 8, torch.optim.SGD)]
            assert fitting == expected, name
            how = {"averaging": name, "order": expected[-1]}
            topologies = {"complete", "ring", *TURNS, *DRAWN}
            refused = {topology for topology in topologies if not _works(topology, torch.optim.SGD, **how)}
            assert refused == REFUSED_ROUNDS[rounds], name
            assert _works("every(4, complete)", torch.optim.SGD, **how, delay=3) == late, name
            assert _works("complete", torch.optim.Adam, **how) == (optimizer == "any"), name
            heavy = partial(torch.optim.SGD, momentum=0.9)
            assert _works("complete", heavy, **how) == (optimizer != "SGD without momentum"), name


@pytest.mark.parametrize(
    "call",
    [
        partial(_made, "ring", torch.optim.SGD, order="atc", averaging="slowmo"),
        partial(_made, "every(16, complete)", torch.optim.SGD, order="awc", averaging="slowmo"),
        partial(_made, "random_matching", torch.optim.SGD, averaging="top_k"),
        partial(_made, "one_peer_exponential", torch.optim.SGD, averaging="powergossip"),
        partial(_made, "every(4, ring)", torch.optim.SGD, averaging="push_sum", delay=4),
        partial(
            _made, "ring", torch.optim.SGD, averaging="push_sum", order="cta", model=torch.nn.Linear(1, 1)
        ),
        partial(_made, "ring", torch.optim.SGD, averaging="push_sum(int8)"),
        partial(_made, "ring", torch.optim.SGD, averaging="choco(deepsqueeze)"),
        partial(_made, "ring", torch.optim.SGD, order="atc", averaging="d2"),
        partial(_made, "one_peer_exponential", torch.optim.SGD, order="atc", averaging="d2"),
        partial(_made, "ring", torch.optim.Adam, order="atc", averaging="qg_dsgdm"),
        partial(_made, "complete", torch.optim.Adam, averaging="dc_s3gd"),
        partial(_made, "ring", torch.optim.SGD, delay=4),
        partial(_made, "above(0.1, ring)", torch.optim.SGD, delay=4),
        partial(_made, "ring", torch.optim.SGD, order="cta", model=torch.nn.Linear(1, 1), delay=1),
        partial(DecentralizedPlugin, "ring", algorithm="diloco"),
        partial(DecentralizedPlugin, algorithm="slowmo", averaging="int8"),
        partial(DecentralizedPlugin, "allreduce", algorithm="dadam"),
        partial(DecentralizedPlugin, algorithm="ad_psgd"),
    ],
)
def test_what_is_refused(call: Callable[[], object]):
    with pytest.raises(DecentralizedError):
        call()


@pytest.mark.parametrize("name", sorted({*TABLE} - {*REAL}))
def test_an_algorithm_without_a_global_step_is_refused_by_the_plugin(name: str):
    with pytest.raises(SettingsError):
        DecentralizedPlugin(algorithm=name)


@pytest.mark.parametrize("name", REAL)
def test_the_plugin_takes_the_parts_of_the_row(name: str):
    algorithm = build(name)
    how = algorithm.to_decentralize_kwargs("ring")
    settings = DecentralizedPlugin("ring" if algorithm.takes_any_topology else None, algorithm=name).settings
    assert settings.algorithm == name
    assert {key: getattr(settings, key) for key in how} == how


def _trained(rank: int, algorithm: Algorithm, topology: str = "ring") -> tuple[list[float], float]:
    torch.manual_seed(rank)
    inputs, model = torch.randn(16, 8), torch.nn.Linear(8, 1)
    optimizer = table.build(algorithm.optimizer, model, lr=algorithm.lr, **algorithm.settings)
    decentralize(optimizer, **algorithm.to_decentralize_kwargs(topology), model=model)
    # The rarest rounds need 16 steps, and one of sparseloco keeps one of the eight weights.
    steps = 50 if algorithm.name == "sparseloco" else 24 if algorithm.period > 4 else 12
    losses = []
    for _ in range(steps):
        loss = (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()
        losses.append(float(loss.detach()))
        gossip(optimizer).loss = loss.detach().reshape(1)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return losses, gossip(optimizer).sent_bytes


def _all_trained(rank: int) -> dict[str, tuple[list[float], float]]:
    results = {name: _trained(rank, build(name)) for name in REAL}
    return results | {"random ring": _trained(rank, build("dpsgd").with_settings("awc"), "random_ring")}


@pytest.mark.exhaustive
@pytest.mark.processes
def test_every_algorithm_trains_with_four_workers():
    for result in run(4, _all_trained):
        for name, (losses, sent) in result.items():
            assert sent > 0, name
            part = min(10, len(losses) // 2)
            assert sum(losses[-part:]) < 0.99 * sum(losses[:part]), name
