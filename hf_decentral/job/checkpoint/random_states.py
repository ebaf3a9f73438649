"""Put the guard against stock jobs into a Trainer's files of random states, and take it out for an export.

Under every library, the stock Trainer loads these files before its first step, and scripts seldom read them.
A single process looks only for ``rng_state.pth``. Of several, the first looks for ``rng_state_0.pth``, and
the others take no step without that process. So a guarded checkpoint has both files on every disk.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from hf_decentral.job.checkpoint.folder import read_manifest

UNNUMBERED = "rng_state.pth"
NUMBERED = "rng_state_{}.pth"
# In a stock checkpoint on several disks, none of which shows how many processes saved it.
WORLD_SIZE_FILE = "decentral_processes.txt"
_HOST_GENERATORS = "python", "numpy", "cpu", "xla"


def was_saved_by_one_process(folder: Path) -> bool:
    """Return whether a single process saved a checkpoint."""
    if processes := read_manifest(folder).get("processes"):
        return bool(processes == 1)
    has_others = (folder / NUMBERED.format(1)).exists() or (folder / WORLD_SIZE_FILE).exists()
    return (folder / UNNUMBERED).exists() and not has_others


def _read_state(path: Path) -> dict[str, Any]:
    # The import is local, since the launcher uses this module without loading torch.
    from accelerate.utils import load

    return dict(load(path, map_location="cpu"))


def guard_random_state(path: Path, copy_name: str | None = None) -> None:
    """Rewrite a file so that it stops a stock job. Write its state also as ``copy_name``, if one is given."""
    from hf_decentral.optimizers.export_guard import save_guarded

    # The file is missing if a script has turned that part of the save off.
    if not path.is_file():
        return
    state = _read_state(path)
    save_guarded(state, path)
    if copy_name:
        # A single process saves the state of its device, and each of several a list for all devices.
        for key in state.keys() - set(_HOST_GENERATORS):
            states = state[key] if isinstance(state[key], list) else [state[key]]
            state[key] = states[0] if copy_name == UNNUMBERED else states
        save_guarded(state, path.with_name(copy_name))


def remove_guards(folder: Path, staged: Path) -> None:
    """Give ``staged``, a copy of a checkpoint, the random states that the stock Trainer would have saved."""
    import torch

    from hf_decentral.optimizers.export_guard import is_guarded

    extra = NUMBERED.format(0) if was_saved_by_one_process(folder) else UNNUMBERED
    for path in filter(is_guarded, sorted(staged.glob("rng_state*.pth"))):
        if path.name == extra:
            path.unlink()
        else:
            torch.save(_read_state(path), path)
