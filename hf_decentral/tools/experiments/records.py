"""The name of a run's folder, and the record of the settings with which the run began."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hf_decentral.job.checkpoint.directory import CheckpointDir
from hf_decentral.migrations import RUN_VERSION, RUN_VERSION_KEY, upgrade_job
from hf_decentral.tools.text.readers import read_json_object
from hf_decentral.utils.files import to_jsonable, write_json

RECORD = "job.json"  # in a run's folder: its settings
SCRIPT = "script"  # the setting that identifies a user's script; runs of the bundled one lack it


def read_record(folder: Path, recipe: Mapping[str, str] | None = None) -> dict[str, Any] | None:
    """Return the settings that a run's folder has recorded, or None if it has no readable ones.

    Args:
        recipe: the run's settings that come from a bundled recipe, to complete an older record.
    """
    record = read_json_object(folder / RECORD)
    if record is None:
        return None
    return upgrade_job(record, folder / RECORD, recipe or {})


def read_begun_runs(output_dir: Path, checkpoint_prefix: str) -> dict[str, dict[str, Any]]:
    """Return the settings of each run that has results or a checkpoint, by the name of its folder."""
    return {
        folder.name: read_record(folder) or {}  # checking a run's settings reports a damaged record
        for folder in (record.parent for record in output_dir.glob(f"*/{RECORD}"))
        if (folder / "summary.json").exists()
        or CheckpointDir(folder, checkpoint_prefix).list_all_checkpoints()
    }


def read_script_identity(folder: Path) -> str | None:
    """Return the name and hash of the ``--script`` that made a run; None if there was none."""
    return (read_record(folder) or {}).get(SCRIPT)


def write_record(path: Path, content: Mapping[str, Any]) -> None:
    """Write any record of a run folder atomically, with its version. Non-finite numbers become null."""
    write_json(path, {RUN_VERSION_KEY: RUN_VERSION, **to_jsonable(content)})


def choose_run_folder(plain: Path, seed: int) -> Path:
    """Return ``plain`` for seed 0, and ``plain-seedN`` for others.

    Earlier releases gave the plain name to an experiment's first seed, whichever it was. That run keeps it.
    """
    named = plain.with_name(f"{plain.name}-seed{seed}")
    owner = (read_record(plain) or {}).get("seed", "0")
    return plain if owner == str(seed) and read_record(named) is None else named
