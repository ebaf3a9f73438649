"""Say when a folder's checkpoints come from another run than the user may think."""

from __future__ import annotations

import json
import shlex
from contextlib import suppress
from pathlib import Path

from torch import nn

from hf_decentral.job.checkpoint.directory import TRAINER_PREFIX, CheckpointDir
from hf_decentral.job.checkpoint.folder import TRAINER_STATE
from hf_decentral.job.checkpoint.launcher_files import RESUME_VARIABLE
from hf_decentral.job.checkpoint.position import read_position
from hf_decentral.sync.replicas.configs import describe_adapter, list_differences
from hf_decentral.utils.log import print_status, warn_once

_COPY_SECONDS = 60  # the files of one copy have times this close, in any order


def warn_of_other_runs(output: Path, checkpoint: str | None, turn: int) -> None:
    """Name the checkpoints that a new run starts beside, or a later run that a resume passes over.

    Args:
        turn: this call's number among the script's calls of ``train()`` with this folder.
    """
    directory = CheckpointDir(output, TRAINER_PREFIX, by_run=True)
    saved = list(directory.list_complete_checkpoints().values())
    if saved and not checkpoint and turn == 1:
        # The advice names the checkpoint's path, since `auto` would take this run as soon as it has saved.
        print_status(
            f"This is a new run, which may replace or delete the checkpoints in {output}. To resume instead, "
            f"put {_format_request(max(saved, key=directory.get_recency_key))} before the command."
        )
    is_highest = saved and checkpoint and saved[-1].absolute() == Path(checkpoint).absolute()
    if not is_highest:
        return
    later = [folder for folder in saved[:-1] if _is_of_later_run(folder, saved[-1])]
    if later:
        warn_once(
            f"{checkpoint} has the highest step, but {later[-1]} was saved after it, by another run. To "
            f"resume that run, put {_format_request(later[-1])} before the command."
        )


def _format_request(checkpoint: Path) -> str:
    return f"{RESUME_VARIABLE}={shlex.quote(str(checkpoint))}"


def _is_of_later_run(folder: Path, other: Path) -> bool:
    if run := read_position(folder).run:
        return run > read_position(other).run
    with suppress(OSError):  # the stock Trainer and earlier releases record no run
        written, other_written = ((path / TRAINER_STATE).stat().st_mtime for path in (folder, other))
        return written > other_written + _COPY_SECONDS
    return False


def warn_if_adapter_changed(model: nn.Module, checkpoint: str) -> None:
    """Name the settings in which an adapter differs from the checkpoint's, since PEFT loads only weights."""
    for name, config in (getattr(model, "peft_config", None) or {}).items():
        path = Path(checkpoint, "" if name == "default" else name, "adapter_config.json")
        try:
            saved = describe_adapter(json.loads(path.read_bytes()))
        except (OSError, ValueError):  # loading reports what it needs
            continue
        if differences := list_differences(saved, describe_adapter(config.to_dict())):
            changes = "; ".join(f"{label} was {then}, and is {now}" for label, then, now in differences)
            warn_once(
                f"{checkpoint} was trained with other settings: {changes}. Its weights are used with the new "
                "ones. For a new run, give another output_dir."
            )
