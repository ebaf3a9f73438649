"""Keep the files that a user or a script has put into a checkpoint that is being replaced."""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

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
