"""The name of a run's folder, and the record of the settings with which the run began."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

RECORD = "job.json"  # in a run's folder: its settings
FORMER_RECIPE = "former_recipe"
"""The setting by which a changed recipe names its predecessor. A run that began earlier lacks it."""


def read_record(folder: Path) -> dict[str, Any] | None:
    """Return the settings that a run's folder has recorded, or None if it has no readable ones."""
    try:
        return dict(json.loads((folder / RECORD).read_text(encoding="utf-8")))
    except (OSError, ValueError, TypeError):
        return None


def choose_run_folder(plain: Path, seed: int) -> Path:
    """Return ``plain`` for seed 0, and ``plain-seedN`` for others.

    Earlier releases gave the plain name to an experiment's first seed, whichever it was. That run keeps it.
    """
    named = plain.with_name(f"{plain.name}-seed{seed}")
    owner = (read_record(plain) or {}).get("seed", "0")
    return plain if owner == str(seed) and read_record(named) is None else named


def strip_seed(folder_name: str) -> str:
    """Return the name of a run's folder without the seed that :func:`choose_run_folder` adds."""
    return re.sub(r"-seed\d+$", "", folder_name)
