"""Delete local checkpoints as the script would have, had it run locally.

A checkpoint may also vanish from a remote machine because its user frees the disk. So its absence alone
deletes nothing: the script must have declared a limit, and the local folder must exceed that.
"""

from __future__ import annotations

import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

from hf_decentral.job.checkpoint.position import read_state_entry
from hf_decentral.launch.remote.agent.results import CHECKPOINT_NAME, Output
from hf_decentral.launch.remote.machine import RemoteMachine
from hf_decentral.launch.sync.download.installing import is_unchanged
from hf_decentral.launch.sync.download.placement import Placement
from hf_decentral.launch.sync.upload.inputs import list_checkpoints, read_time_of_save


def delete_rotated_checkpoints(
    machine: RemoteMachine, outputs: Sequence[Output], placement: Placement, stamps: Mapping[str, list[int]]
) -> None:
    """Apply each output folder's limit. Call it only when all later checkpoints are here whole.

    Args:
        stamps: the files that this run has downloaded, or resumed from. No others are deleted.
    """
    for output in outputs:
        if not output.keep:
            continue
        for folder in (Path(output.path), placement.locate_aside(Path(output.path))):
            named = (path for path in list_checkpoints(str(folder)) if CHECKPOINT_NAME.fullmatch(path.name))
            of_run = sorted((path for path in named if is_unchanged(path, stamps)), key=read_time_of_save)
            surplus = len(of_run) - max(1, output.keep)
            if surplus <= 0:
                continue
            best = Path(str(read_state_entry(of_run[-1], "best_model_checkpoint"))).name
            older = {
                str(output.path / path.relative_to(folder)): path for path in of_run[:-1] if path.name != best
            }
            absent = machine.list_absent(list(older))
            for path in [path for name, path in older.items() if name in absent][:surplus]:
                shutil.rmtree(path, ignore_errors=True)
