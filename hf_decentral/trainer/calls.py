"""Apply ``HF_DECENTRAL_RESUME`` to a script that calls ``train()`` several times.

The calls before the interrupted one run again, since the script needs their results. They must not replace
or rotate out the interrupted call's checkpoints, which may be in the same folder.
"""

from __future__ import annotations

import os
import uuid
from functools import cache
from pathlib import Path
from typing import NamedTuple

from hf_decentral.checkpoint.directory import TRAINER_PREFIX, CheckpointDir
from hf_decentral.checkpoint.disks import Gather
from hf_decentral.checkpoint.position import read_position
from hf_decentral.checkpoint.rescue import CALL_VARIABLE, RESUME_VARIABLE
from hf_decentral.errors import SettingsError
from hf_decentral.trainer.saving import RESUME_LATEST

REPEATED_PREFIX = "repeated-calls-"


class ResumeRequest(NamedTuple):
    """What the environment asks for.

    Attributes:
        checkpoint: the value of ``resume_from_checkpoint`` for the ``call``-th ``train()``.
        detour: the folder in which an earlier call saves instead of its ``output_dir``, if it must.
    """

    call: int
    checkpoint: str
    detour: str = ""


def read_resume_request(gather: Gather, output: Path, call: int, turn: int) -> ResumeRequest | None:
    """Return what any worker's environment asks of this ``train()`` or a later one. Collective.

    Args:
        turn: this call's number among those with its ``output_dir``, which checkpoints record. 0 ignores
            the records, for hosts that decide each for itself.
    """
    own = os.environ.get(RESUME_VARIABLE, ""), os.environ.get(CALL_VARIABLE, ""), str(output), _make_run_id()
    gathered: list[tuple[str, ...]] = gather(own)
    path, number, _, run_id = next((request for request in gathered if request[0]), ("", "", "", ""))
    if number and not (number.isdecimal() and int(number)):
        raise SettingsError(f"{CALL_VARIABLE} is {number!r}", "expected 1 or more", "leave it out")
    if not path:
        return None
    is_latest, wanted = path in RESUME_LATEST, int(number or 1)
    if not is_latest and any(Path(path).parent == Path(folder) for _, _, folder, _ in gathered):
        path = str(output / Path(path).name)
    local = CheckpointDir(output, TRAINER_PREFIX).list_complete_checkpoints() if turn else {}
    meant = [
        (read_position(p).call, step, p.name) for step, p in local.items() if is_latest or str(p) == path
    ]
    found = set().union(*gather(meant))
    last, _, name = max(found, default=(0, 0, ""))
    recorded = call + last - turn  # the call that saved it, as this run of the script counts
    was_stage_skipped = wanted > recorded == call  # the given number counts calls that this run skips
    # A first call's checkpoint that is named without a number goes to the script's first call.
    follows_record = was_stage_skipped if number else is_latest or last > 1
    if last and follows_record:
        wanted = recorded
    if last > 1 and wanted == recorded:  # the folder's highest step may be an earlier call's
        path = str(output / name)
    is_at_risk = wanted > call and any(gather(Path(path).resolve().parent == output.resolve()))
    detour = str(output / f"{REPEATED_PREFIX}{run_id}") if is_at_risk else ""
    return ResumeRequest(wanted, path, detour) if wanted >= call else None


@cache
def _make_run_id() -> str:
    return uuid.uuid4().hex[:8]
