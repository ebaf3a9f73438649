"""Keep the files that a user or a script has put into a checkpoint that is being replaced."""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

MISSING_NOTE = "decentral_missing.txt"
RECEIVED_NOTE = "decentral_received.txt"  # in a stock checkpoint, which has no manifest to list them
# A stock checkpoint has no manifest to tell these from the user's files.
_STOCK_MODEL = re.compile(r"(pytorch_)?model(-[0-9]+-of-[0-9]+|_fsdp)?\.(safetensors|bin)(\.index\.json)?")
_STOCK_STATE = re.compile(
    r"(adapter_model|optimizer|scheduler|scaler|rng_state(_[0-9]+)?)\.(safetensors|pt|pth|bin)"
    r"|(optimizer|pytorch_model_fsdp)_[0-9]+/.*"
    r"|decentral_[a-z]+\.txt"
)


def list_entries(folder: Path) -> list[str]:
    """Return the relative paths of a folder's files, links and empty folders; none if it is gone."""
    with suppress(FileNotFoundError):  # another host may be deleting it
        leaves = (p for p in folder.rglob("*") if p.is_symlink() or not p.is_dir() or not any(p.iterdir()))
        return sorted(path.relative_to(folder).as_posix() for path in leaves)
    return []


def read_note(path: Path) -> list[str]:
    """Return the file names in a note; none if it cannot be read."""
    with suppress(OSError, ValueError):
        return list(json.loads(path.read_bytes()))
    return []


def list_received_files(folder: Path) -> set[str]:
    """Return the files of a stock checkpoint that are copies from another disk."""
    return set(read_note(folder / RECEIVED_NOTE))


def note_received_files(folder: Path, names: Collection[str]) -> None:
    """Record that files of a stock checkpoint are copies, which a later save of that step must not keep."""
    received = sorted(list_received_files(folder).union(names))
    (folder / RECEIVED_NOTE).write_text(json.dumps(received) + "\n", encoding="utf-8")


def select_stock_files(names: Collection[str], new: Path) -> set[str]:
    """Return the entries of a stock checkpoint that would be loaded as part of the one that replaces it."""
    # Beside an adapter, a whole model is the script's own, such as a merged one.
    patterns = [_STOCK_STATE] if any(new.glob("adapter_model.*")) else [_STOCK_STATE, _STOCK_MODEL]
    return {name for name in names if any(pattern.fullmatch(name) for pattern in patterns)}


def move_entries(names: Collection[str], previous: Path, new: Path) -> None:
    """Move entries to the new checkpoint, unless it has them."""
    for name in names:
        if not (there := new / name).exists():
            there.parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileNotFoundError):  # another host may be doing the same
                (previous / name).rename(there)
