"""Run every combination of a sweep, and store the results so that an interrupted sweep can resume."""

from __future__ import annotations

import hashlib
import json
import re
import sys
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from itertools import product
from pathlib import Path
from typing import Any

from tqdm import tqdm

from hf_decentral.errors import (
    CheckpointError,
    DataError,
    DecentralizedError,
    SettingsError,
    TopologyError,
    not_writable_error,
)
from hf_decentral.optimizers import algorithms
from hf_decentral.tools.simulator import Problem, footprint, problems, simulate
from hf_decentral.tools.simulator.sweep_settings import SweepSettings
from hf_decentral.tools.simulator.tables import format_data_skew
from hf_decentral.utils import files

_SHARED_FLAGS = (
    *("problem", "dim", "steps", "batch_size", "averaging", "order", "period", "nan", "record"),
    *("compute", "link", "latency", "hosts", "slow_worker", "deaths", "joins"),
)
"""The flags that are common to all runs and affect their results."""
_RESULTS_VERSION = "0.1.0"
"""The last release that changed a simulation's result. Raising it makes stored sweeps run again."""


@dataclass(frozen=True)
class SweepCombination:
    """The settings in which one run of a sweep differs from the others."""

    algorithm: str
    topology: str  # the requested one, or the algorithm's own
    workers: int
    skew: float | None
    lr: float
    seed: int

    def __str__(self) -> str:
        """Return a label for progress messages."""
        where = f"{self.algorithm}, {self.topology}, {self.workers} workers"
        return f"{where}, {format_data_skew(self.skew)}, seed {self.seed}"


def list_combinations(settings: SweepSettings) -> list[SweepCombination]:
    """Return the settings of every run of a sweep, in execution order: all runs of one seed come before the
    next seed's.

    Some algorithms always use a topology of their own; these are not repeated for each topology of the sweep.
    """
    planned: dict[SweepCombination, None] = {}
    for seed, skew, workers, topology, name in product(
        settings.seed_list,
        settings.dirichlet_alphas,
        settings.worker_counts,
        settings.topology_names,
        settings.algorithm_names,
    ):
        algorithm = algorithms.build(name)
        # If the algorithm accepts no period, the run itself reports that.
        rounds = replace(algorithm, period=settings.period or algorithm.period).format_topology(topology)
        own = topology if algorithm.takes_any_topology else rounds
        planned[SweepCombination(name, own, workers, skew, settings.get_lr(name), seed)] = None
    return list(planned)


def collect_run_identity(settings: SweepSettings, combination: SweepCombination) -> dict[str, Any]:
    """Return everything that a run's result depends on, as the key under which it is stored."""
    shared = {name: getattr(settings, name) for name in _SHARED_FLAGS}
    # Only if set, so that runs stored before these flags existed are still found.
    shared |= {name: value for name in ("deadline", "diagnostics") if (value := getattr(settings, name))}
    if settings.delay is not None:
        shared["delay"] = settings.delay
    return {**asdict(combination), **shared, "version": _RESULTS_VERSION}


def make_run_file_name(description: dict[str, Any]) -> str:
    """Return the file name of a stored run: a readable prefix, and a hash of its description."""
    text = json.dumps(description, sort_keys=True)
    words = (
        description["algorithm"],
        description["topology"],
        description["workers"],
        f"seed{description['seed']}",
    )
    readable = re.sub(r"[^\w.-]+", "_", "-".join(map(str, words)))[:60].strip("_")
    return f"{readable}-{hashlib.sha256(text.encode()).hexdigest()[:16]}"


