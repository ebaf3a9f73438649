"""Apply ``HF_DECENTRAL_RESUME`` to a script that calls ``train()`` several times.

The calls before the interrupted one run again, since the script needs their results. They must not replace
or rotate out the interrupted call's checkpoints, which may be in the same folder.
"""

from __future__ import annotations

import atexit
import glob
import os
import uuid
import zlib
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple

from transformers.trainer_utils import has_length

from hf_decentral.errors import CheckpointError, SettingsError
from hf_decentral.job.checkpoint.directory import TRAINER_PREFIX, CheckpointDir
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.job.checkpoint.folder import (
    MANIFEST,
    TRAINER_STATE,
    is_checkpoint_complete,
    was_written_by_hf_decentral,
)
from hf_decentral.job.checkpoint.launcher_files import CALL_VARIABLE, RESUME_VARIABLE
from hf_decentral.job.checkpoint.position import ScriptPosition, hash_hostname, read_position
from hf_decentral.job.checkpoint.request import RESUME_LATEST, mark_request_served
from hf_decentral.job.checkpoint.rollback import find_deleted_checkpoints
from hf_decentral.job.checkpoint.skipped import check_format_versions
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.utils.launched import RANDOM_SEED_VARIABLE
from hf_decentral.utils.log import warn_once

REPEATED_PREFIX = "repeated-calls-"
# For each output_dir, this lists a checksum of the settings of each finished or running train() call.
history = defaultdict[str, list[str]](list)


class ResumeRequest(NamedTuple):
    """The checkpoint that ``HF_DECENTRAL_RESUME`` asks to resume, and the ``train()`` call that must do so.

    Attributes:
        checkpoint: the value of ``resume_from_checkpoint`` for the ``call``-th ``train()``.
        temporary_output_dir: where an earlier call saves instead of its ``output_dir``, if it must.
    """

    call: int
    checkpoint: str
    temporary_output_dir: str = ""


class TrainCall(NamedTuple):
    """One call of ``train()``.

    Attributes:
        number: its number among all of the script's calls, from 1.
        position: what its checkpoints record of it.
        resume_request: the environment's request, if that is for this call or a later one.
        checkpoint: the one that it resumes from.
    """

    number: int = 0
    position: ScriptPosition = ScriptPosition()
    output: str = ""
    resume_request: ResumeRequest | None = None
    checkpoint: str | None = None

    @property
    def later_resume_request(self) -> ResumeRequest | None:
        """The request to resume a later call, while this one only runs again."""
        request = self.resume_request
        return request if request and request.call > self.number else None

    def add_to_history(self) -> None:
        """Count this call, once it has taken a step or has returned.

        A script may try to resume, catch the error and start a new run. When it runs again, its first call
        is the one to resume, so a call that has only raised does not count.
        """
        history[self.output] = list(self.position.stages)


class _WorkerReport(NamedTuple):
    """What one worker knows at the start of a ``train()`` call, which all workers gather."""

    checkpoint: str
    call: str
    output: str
    launch_id: str
    stage: str
    last_run: int
    unrecorded_step: int
    host: str


@contextmanager
def track_train_call(trainer: PluginTrainer, output: Path, follows_records: bool) -> Iterator[TrainCall]:
    """Yield the call of ``train()`` inside the context. Collective.

    Args:
        follows_records: False ignores which call a checkpoint records, for hosts that each decide alone.
    """
    gather = trainer.plugin.handler.gather
    stages = history[str(output)]
    folders = CheckpointDir(output, TRAINER_PREFIX).list_complete_checkpoints()
    check_format_versions(folders.values(), gather)
    saved_positions = {folder: read_position(folder) for folder in folders.values()}
    last_run = max((position.run for position in saved_positions.values()), default=0)
    unrecorded_step = max(
        (step for step, folder in folders.items() if not saved_positions[folder].run), default=0
    )

    local_report = _WorkerReport(
        os.environ.get(RESUME_VARIABLE, ""),
        os.environ.get(CALL_VARIABLE, ""),
        str(output),
        _make_launch_id(),
        _hash_training_settings(trainer),
        last_run,
        unrecorded_step,
        hash_hostname(),
    )
    reports = gather(local_report)

    position = ScriptPosition(
        call=len(stages) + 1,
        run=1 + max(report.last_run for report in reports),
        unrecorded_step=max(report.unrecorded_step for report in reports),
        stages=(*stages, reports[0].stage),
        hosts=sorted({report.host for report in reports}),
        random_seed=os.environ.get(RANDOM_SEED_VARIABLE, ""),
    )
    call = TrainCall(1 + sum(map(len, history.values())), position, str(output))
    records = saved_positions if follows_records else {}
    request = _read_resume_request(gather, reports, output, call, records)
    # In an elastic run, a host that lacks the checkpoint gets the state from another one.
    if request and follows_records:
        _check_named_checkpoint(request.checkpoint, gather)
    call = call._replace(resume_request=request)

    mark_request_served()
    atexit.unregister(_warn_of_unused_request)
    yield call
    call.add_to_history()
    if call.later_resume_request:
        atexit.register(_warn_of_unused_request, call.later_resume_request)


