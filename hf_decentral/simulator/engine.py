"""The one call that simulates a run: its settings, its steps and measurements, and where it goes on."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext
from dataclasses import asdict, fields, replace
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Any, TypedDict

from typing_extensions import Unpack

from hf_decentral.errors import SettingsError, out_of_range, unknown_name
from hf_decentral.optimizers import algorithms
from hf_decentral.optimizers.algorithms import Algorithm
from hf_decentral.simulator import problems
from hf_decentral.simulator.asynchronous import Asynchronous
from hf_decentral.simulator.base import Problem, fingerprint, printed
from hf_decentral.simulator.deadline import with_deadline
from hf_decentral.simulator.diagnostics import measure
from hf_decentral.simulator.lockstep import Simulation
from hf_decentral.simulator.results import Point, Run, Setup
from hf_decentral.simulator.save import Checkpoint, patient
from hf_decentral.timing import Cluster, Members
from hf_decentral.topology.base import Topology

POINTS = 50
"""Measurements of a run, where nobody says otherwise."""

NAN = ("stop", "skip")
Times = Mapping[int, float] | None


class Changes(TypedDict, total=False):
    """Settings that replace the algorithm's own; None leaves them."""

    lr: float | None
    averaging: str | None
    order: str | None
    period: int | None
    delay: int | None