class SweepRunStore:
    """A folder with one JSON file per finished run, and the checkpoint of an unfinished one."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder / "runs"
        files.check_writable(self._folder / "run.json")

    def read(self, description: dict[str, Any]) -> dict[str, Any] | None:
        """Return the stored run with this description; None if its file is missing or damaged."""
        try:
            content = json.loads(self._get_result_path(description).read_text(encoding="utf-8"))
            run = content["run"] if content["about"] == files.to_jsonable(description) else None
        except (OSError, ValueError, KeyError, TypeError):
            return None
        return run if isinstance(run, dict) else None

    def write(self, description: dict[str, Any], run: Mapping[str, Any]) -> dict[str, Any]:
        """Store a finished run atomically and delete its checkpoint.

        Return the run as it would be read back from JSON.
        """
        content: dict[str, Any] = files.to_jsonable({"about": description, "run": run})
        files.write_json(self._get_result_path(description), content)
        self.delete_checkpoint(description)
        return dict(content["run"])

    def get_checkpoint_path(self, description: dict[str, Any]) -> Path:
        """Return the path of the checkpoint of an unfinished run."""
        return self._folder / f"{make_run_file_name(description)}.checkpoint"

    def delete_checkpoint(self, description: dict[str, Any]) -> None:
        """Delete the checkpoint of a run."""
        path = self.get_checkpoint_path(description)
        try:
            path.unlink(missing_ok=True)
        except OSError as error:
            raise not_writable_error(path, str(error)) from error

    def _get_result_path(self, description: dict[str, Any]) -> Path:
        return self._folder / f"{make_run_file_name(description)}.json"


def run_sweep(
    settings: SweepSettings, store: SweepRunStore
) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    """Simulate each combination of a sweep in turn. A run that fails does not stop the others.

    Returns:
        The finished runs: ``SimulationResult.as_dict()``, plus the problem's ``optimum`` or None. And the
        refused ones: the fields of a :class:`SweepCombination` (seed None: all of them) and the ``reason``.
    """
    runs = []
    refused = []
    invalid: set[SweepCombination] = set()  # failed for every seed; stored with seed 0
    problem_by_seed: dict[int, Problem] = {}  # only the current seed's: data may be large
    planned = list_combinations(settings)
    with tqdm(planned, desc="runs", unit="run", disable=None) as bar:
        for number, combination in enumerate(bar, 1):
            if replace(combination, seed=0) in invalid:
                continue
            seed = combination.seed
            try:
                # Check first: building an oversized problem would itself take minutes and much memory.
                footprint.check_parameters_fit_in_memory(combination.workers, settings.dim or 1)
                if seed not in problem_by_seed:
                    problem_by_seed.clear()
                    problem_by_seed[seed] = problems.build(settings.problem, settings.dim, seed)
                run = _load_or_simulate(settings, store, combination, problem_by_seed[seed])
            except (CheckpointError, DataError):
                raise
            except DecentralizedError as error:
                # These errors come from the settings, so other seeds would fail too.
                always = isinstance(error, SettingsError | TopologyError)
                refused.append(
                    {**asdict(combination), "seed": None if always else seed, "reason": str(error)}
                )
                if always:
                    invalid.add(replace(combination, seed=0))
                result = "could not run"
            else:
                runs.append(run)
                result = "not finite" if run["loss"] is None else f"loss {run['loss']:.4g}"
            if bar.disable:  # stderr is a log file, which gets a line for each run instead
                tqdm.write(f"{number}/{len(planned)} {combination}: {result}", file=sys.stderr)
    return runs, refused


def _load_or_simulate(
    settings: SweepSettings, store: SweepRunStore, combination: SweepCombination, problem: Problem
) -> dict[str, Any]:
    """Return the stored run if ``--resume`` finds one; otherwise simulate and store it."""
    description = {**collect_run_identity(settings, combination), "data": problem.data_fingerprint}
    stored = store.read(description) if settings.resume else None
    if stored or not settings.resume:
        # Ctrl-C may have left a checkpoint beside a finished run.
        store.delete_checkpoint(description)
    if stored:
        return stored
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
            cluster=settings.build_cluster(combination.workers),
            deaths=settings.parse_death_or_join_times("deaths"),
            joins=settings.parse_death_or_join_times("joins"),
            progress=lambda done: bar.update(done - bar.n) and None,
            save=store.get_checkpoint_path(description),
            batch=settings.batch_size,
            nan=settings.nan,
            deadline=settings.get_flag_value_for_algorithm("deadline", combination.algorithm),
            diagnostics=settings.diagnostics,
        )
    # Use the requested names, by which the report groups the runs.
    return store.write(description, {**run.as_dict(), **asdict(combination), "optimum": problem.optimum})
