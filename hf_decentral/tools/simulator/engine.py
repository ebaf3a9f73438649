"""Provide :func:`simulate`, which checks a run's settings, takes its steps, measures and checkpoints it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import asdict, fields, replace
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Any, TypedDict, Unpack

from hf_decentral.errors import SettingsError, out_of_range_error, unknown_name_error
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.job.planner import Cluster
from hf_decentral.optimizers import algorithms
from hf_decentral.optimizers.algorithms import Algorithm
from hf_decentral.tools.simulator import problems
from hf_decentral.tools.simulator.asynchronous import AsyncSimulation
from hf_decentral.tools.simulator.base import Problem, hash_tensors, repr_without_addresses
from hf_decentral.tools.simulator.deadline import apply_compute_deadline
from hf_decentral.tools.simulator.diagnostics import measure_consensus_error_effects
from hf_decentral.tools.simulator.lockstep import LockstepSimulation
from hf_decentral.tools.simulator.members import Members
from hf_decentral.tools.simulator.results import MetricsPoint, SimulationResult, SimulationSettings
from hf_decentral.tools.simulator.save import SimulationCheckpoint, defer_interrupt
from hf_decentral.topology.base import Topology

DEFAULT_POINTS = 50
"""Measurements per run, unless ``record`` is given."""

NAN = ("stop", "skip")
# Fields of an algorithm: two descriptions, which may be reworded, and the deadline, which the cluster holds.
_NOT_COMPARED = ("summary", "source", "deadline")
Times = Mapping[int, float] | None


class AlgorithmOverrides(TypedDict, total=False):
    """Overrides of an algorithm's settings; None keeps the algorithm's own."""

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
    **changes: Unpack[AlgorithmOverrides],
) -> SimulationResult:
    """Train with many workers in this process, using the code of real training, and return the result.

    Args:
        problem, algorithm, topology: names or objects; some algorithms have their own topology. The topology
            ``"allreduce"`` averages the gradients, for the algorithm's optimizer.
        seed: seeds the data split, the batches, and a problem or random topology given by name.
        skew: the Dirichlet alpha of a non-IID data split (0.1 is strong); None: an IID split.
        batch, record: samples per worker and step, and steps between measurements; None: the defaults.
        nan: ``"stop"`` if a worker's gradient is not finite, or ``"skip"`` the local step of that worker.
        cluster, deadline: compute times, links and hosts; the seconds after which a batch is cut short.
        deaths, joins: when a worker leaves or joins: in steps, or in seconds if there is no global step.
        progress, save: a callback for the count of steps; a checkpoint file, from which the call resumes.
        diagnostics: also record sharpness and the effective learning rate; see :class:`MetricsPoint`.
        changes: ``lr``, ``averaging``, ``order``, ``period``, ``delay``, which override the algorithm's.

    Raises:
        DecentralizedError: bad arguments, non-finite gradients, or an unusable checkpoint.
    """
    problem = problems.build(problem, seed=seed) if isinstance(problem, str) else problem
    size = problem.batch if batch is None else batch
    every = max(1, steps // DEFAULT_POINTS) if record is None else record
    counts = {"workers": workers, "steps": steps, "batch": size, "record": every, "seed": seed}
    for name, value in counts.items():
        least = 0 if name == "seed" else 1
        if not isinstance(value, int) or value < least:
            raise out_of_range_error(name, value, f"a whole number, {least} or more", "correct it")
    if nan not in NAN:
        raise unknown_name_error("NaN policy", nan, NAN)
    algorithm = _build_algorithm_with_overrides(algorithm, changes)
    members = Members(workers, deaths or {}, joins or {}) if deaths or joins else None
    if members is not None and not algorithm.alone and members.change_times[-1] > steps:
        raise SettingsError(
            f"deaths or joins name step {members.change_times[-1]:g} of a run of {steps} steps",
            f"expected steps up to {steps}: a later one has no effect",
            "name an earlier step, or raise steps",
        )
    hosts = None if cluster is None else cluster.hosts
    skip = nan == "skip"
    setup = SimulationSettings(
        problem, algorithm, topology, workers, size, seed, skew, skip, hosts, members, diagnostics
    )
    cluster = apply_compute_deadline(cluster, deadline, setup)
    return _run_simulation(setup, cluster, steps, every, progress, save)


def _run_simulation(
    settings: SimulationSettings,
    cluster: Cluster | None,
    steps: int,
    record_every: int,
    progress: Callable[[int], None] | None,
    checkpoint_path: Path | None,
) -> SimulationResult:
    """Run a simulation to its last step and return its result; resume if ``checkpoint_path`` exists."""
    checkpoint = None
    state = None
    if checkpoint_path is not None:
        identity = _collect_run_identity(settings, steps, record_every, cluster)
        checkpoint = SimulationCheckpoint(checkpoint_path, identity)
        state = checkpoint.load()
    if state is not None and "run" in state:
        return SimulationResult(
            **{**state["run"], "points": tuple(MetricsPoint(**point) for point in state["run"]["points"])}
        )
    kind = AsyncSimulation if settings.algorithm.alone else LockstepSimulation
    simulation = kind(settings, None if state is None else state["simulation"]["chunk"], cluster)
    points: list[MetricsPoint] = []
    if state is not None:
        simulation.load_state_dict(state["simulation"])
        points = [MetricsPoint(**point) for point in state["points"]]
        del state
    seconds = _run_steps(simulation, steps, record_every, points, progress, checkpoint)
    run = SimulationResult(
        problem=settings.problem.name,
        algorithm=str(settings.algorithm),
        topology=ALLREDUCE if settings.topology == ALLREDUCE else simulation.topology.name,
        workers=settings.workers,
        seed=settings.seed,
        steps=steps,
        skew=settings.skew,
        lr=settings.algorithm.lr,
        averaging=settings.algorithm.averaging,
        step_seconds=median(seconds) if seconds else 0.0,
        skipped=simulation.skipped,
        points=tuple(points),
    )
    if checkpoint is not None:
        checkpoint.write({"run": asdict(run)})
    return run


def _run_steps(
    simulation: LockstepSimulation | AsyncSimulation,
    steps: int,
    record_every: int,
    points: list[MetricsPoint],
    progress: Callable[[int], None] | None,
    checkpoint: SimulationCheckpoint | None,
) -> list[float]:
    """Take the remaining steps and return their real seconds; on Ctrl-C, write a checkpoint first.

    Every ``record_every`` steps, the run's metrics are appended to ``points``.
    """

    def write() -> None:
        if checkpoint is not None:
            checkpoint.write({"simulation": simulation.state_dict(), "points": [*map(asdict, points)]})

    seconds: list[float] = []
    immediate = nullcontext[Callable[[], None]](lambda: None)
    try:
        with immediate if checkpoint is None else defer_interrupt() as raise_if_interrupted:
            while True:
                begun = perf_counter()
                train_loss = simulation.compute_train_loss()
                computed = perf_counter() - begun
                step = simulation.done
                # A run that was stopped after a measurement has it already.
                if (step % record_every == 0 or step == steps) and not (points and points[-1].step == step):
                    points.append(_measure(simulation, train_loss))
                if step == steps:
                    return seconds
                begun = perf_counter()
                simulation.step()
                seconds.append(computed + perf_counter() - begun)
                if progress is not None:
                    progress(simulation.done)
                if checkpoint is not None and checkpoint.is_write_due:
                    write()
                raise_if_interrupted()
    except KeyboardInterrupt:
        if simulation.between_steps:
            write()
        raise


def _measure(simulation: LockstepSimulation | AsyncSimulation, train_loss: float) -> MetricsPoint:
    setup = simulation.setup
    step = simulation.done
    loss, accuracy = simulation.evaluate()
    # The distance first: it waits for the messages in flight, whose bytes are then known.
    distance = simulation.measure_consensus_distance()
    sent = simulation.sent_bytes
    effects = {}
    if setup.diagnostics:
        present = sorted(set(range(setup.workers)) - simulation.absent_workers)
        x = {name: p.detach()[present] for name, p in simulation.params.items()}
        samples = simulation.gradients.draw_sample_indices(step)[present]
        effects = measure_consensus_error_effects(simulation.gradients, x, samples, setup.algorithm.lr)
    return MetricsPoint(step, train_loss, loss, accuracy, distance, sent, simulation.seconds, **effects)


def _build_algorithm_with_overrides(
    name_or_algorithm: str | Algorithm, overrides: AlgorithmOverrides
) -> Algorithm:
    if unknown := overrides.keys() - AlgorithmOverrides.__annotations__.keys():
        raise unknown_name_error("setting of an algorithm", min(unknown), AlgorithmOverrides.__annotations__)
    algorithm = (
        algorithms.build(name_or_algorithm) if isinstance(name_or_algorithm, str) else name_or_algorithm
    )
    if (delay := overrides.get("delay")) is not None:
        if algorithm.alone:
            raise out_of_range_error("delay", delay, f"none: {algorithm} has no global step", "omit it")
        algorithm = replace(algorithm, delay=delay)
    algorithm = algorithm.with_averaging_period(overrides.get("period")).with_settings(
        overrides.get("order"), overrides.get("averaging")
    )
    lr = overrides.get("lr")
    return algorithm if lr is None else replace(algorithm, lr=lr)


def _collect_run_identity(
    settings: SimulationSettings, steps: int, record_every: int, cluster: Cluster | None
) -> dict[str, Any]:
    """Return all settings that affect a run's result, to check that a checkpoint belongs to the same run."""
    problem = settings.problem
    algorithm = settings.algorithm
    topology = settings.topology
    return {
        "problem": problem.name,
        "parameters": sum(p.numel() for p in problem.model.parameters()),
        "model and start": hash_tensors(problem.model.state_dict().values(), problem.model),
        "loss": repr_without_addresses(problem.loss),
        "samples": problem.num_train_samples,
        "data": problem.data_fingerprint,
        **{
            f.name: repr(getattr(algorithm, f.name)) for f in fields(algorithm) if f.name not in _NOT_COMPARED
        },
        "asked topology": topology
        if isinstance(topology, str)
        else repr([r.fingerprint for r in topology.rounds()]),
        "workers": settings.workers,
        "steps": steps,
        "batch": settings.batch,
        "seed": settings.seed,
        "skew": settings.skew,
        "nan": "skip" if settings.skip else "stop",
        "record": record_every,
        "cluster": repr(cluster),
        "members": repr(settings.members),
        "diagnostics": settings.diagnostics or None,  # None matches checkpoints without this key
    }