def simulate(
    problem: str | Problem,
    algorithm: str | Algorithm = "dadam",
    topology: str | Topology = "ring",
    workers: int = 16,
    *,
    steps: int = 500,
    seed: int = 0,
    skew: float | None = None,
    batch: int | None = None,
    nan: str = "stop",
    record: int | None = None,
    cluster: Cluster | None = None,
    deaths: Times = None,
    joins: Times = None,
    progress: Callable[[int], None] | None = None,
    save: Path | None = None,
    deadline: float | None = None,
    diagnostics: bool = False,
    **changes: Unpack[Changes],
) -> Run:
    """Train with many workers in this process, by the code that trains on many machines; see :class:`Run`.

    Args:
        problem, algorithm, topology: names, or your own; some algorithms have rounds of their own.
        seed: of shards and batches, and of a problem or a random topology given by name.
        skew: alpha of Dirichlet-skewed shards (0.1 is strong); None: random parts.
        workers, steps, batch: how many of each; ``batch`` is per worker, by default the problem's.
        nan: ``"stop"`` where a worker's gradient is not finite, or ``"skip"`` the local step of that worker.
        record: steps between two measurements; None: :data:`POINTS` in all.
        cluster, deadline: compute times, links and hosts; the seconds after which a batch is cut short.
        deaths, joins: when a worker leaves or joins: in steps, or in seconds if there is no global step.
        progress: called with the number of steps taken, after each.
        save: a checkpoint, from which the same call goes on after a stop.
        diagnostics: also record sharpness and the effective learning rate; see :class:`Point`.
        changes: ``lr``, ``averaging``, ``order``, ``period``, ``delay`` in the place of the algorithm's.

    Raises:
        DecentralizedError: bad arguments, numbers that are not finite, or an unusable checkpoint.
    """
    problem = problems.build(problem, seed=seed) if isinstance(problem, str) else problem
    size = problem.batch if batch is None else batch
    every = max(1, steps // POINTS) if record is None else record
    _check({"workers": workers, "steps": steps, "batch": size, "record": every}, seed, nan)
    algorithm = _algorithm(algorithm, changes)
    members = _members(deaths, joins, workers, steps, algorithm)
    hosts, skip = None if cluster is None else cluster.hosts, nan == "skip"
    setup = Setup(problem, algorithm, topology, workers, size, seed, skew, skip, hosts, members, diagnostics)
    return _run(setup, with_deadline(cluster, deadline, setup), steps, every, progress, save)


def _run(
    setup: Setup,
    cluster: Cluster | None,
    steps: int,
    record: int,
    progress: Callable[[int], None] | None,
    save: Path | None,
) -> Run:
    checkpoint = None if save is None else Checkpoint(save, _about(setup, steps, record, cluster))
    state = None if checkpoint is None else checkpoint.load()
    if state is not None and "run" in state:
        return Run(**{**state["run"], "points": tuple(Point(**point) for point in state["run"]["points"])})
    kind: type[Simulation] | type[Asynchronous] = Asynchronous if setup.algorithm.alone else Simulation
    simulation = kind(setup, None if state is None else state["simulation"]["chunk"], cluster)
    points: list[Point] = []
    if state is not None:
        # The clock stood beside the simulation before version 0.2.
        simulation.load({"clock": state.get("clock"), **state["simulation"]})
        points = [Point(**point) for point in state["points"]]
        del state
    seconds = _train(simulation, _steps(simulation, steps, record, points), points, progress, checkpoint)
    run = Run(
        problem=setup.problem.name,
        algorithm=str(setup.algorithm),
        topology=simulation.topology.name,
        workers=setup.workers,
        seed=setup.seed,
        steps=steps,
        skew=setup.skew,
        lr=setup.algorithm.lr,
        averaging=setup.algorithm.averaging,
        step_seconds=median(seconds) if seconds else 0.0,
        skipped=simulation.skipped,
        points=tuple(points),
    )
    if checkpoint is not None:
        checkpoint.write({"run": asdict(run)})
    return run


def _train(
    simulation: Simulation | Asynchronous,
    taken: Iterator[float],
    points: list[Point],
    progress: Callable[[int], None] | None,
    checkpoint: Checkpoint | None,
) -> list[float]:
    """Take all steps that are left; the seconds of each. After Ctrl-C, what was reached is written first."""

    def write() -> None:
        if checkpoint is not None:
            checkpoint.write({"simulation": simulation.state(), "points": [*map(asdict, points)]})

    seconds, at_once = [], nullcontext[Callable[[], None]](lambda: None)
    try:
        with at_once if checkpoint is None else patient() as answer:
            for own in taken:
                seconds.append(own)
                if progress is not None:
                    progress(simulation.done)
                if checkpoint is not None and checkpoint.due:
                    write()
                answer()
    except KeyboardInterrupt:
        if simulation.whole:
            write()
        raise
    return seconds


def _steps(
    simulation: Simulation | Asynchronous, steps: int, record: int, points: list[Point]
) -> Iterator[float]:
    """Take a step at a time, and measure between them; the seconds of each, without measurements."""
    while True:
        begun = perf_counter()
        train_loss = simulation.compute()
        computed = perf_counter() - begun
        step = simulation.done
        # A run that was stopped after a measurement has it already.
        if (step % record == 0 or step == steps) and not (points and points[-1].step == step):
            loss, accuracy = simulation.evaluate()
            # The distance first: it waits for what is on the wire, whose bytes are then known.
            distance = simulation.distance()
            sent, clock = simulation.sent_bytes, simulation.seconds
            extra = _diagnostics(simulation) if simulation.setup.diagnostics else {}
            points.append(Point(step, train_loss, loss, accuracy, distance, sent, clock, **extra))
        if step == steps:
            return
        begun = perf_counter()
        simulation.step()
        yield computed + perf_counter() - begun


def _diagnostics(simulation: Simulation | Asynchronous) -> dict[str, float | None]:
    setup, gradients = simulation.setup, simulation.gradients
    present = sorted(set(range(setup.workers)) - simulation.absent)
    x = {name: p.detach()[present] for name, p in simulation.params.items()}
    return measure(gradients, x, gradients.samples(simulation.done)[present], setup.algorithm.lr)


def _algorithm(given: str | Algorithm, changes: Changes) -> Algorithm:
    if unknown := changes.keys() - Changes.__annotations__.keys():
        raise unknown_name("setting of an algorithm", min(unknown), Changes.__annotations__)
    algorithm = algorithms.build(given) if isinstance(given, str) else given
    if (delay := changes.get("delay")) is not None:
        if algorithm.alone:
            raise out_of_range("delay", delay, f"none: {algorithm} has no global step", "omit it")
        algorithm = replace(algorithm, delay=delay)
    algorithm = algorithm.every(changes.get("period")).using(changes.get("order"), changes.get("averaging"))
    lr = changes.get("lr")
    return algorithm if lr is None else replace(algorithm, lr=lr)


def _check(counts: dict[str, int], seed: int, nan: str) -> None:
    for name, value in {**counts, "seed": seed}.items():
        least = 0 if name == "seed" else 1
        if not isinstance(value, int) or value < least:
            raise out_of_range(name, value, f"a whole number, {least} or more", "correct it")
    if nan not in NAN:
        raise unknown_name("answer to NaN", nan, NAN)


def _members(deaths: Times, joins: Times, workers: int, steps: int, algorithm: Algorithm) -> Members | None:
    """Who takes part when; None: all do."""
    if not deaths and not joins:
        return None
    members = Members(workers, deaths or {}, joins or {})
    if not algorithm.alone and members.times[-1] > steps:
        raise SettingsError(
            f"deaths or joins name step {members.times[-1]:g} of a run of {steps} steps",
            f"expected steps up to {steps}: a later one has no effect",
            "name an earlier step, or raise steps",
        )
    return members


def _about(setup: Setup, steps: int, record: int, cluster: Cluster | None) -> dict[str, Any]:
    """What determines a run, as plain names and numbers."""
    problem, algorithm, topology = setup.problem, setup.algorithm, setup.topology
    return {
        "problem": problem.name,
        "parameters": sum(p.numel() for p in problem.model.parameters()),
        "model and start": fingerprint(problem.model.state_dict().values(), problem.model),
        "loss": printed(problem.loss),
        "samples": problem.samples,
        "data": problem.data_fingerprint,
        # The deadline is recorded with the cluster.
        **{f.name: repr(getattr(algorithm, f.name)) for f in fields(algorithm) if f.name != "deadline"},
        "asked topology": topology if isinstance(topology, str) else repr([r.key for r in topology.rounds()]),
        "workers": setup.workers,
        "steps": steps,
        "batch": setup.batch,
        "seed": setup.seed,
        "skew": setup.skew,
        "nan": "skip" if setup.skip else "stop",
        "record": record,
        "cluster": repr(cluster),
        "members": repr(setup.members),
        "diagnostics": setup.diagnostics or None,  # None matches checkpoints without this key
    }
