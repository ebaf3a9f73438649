"""Join runs that separate jobs trained, so that one report has all methods and their means over seeds."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from hf_decentral.errors import DataError
from hf_decentral.tools.experiments.records import SCRIPT, read_script_identity
from hf_decentral.tools.experiments.results import FinishedRun, read_run

Group = tuple[str, Sequence[Path]]
"""A method's label, and its run folder for each seed."""

# Settings in which the runs of one method may differ.
_PER_RUN = {
    *("seed", "data_seed", "output_dir", "logging_dir", "run_name", "recipe", "baseline", "cache_dir"),
    *("resume", "auto_resume", "resume_from_checkpoint"),
}


def join_seeds(groups: Iterable[Group]) -> list[Group]:
    """Merge the groups whose runs differ only in their seed. Each result has the label of its first group.

    Raises:
        DataError: two folders hold the same method with the same seed.
    """
    methods: list[tuple[str, dict[str, Any], dict[Any, Path]]] = []
    for label, folders in groups:
        for folder in folders:
            run = read_run(folder)
            description = _describe_method(run) | {SCRIPT: read_script_identity(folder)}
            by_seed = next((seeds for _, known, seeds in methods if _agree(known, description)), None)
            if by_seed is None:
                by_seed = {}
                taken = any(label == name for name, _, _ in methods)
                methods.append((f"{label} ({folder.parent.name})" if taken else label, description, by_seed))
            if by_seed.setdefault(run.get("seed"), folder) != folder:
                raise DataError(
                    f"{str(by_seed[run.get('seed')])!r} and {str(folder)!r} hold the same run",
                    f"expected one run of {label!r} with seed {run.get('seed')}, for a mean over seeds",
                    "name the run folders themselves, each method and seed once, and add --join",
                )
    return [(label, [seeds[seed] for seed in sorted(seeds, key=_order_seed)]) for label, _, seeds in methods]


def _describe_method(run: FinishedRun) -> dict[str, Any]:
    """Return what a method's runs have in common."""
    settings = run.summary.get("settings") or {}
    shared = {name: value for name, value in settings.items() if name not in _PER_RUN}
    return shared | {
        name: run.get(name) for name in ("topology", "averaging", "optim", "workers", "identity")
    }


def _agree(first: dict[str, Any], second: dict[str, Any]) -> bool:
    """Compare the settings that both runs have, since a later release adds flags."""
    return all(first[name] == second[name] for name in first.keys() & second.keys())


def _order_seed(seed: int | None) -> int:
    return -1 if seed is None else seed
