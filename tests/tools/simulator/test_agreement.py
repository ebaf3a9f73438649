"""Four processes that take the same batches end where the simulator does, by every algorithm."""

from __future__ import annotations

import copy
from contextlib import suppress
from dataclasses import replace
from functools import cache
from typing import Any

import pytest
import torch
from torch import Tensor

from hf_decentral.errors import SettingsError
from hf_decentral.optimizers import algorithms
from hf_decentral.sync.gossip import decentralize, gossip
from hf_decentral.sync.transport import Transport
from hf_decentral.tools.simulator import Problem, problems
from hf_decentral.tools.simulator.lockstep import (
    LockstepSimulation,
    build_gossip_plan,
    make_decentralize_arguments,
)
from hf_decentral.tools.simulator.results import SimulationSettings, make_optimizer_factory
from hf_decentral.tools.simulator.shards import split_samples_among_workers
from tests.processes import run
from tests.sync.launches import shared_transport

WORKERS, STEPS, PERIOD = 4, 7, 3
SYNCHRONOUS = [name for name in algorithms.names() if not algorithms.build(name).alone]


@cache
def problem() -> Problem:
    return problems.build("logistic", 6, samples=100, valid=1, batch=3, dtype=torch.float64)


@cache
def poisoned() -> Problem:
    """The same with samples that are no numbers; each worker draws some now and then."""
    given = problem()
    inputs = given.train[0].clone()
    inputs[::12] = torch.nan
    return replace(given, train=(inputs, given.train[1]))


@cache
def setup(name: str, topology: str, whole: bool = True) -> SimulationSettings:
    algorithm = algorithms.build(name)
    rare = algorithm.with_averaging_period(
        PERIOD if algorithm.period > 1 else None
    )  # so that rounds come in a few steps
    given = problem() if whole else poisoned()
    return SimulationSettings(given, rare, topology, WORKERS, 3, seed=2, skew=0.3, skip=not whole)


def count_steps(name: str) -> int:
    """Two rounds and a step where rounds are rare; otherwise more than any optimizer accumulates."""
    return STEPS if algorithms.build(name).period > 1 else 5


@cache
def fitting(topology: str) -> list[str]:
    """The algorithms that run on a topology."""
    results = []
    for name in SYNCHRONOUS:
        with suppress(SettingsError):
            build_gossip_plan(make_decentralize_arguments(setup(name, topology)))
            results.append(name)
    return results


def one_worker(worker: int, names: list[str], topology: str, whole: bool) -> dict[str, Any]:
    with shared_transport() as transport:
        return train_each(worker, names, topology, whole, transport)


def train_each(
    worker: int, names: list[str], topology: str, whole: bool, transport: Transport
) -> dict[str, Any]:
    """What a process holds at the end, for each algorithm."""
    values: dict[str, Any] = {}
    common = setup("dpsgd", topology, whole)
    shards = split_samples_among_workers(common.problem, WORKERS, common.skew, common.seed)
    batches = [shards.draw_batch(step, common.batch)[worker] for step in range(STEPS)]
    for name in names:
        chosen = setup(name, topology, whole)
        given, model = chosen.problem, copy.deepcopy(chosen.problem.model)
        before = transport.sent_bytes
        optimizer = decentralize(
            make_optimizer_factory(chosen.algorithm)(model),
            model=model,
            transport=transport,
            hosts=[0] * WORKERS,
            **make_decentralize_arguments(chosen),
        )
        for samples in batches[: count_steps(name)]:
            optimizer.zero_grad()
            loss = given.loss(model(given.train[0][samples]), given.train[1][samples])
            loss.backward()
            gossip(optimizer).loss = loss.detach()[None]
            optimizer.step()
        gossip(optimizer).wait_for_exchange()
        values[name] = (
            {k: p.detach().clone() for k, p in model.named_parameters()},
            gossip(optimizer).sent_bytes - before,
        )
        gossip(optimizer).stop_gossip_and_forbid_steps()
    return values


def test_every_algorithm_runs_on_a_ring():
    assert fitting("ring") == SYNCHRONOUS


@pytest.mark.ci_cells("aer-True")
@pytest.mark.processes
@pytest.mark.parametrize(("topology", "whole"), [("ring", True), ("aer", True), ("ring", False)])
def test_processes_end_where_the_simulator_does(topology: str, whole: bool):
    """Also where gradients are not finite, which are skipped on both."""
    there = run(WORKERS, one_worker, fitting(topology), topology, whole, timeout=200)
    wrong: list[tuple[object, ...]] = []
    for name in fitting(topology):
        simulation = LockstepSimulation(setup(name, topology, whole), chunk=WORKERS)
        for _ in range(count_steps(name)):
            simulation.step()
        assert (simulation.skipped == 0) == whole
        simulation.handle.wait_for_exchange()
        for w in range(WORKERS):
            params: dict[str, Tensor] = there[w][name][0]
            for key, result in params.items():
                error = float((result - simulation.params[key].detach()[w]).abs().max())
                if not error < 1e-12:
                    wrong.append((name, w, key, error))
        mean = sum(there[w][name][1] for w in range(WORKERS)) / WORKERS
        if simulation.sent_bytes != pytest.approx(mean):
            wrong.append((name, "bytes", simulation.sent_bytes, mean))
    assert not wrong
