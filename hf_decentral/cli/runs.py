"""The runs of a simulation: made one after the other, and kept, so that none is made twice."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from importlib import metadata
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

from tqdm import tqdm

from hf_decentral import files
from hf_decentral.cli.app import errors
from hf_decentral.cli.simulation import Simulation
from hf_decentral.cli.values import skew_name
from hf_decentral.errors import (
    CheckpointError,
    DataError,
    DecentralizedError,
    SettingsError,
    TopologyError,
    not_writable,
)
from hf_decentral.optimizers import algorithms
from hf_decentral.simulator import Problem, footprint, problems, simulate

SHARED = (
    *("problem", "dim", "steps", "batch_size", "averaging", "order", "period", "nan", "record"),
    *("compute", "link", "latency", "hosts", "slow_worker", "deaths", "joins"),
)
"""The flags that all runs have in common and on which their outcome depends."""


@dataclass(frozen=True)
class Combination:
    """One run, as far as it differs from the others."""

    algorithm: str
    topology: str  # the one that is asked for, or the algorithm's own
    workers: int
    skew: float | None
    lr: float
    seed: int

    def __str__(self) -> str:
        """For a person who watches."""
        where = f"{self.algorithm}, {self.topology}, {self.workers} workers"
        return f"{where}, {skew_name(self.skew)}, seed {self.seed}"


def combinations(settings: Simulation) -> list[Combination]:
    """All runs, in the order in which they run: each seed goes through all before the next one begins.

    An algorithm that brings its own topology runs once for a number of workers, not once a topology.
    """
    planned: dict[Combination, None] = {}
    for seed, skew, workers, topology, name in product(
        settings.seed_numbers,
        settings.skews,
        settings.worker_counts,
        settings.topology_names,
        settings.algorithm_names,
    ):
        algorithm = algorithms.build(name)
        # Where no period can be set, the run itself is refused.
        rounds = replace(algorithm, period=settings.period or algorithm.period).rounds(topology)
        own = topology if algorithm.takes_any_topology else rounds
        planned[Combination(name, own, workers, skew, settings.lr_of(name), seed)] = None
    return list(planned)


def identity(settings: Simulation, combination: Combination) -> dict[str, Any]:
    """Everything on which the outcome of a run depends, as plain keys."""
    shared = {name: getattr(settings, name) for name in SHARED}
    # Only where set, so that runs kept without these flags are still found.
    shared |= {name: value for name in ("deadline", "diagnostics") if (value := getattr(settings, name))}
    if settings.delay is not None:
        shared["delay"] = settings.delay
    return {**asdict(combination), **shared, "version": metadata.version("hf-decentral")}


def file_name(about: dict[str, Any]) -> str:
    """The name under which a run is kept: some words for a person, and a hash of all of it."""
    text = json.dumps(about, sort_keys=True)
    words = (about["algorithm"], about["topology"], about["workers"], f"seed{about['seed']}")
    readable = re.sub(r"[^\w.-]+", "_", "-".join(map(str, words)))[:60].strip("_")
    return f"{readable}-{hashlib.sha256(text.encode()).hexdigest()[:16]}"


class Store:
    """A folder of finished runs, a file each, so that a simulation that was stopped can go on."""

    def __init__(self, folder: Path) -> None:
        self._runs = folder / "runs"
        files.check_writable(self._runs / "run.json")

    def read(self, about: dict[str, Any]) -> dict[str, Any] | None:
        """The run that depends on this; None where none was kept, or where its file is damaged."""
        try:
            content = json.loads(self._path(about).read_text(encoding="utf-8"))
            run = content["run"] if content["about"] == files.to_jsonable(about) else None
        except (OSError, ValueError, KeyError, TypeError):
            return None
        return run if isinstance(run, dict) else None

    def write(self, about: dict[str, Any], run: Mapping[str, Any]) -> dict[str, Any]:
        """Keep a finished run, whole or not at all, and give it as :meth:`read` does. Its checkpoint goes."""
        content: dict[str, Any] = files.to_jsonable({"about": about, "run": run})
        files.write_json(self._path(about), content)
        self.forget(about)
        return dict(content["run"])

    def checkpoint(self, about: dict[str, Any]) -> Path:
        """Where the run may keep how far it is."""
        return self._runs / f"{file_name(about)}.checkpoint"

    def forget(self, about: dict[str, Any]) -> None:
        """Delete the checkpoint of a run."""
        path = self.checkpoint(about)
        try:
            path.unlink(missing_ok=True)
        except OSError as error:
            raise not_writable(path, str(error)) from error

    def _path(self, about: dict[str, Any]) -> Path:
        return self._runs / f"{file_name(about)}.json"


class Outcome(NamedTuple):
    """The results of a simulation, as plain keys."""

    runs: list[dict[str, Any]]  # as ``Run.as_dict()`` gives them, and the problem's ``optimum`` or None
    refused: list[dict[str, Any]]  # a `Combination` (seed None: all of them) and the ``reason``


class Runner:
    """Makes the runs of a simulation."""

    def __init__(self, settings: Simulation, store: Store) -> None:
        self._settings = settings
        self._store = store
        self._problem: tuple[int, Problem] | None = None  # of the seed that runs: data may be large

    def run(self) -> Outcome:
        """Make all runs; what cannot run is told in the outcome and does not stop the others."""
        outcome = Outcome([], [])
        never: set[Combination] = set()  # without their seeds
        planned = combinations(self._settings)
        with tqdm(planned, desc="runs", unit="run", disable=None) as bar:
            for number, combination in enumerate(bar, 1):
                if replace(combination, seed=0) in never:
                    continue
                try:
                    run = self._run(combination)
                except (CheckpointError, DataError):
                    raise
                except DecentralizedError as error:
                    # These two are about what was asked for, with whatever seed.
                    always = isinstance(error, SettingsError | TopologyError)
                    seed = None if always else combination.seed
                    outcome.refused.append({**asdict(combination), "seed": seed, "reason": str(error)})
                    if always:
                        never.add(replace(combination, seed=0))
                    result = "could not run"
                else:
                    outcome.runs.append(run)
                    result = "not finite" if run["loss"] is None else f"loss {run['loss']:.4g}"
                if not errors.is_terminal:  # what a file of messages has in place of progress bars
                    errors.print(
                        f"{number}/{len(planned)} {combination}: {result}", markup=False, soft_wrap=True
                    )
        return outcome

    def _run(self, combination: Combination) -> dict[str, Any]:
        """The run that was kept, if it is to be, or a new one."""
        settings, seed = self._settings, combination.seed
        # Making a problem that fits nowhere would take minutes, and memory of its own.
        footprint.check_least(combination.workers, settings.dim or 1)
        if self._problem is None or self._problem[0] != seed:
            self._problem = None
            self._problem = seed, problems.build(settings.problem, settings.dim, seed)
        problem = self._problem[1]
        about = {**identity(settings, combination), "data": problem.data_fingerprint}
        run = self._store.read(about) if settings.resume else None
        if run or not settings.resume:
            self._store.forget(about)  # also where Ctrl-C came between the run's file and this
        return run or self._store.write(
            about, self._simulated(combination, problem, self._store.checkpoint(about))
        )

    def _simulated(self, combination: Combination, problem: Problem, checkpoint: Path) -> dict[str, Any]:
        """Make a run, from its checkpoint on if there is one."""
        settings = self._settings
        with tqdm(total=settings.steps, desc=str(combination), leave=False, disable=None) as bar:
            run = simulate(
                problem,
                combination.algorithm,
                combination.topology,
                combination.workers,
                steps=settings.steps,
                lr=combination.lr,
                seed=combination.seed,
                averaging=settings.averaging,
                order=settings.order,
                period=settings.period,
                delay=settings.delay,
                skew=combination.skew,
                record=settings.record,
                cluster=settings.cluster_of(combination.workers),
                deaths=settings.when("deaths"),
                joins=settings.when("joins"),
                progress=lambda done: bar.update(done - bar.n) and None,
                save=checkpoint,
                batch=settings.batch_size,
                nan=settings.nan,
                deadline=settings.number_of("deadline", combination.algorithm),
                diagnostics=settings.diagnostics,
            )
        # The names that were asked for: those by which runs are put together.
        return {**run.as_dict(), **asdict(combination), "optimum": problem.optimum}
