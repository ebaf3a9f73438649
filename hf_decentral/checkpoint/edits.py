"""Tell what a script or a user has done to a Trainer's checkpoint from damage.

Under the stock Trainer, scripts rewrite and delete a checkpoint's files. So a file that differs from the
manifest counts as edited if it is whole in its own format. This package's own files are never edited.
"""

from __future__ import annotations

import json
import zipfile
from pathlib import Path, PurePosixPath

from safetensors import SafetensorError, safe_open

from hf_decentral.checkpoint.folder import (
    MANIFEST,
    OWN_PREFIX,
    TRAINER_STATE,
    WEIGHTS,
    compute_checksum,
    read_manifest,
)

OPTIMIZER_FILES = ("optimizer.pt", "scheduler.pt", "scaler.pt")


def is_loaded_by_trainer(name: str) -> bool:
    """Return whether all workers load a checkpoint's file, and so need the same content."""
    return name in (*OPTIMIZER_FILES, TRAINER_STATE) or _holds_weights(name)


def _holds_weights(name: str) -> bool:
    return bool(WEIGHTS.fullmatch(PurePosixPath(name).name))


def find_edited_files(folder: Path) -> dict[str, int]:
    """Return the CRC-32 of each file that was rewritten after a Trainer's save.

    A stock checkpoint has no manifest. There, these are the Trainer's files that are newer than its state.
    """
    if not (folder / TRAINER_STATE).is_file():
        return {}
    manifest = read_manifest(folder)
    saved_at = (folder / (MANIFEST if manifest else TRAINER_STATE)).stat().st_mtime_ns
    sizes, sums, edited = manifest.get("files", {}), manifest.get("crc32", {}), {}
    for path in folder.rglob("*"):
        name = path.relative_to(folder).as_posix()
        if not path.is_file() or name.startswith(OWN_PREFIX):
            continue
        status = path.stat()
        if not manifest:
            may_differ = is_loaded_by_trainer(name) and status.st_mtime_ns > saved_at
        else:  # other bytes in a file that nobody has written to are damage; a copy loses the times
            is_written = status.st_mtime_ns >= saved_at or name.endswith(".json")
            may_differ = name in sizes and (status.st_size != sizes[name] or (is_written and name in sums))
        if may_differ and (checksum := compute_checksum(path)) != sums.get(name) and _is_whole(path):
            edited[name] = checksum
    return edited


def list_deleted_files(folder: Path) -> list[str]:
    """Return the files that a Trainer's checkpoint has lost since its save, and can be loaded without."""
    if not (folder / TRAINER_STATE).is_file():
        return []
    saved = [name for name in read_manifest(folder).get("files", ()) if not name.startswith(OWN_PREFIX)]
    gone = [name for name in saved if not (folder / name).is_file()]
    # A script may replace a model by its adapter. A model's single shards are all needed.
    has_weights = any(_holds_weights(path.name) for path in folder.rglob("*"))
    has_index = any(folder.glob("*.index.json"))
    return [name for name in gone if not _holds_weights(name) or (has_weights and not has_index)]


def _is_whole(path: Path) -> bool:
    """Return whether a file is complete, as far as its format shows."""
    try:
        if path.suffix == ".json":
            json.loads(path.read_bytes())
        elif path.suffix == ".safetensors":
            with safe_open(path, "pt"):  # checks the length against the header
                pass
        elif path.suffix in (".pt", ".pth", ".bin"):
            with zipfile.ZipFile(path) as archive:
                return archive.testzip() is None
    except (ValueError, SafetensorError, zipfile.BadZipFile):
        return False
    return True