def _check_named_checkpoint(path: str, gather: Gather) -> None:
    """Raise unless some disk has the complete checkpoint that the variable names. Collective."""
    if path in RESUME_LATEST:
        return
    folder = Path(path).expanduser()
    # A run that was killed while it rewrote the checkpoint has left it under a hidden name.
    copies = [folder, *folder.parent.glob(glob.escape(f".{folder.name}.") + "*")]
    if any(gather(any(map(is_checkpoint_complete, copies)))):
        return
    if not any(gather(folder.is_dir())):
        problem = "there is no such folder"
    elif any(gather(was_written_by_hf_decentral(folder))):
        problem = f"its {MANIFEST} is missing"
    else:
        problem = f"its {TRAINER_STATE} is missing or incomplete"
    raise CheckpointError(
        f"{RESUME_VARIABLE} is {path!r}, but {problem}",
        "expected auto, or the folder of a complete checkpoint, such as OUTPUT_DIR/checkpoint-500",
        "correct the path, or unset the variable to start a new run",
    )


def _hash_training_settings(trainer: PluginTrainer) -> str:
    """Return a checksum of the settings in which the stages of a script tend to differ."""
    args = trainer.args
    dataset = trainer.train_dataset
    # With model_init, trainer.model is still an earlier call's model, or None.
    is_model_rebuilt = trainer.model_init is not None
    trained_tensors = 0 if is_model_rebuilt else sum(p.requires_grad for p in trainer.model.parameters())
    settings = args.max_steps, args.num_train_epochs, args.learning_rate, args.seed, trained_tensors
    # The checksum is stored in checkpoints, so a dataset without a length must remain False here.
    length = len(dataset) if has_length(dataset) else False
    checksum = zlib.crc32(repr((settings, length)).encode())
    return f"{checksum:08x}"


def _warn_of_unused_request(request: ResumeRequest) -> None:
    warn_once(
        f"{request.checkpoint} was not resumed: it is of train() number {request.call}, and the script "
        f"has made fewer calls. To resume it in the first, set {CALL_VARIABLE}=1."
    )


def _read_resume_request(
    gather: Gather,
    reports: Sequence[_WorkerReport],
    output: Path,
    call: TrainCall,
    saved: dict[Path, ScriptPosition],
) -> ResumeRequest | None:
    """Return what any worker's environment asks of this ``train()`` or a later one. Collective."""
    report = next((report for report in reports if report.checkpoint), None)
    if report is None:
        return None

    path = report.checkpoint
    given_call = report.call
    if given_call and not (given_call.isdecimal() and int(given_call)):
        raise SettingsError(f"{CALL_VARIABLE} is {given_call!r}", "expected 1 or more", "leave it out")
    is_latest = path in RESUME_LATEST
    wanted_call = int(given_call or 1)
    if not is_latest and any(Path(path).parent == Path(other.output) for other in reports):
        path = str(output / Path(path).name)

    directory = CheckpointDir(output, TRAINER_PREFIX, by_run=True)
    deleted = find_deleted_checkpoints(directory, gather)
    candidates = [
        (directory.get_recency_key(folder), folder.name, record.call, tuple(record.stages))
        for folder, record in saved.items()
        if (is_latest and folder.name not in deleted) or str(folder) == path
    ]
    _, name, saving_call, stages = max(
        set().union(*gather(candidates)), default=((), "", 0, tuple[str, ...]())
    )

    current_call = call.position.call
    stage = call.position.stages[-1]
    if stages[current_call:] and stage == stages[-1] and stage not in stages[current_call - 1 : -1]:
        # This run of the script has skipped the stages in between.
        saving_call = current_call
    # This is the number of the call that saved the checkpoint, as this run of the script counts its calls.
    recorded_call = call.number + saving_call - current_call
    # The given number is too high if it counts calls that this run skips.
    was_stage_skipped = wanted_call > recorded_call == call.number
    # A first call's checkpoint that is named without a number goes to the script's first call.
    follows_record = was_stage_skipped if given_call else is_latest or saving_call > 1
    if saving_call and follows_record:
        wanted_call = recorded_call
    if saving_call > 1 and wanted_call == recorded_call:
        path = str(output / name)

    if wanted_call < call.number:
        return None
    # An earlier call that runs again must not save beside the checkpoint that a later call needs.
    if wanted_call > call.number and any(gather(Path(path).resolve().parent == output.resolve())):
        return ResumeRequest(wanted_call, path, str(output / f"{REPEATED_PREFIX}{report.launch_id}"))
    return ResumeRequest(wanted_call, path)


@cache
def _make_launch_id() -> str:
    return uuid.uuid4().hex[:8]
