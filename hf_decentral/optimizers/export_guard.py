"""Stop a job without this package that resumes from a checkpoint which it would misread.

AdamW takes AccumAdam's moments without a word, and then makes steps that are too long. So the files of
the random states name a function of this module. ``torch.load`` refuses that unless the package is in use,
and its error shows the name. Checkpoints of 0.6.0 have this guard in ``scheduler.pt``.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch

_PLACEHOLDER_BYTES = 4096


def run_hf_decentral_export_on_this_checkpoint_first(state: Any) -> Any:
    """Return a loaded state. Stored files hold this function's name and module, so neither may change."""
    return state


class _Guarded:
    def __init__(self, state: Any) -> None:
        self._state = state

    def __reduce__(self) -> tuple[Any, ...]:
        return run_hf_decentral_export_on_this_checkpoint_first, (self._state,)


def save_guarded(state: Any, path: Path) -> None:
    """Save a state that loads as usual only after :func:`allow_guarded_files`."""
    torch.save(_Guarded(state), path)


def is_placeholder(path: Path) -> bool:
    """Return whether an optimizer's file only serves to stop a stock job, which would resume without one."""
    return path.is_file() and path.stat().st_size < _PLACEHOLDER_BYTES and is_guarded(path)


def is_guarded(path: Path) -> bool:
    """Return whether :func:`save_guarded` wrote a small file."""
    return __name__.encode() in path.read_bytes()


def allow_guarded_files() -> None:
    """Let this process load such files, since it has AccumAdam or converts their state."""
    torch.serialization.add_safe_globals([run_hf_decentral_export_on_this_checkpoint_first])
