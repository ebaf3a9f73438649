"""Check the flags of all runs, and prepare their data, in one process that needs no GPU.

    python -m hf_decentral.experiments.preflight SCRIPT RUNS

``RUNS`` is a JSON list of :class:`RunCheck`.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from hf_decentral.errors import DecentralizedError

# A Trainer's arguments refuse these precisions on a machine without GPU.
_WITHOUT_GPU = ("--tf32=false", "--bf16=false", "--fp16=false")


class RunCheck(NamedTuple):
    """A run to check: its name, its script's arguments, its workers, and whether to prepare its data."""

    name: str
    arguments: Sequence[str]
    workers: int
    prepares: bool


def _check_run(script: ModuleType, run: RunCheck) -> list[str] | None:
    """Check a run's flags; return those with which the script prepares its data, or None if it streams."""
    from hf_decentral.config.settings import get_settings_from_flags  # these import torch
    from hf_decentral.config.sources import resolve_settings
    from hf_decentral.experiments.recipe import parse_flags_and_recipe

    uses_trainer = hasattr(script.Settings, "tf32")
    arguments = [*run.arguments, *_WITHOUT_GPU * uses_trainer]
    settings = parse_flags_and_recipe(script.Settings, arguments)
    if getattr(settings, "baseline", None):
        settings.baseline = None  # it may be a run that has yet to train
    script.check_settings(settings)
    if not uses_trainer:  # whose check includes this
        resolve_settings(get_settings_from_flags(settings))
        script.split_batch(settings, run.workers)
    return None if getattr(settings, "streaming", False) else [*arguments, "--prepare_only"]


def main(path: Path, runs: Sequence[RunCheck]) -> None:
    """Check every run, and only then prepare data, which may take hours."""
    sys.path.insert(0, str(path.parent))
    sys.argv = [str(path)]
    script, preparations = import_module(path.stem), []
    try:
        for run in runs:
            preparations.append((run, _check_run(script, run)))
        for run, arguments in preparations:
            if run.prepares and arguments:
                script.main(arguments)
    except DecentralizedError as error:
        sys.exit(f"{type(error).__name__} in the run {run.name!r}: {error}")


if __name__ == "__main__":
    main(Path(sys.argv[1]), [RunCheck(*run) for run in json.loads(sys.argv[2])])
