"""Record where in a script a Trainer's checkpoint was saved, which its step alone does not tell.

The record is an attribute of TrainerControl in ``trainer_state.json``. So stock checkpoints have it too, and
a stock Trainer ignores it.
"""

from __future__ import annotations

import json
import socket
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

_KEY = "hf_decentral"


class ScriptPosition(NamedTuple):
    """A checkpoint's place in the script. The defaults stand for a checkpoint without a record.

    Attributes:
        call: which of the script's ``train()`` calls with its ``output_dir`` saved it, from 1; 0 if unknown.
            Others do not count, since a script may skip a finished stage when it runs again.
        is_before_epoch_end: whether ``on_epoch_end`` has not been called since its step.
        is_scheduled: whether an undisturbed run would have saved it too.
        is_finite: False if its weights are known not to be finite. A manifest, if there is one, says instead.
        run: counts the ``train()`` calls that have used its folder, over all launches; 0 if unknown. A new
            run may stop at a lower step than an earlier one, and file times do not survive a copy.
        unrecorded_step: the highest step without such a number when that call began. A higher one is of
            this run too, since a stock Trainer or a subclass has saved it later.
        stages: a checksum of the settings of each counted call, up to its own.
        hosts: :func:`hash_hostname` of each machine of that call.
        random_seed: the launch's seed for Python's ``random``; empty if ``script_seed`` has served.
    """

    call: int = 0
    is_before_epoch_end: bool = False
    is_scheduled: bool = True
    is_finite: bool = True
    run: int = 0
    unrecorded_step: int = 0
    stages: Sequence[str] = ()
    hosts: Sequence[str] = ()
    random_seed: str = ""

    def add_to(self, control_state: dict[str, Any]) -> dict[str, Any]:
        """Return the result of ``TrainerControl.state()`` with this record."""
        return control_state | {"attributes": {_KEY: self._asdict()}}


def hash_hostname() -> str:
    """Return a checksum of this machine's name, which a published checkpoint should not show."""
    return f"{zlib.crc32(socket.gethostname().encode()):08x}"


def read_position(folder: Path) -> ScriptPosition:
    """Return a checkpoint's place in the script."""
    record = read_state_entry(folder, "stateful_callbacks", "TrainerControl", "attributes", _KEY) or {}
    return ScriptPosition(**{name: record[name] for name in ScriptPosition._fields if name in record})


def read_state_entry(folder: Path, *keys: str) -> Any:
    """Return a nested entry of a checkpoint's Trainer state, or None if it cannot be read."""
    try:
        entry = json.loads((folder / "trainer_state.json").read_bytes())
        for key in keys:
            entry = entry[key]
    except (OSError, ValueError, KeyError, TypeError):
        return None
    return entry
