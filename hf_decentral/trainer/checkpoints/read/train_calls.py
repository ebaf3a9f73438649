"""Apply ``HF_DECENTRAL_RESUME`` to a script that calls ``train()`` several times.

The calls before the interrupted one run again, since the script needs their results. They must not replace
or rotate out the interrupted call's checkpoints, which may be in the same folder.
"""

from __future__ import annotations

import atexit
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

from hf_decentral.errors import SettingsError
from hf_decentral.job.checkpoint.directory import TRAINER_PREFIX, CheckpointDir
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.job.checkpoint.position import ScriptPosition, hash_hostname, read_position
from hf_decentral.job.checkpoint.rescue import CALL_VARIABLE, RESUME_VARIABLE
from hf_decentral.job.checkpoint.rollback import find_deleted_checkpoints
from hf_decentral.trainer.checkpoints.read.choice import RESUME_LATEST
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.utils.launched import RANDOM_SEED_VARIABLE
from hf_decentral.utils.log import warn_once

REPEATED_PREFIX = "repeated-calls-"
history = defaultdict[str, list[str]](list)  # by output_dir: the stage of each call that counts


class ResumeRequest(NamedTuple):
    """What the environment asks for.

    Attributes:
        checkpoint: the value of ``resume_from_checkpoint`` for the ``call``-th ``train()``.
        detour: the folder in which an earlier call saves instead of its ``output_dir``, if it must.
    """

    call: int
    checkpoint: str
    detour: str = ""


class TrainCall(NamedTuple):
    """One call of ``train()``.

    Attributes:
        number: its number among all of the script's calls, from 1.
        position: what its checkpoints record of it.
        asked: the environment's request, if that is for this call or a later one.
        checkpoint: the one that it resumes from.
    """

    number: int = 0
    position: ScriptPosition = ScriptPosition()
    output: str = ""
    asked: ResumeRequest | None = None
    checkpoint: str | None = None

    @property
    def awaited(self) -> ResumeRequest | None:
        """The request to resume a later call, while this one only runs again."""
        return self.asked if self.asked and self.asked.call > self.number else None

    def add_to_history(self) -> None:
        """Count this call, once it has taken a step or has returned.

        A script may try to resume, catch the error and start a new run. When it runs again, its first call
        is the one to resume, so a call that has only raised does not count.
        """
        history[self.output] = list(self.position.stages)


class _WorkerView(NamedTuple):
    """What one worker knows at the start of a call."""

    checkpoint: str
    call: str
    output: str
    launch_id: str
    stage: str
    last_run: int
    unrecorded_step: int
    host: str


@contextmanager
def begin_call(trainer: PluginTrainer, output: Path, follows_records: bool) -> Iterator[TrainCall]:
    """Yield the call of ``train()`` inside the context. Collective.

    Args:
        follows_records: False ignores which call a checkpoint records, for hosts that each decide alone.
    """
    gather = trainer.plugin.handler.gather
    stages = history[str(output)]
    folders = CheckpointDir(output, TRAINER_PREFIX).list_complete_checkpoints()
    saved = {folder: read_position(folder) for folder in folders.values()}
    variables = os.environ.get(RESUME_VARIABLE, ""), os.environ.get(CALL_VARIABLE, "")
    last_run = max((position.run for position in saved.values()), default=0)
    unrecorded = max((step for step, folder in folders.items() if not saved[folder].run), default=0)
    own = _WorkerView(
        *variables,
        str(output),
        _make_launch_id(),
        _hash_stage(trainer),
        last_run,
        unrecorded,
        hash_hostname(),
    )
    views = gather(own)
    position = ScriptPosition(
        call=len(stages) + 1,
        run=1 + max(view.last_run for view in views),
        unrecorded_step=max(view.unrecorded_step for view in views),
        stages=(*stages, views[0].stage),
        hosts=sorted({view.host for view in views}),
        random_seed=os.environ.get(RANDOM_SEED_VARIABLE, ""),
    )
    call = TrainCall(1 + sum(map(len, history.values())), position, str(output))
    call = call._replace(asked=_read_request(gather, views, output, call, saved if follows_records else {}))
    atexit.unregister(_warn_of_unused_request)
    yield call
    call.add_to_history()
    if call.awaited:
        atexit.register(_warn_of_unused_request, call.awaited)


def _hash_stage(trainer: PluginTrainer) -> str:
    """Return a checksum of the settings in which the stages of a script tend to differ."""
    args = trainer.args
    rows = trainer.train_dataset
    is_rebuilt = trainer.model_init is not None  # the model is an earlier call's, or gone
    trained = 0 if is_rebuilt else sum(p.requires_grad for p in trainer.model.parameters())
    settings = args.max_steps, args.num_train_epochs, args.learning_rate, args.seed, trained
    return f"{zlib.crc32(repr((settings, has_length(rows) and len(rows))).encode()):08x}"


def _warn_of_unused_request(request: ResumeRequest) -> None:
    warn_once(
        f"{request.checkpoint} was not resumed: it is of train() number {request.call}, and the script "
        f"has made fewer calls. To resume it in the first, set {CALL_VARIABLE}=1."
    )


def _read_request(
    gather: Gather,
    views: Sequence[_WorkerView],
    output: Path,
    call: TrainCall,
    saved: dict[Path, ScriptPosition],
) -> ResumeRequest | None:
    """Return what any worker's environment asks of this ``train()`` or a later one. Collective."""
    view = next((view for view in views if view.checkpoint), None)
    if view is None:
        return None
    path = view.checkpoint
    number = view.call
    if number and not (number.isdecimal() and int(number)):
        raise SettingsError(f"{CALL_VARIABLE} is {number!r}", "expected 1 or more", "leave it out")
    is_latest = path in RESUME_LATEST
    wanted = int(number or 1)
    if not is_latest and any(Path(path).parent == Path(other.output) for other in views):
        path = str(output / Path(path).name)
    directory = CheckpointDir(output, TRAINER_PREFIX, by_run=True)
    deleted = find_deleted_checkpoints(directory, gather)
    meant = [
        (directory.get_recency(p), p.name, record.call, tuple(record.stages))
        for p, record in saved.items()
        if (is_latest and p.name not in deleted) or str(p) == path
    ]
    _, name, last, stages = max(set().union(*gather(meant)), default=((), "", 0, tuple[str, ...]()))
    turn = call.position.call
    stage = call.position.stages[-1]
    if stages[turn:] and stage == stages[-1] and stage not in stages[turn - 1 : -1]:
        last = turn  # this run of the script has skipped the stages in between
    recorded = call.number + last - turn  # the call that saved it, as this run of the script counts
    was_stage_skipped = wanted > recorded == call.number  # the given number counts calls that this run skips
    # A first call's checkpoint that is named without a number goes to the script's first call.
    follows_record = was_stage_skipped if number else is_latest or last > 1
    if last and follows_record:
        wanted = recorded
    if last > 1 and wanted == recorded:
        path = str(output / name)
    is_at_risk = wanted > call.number and any(gather(Path(path).resolve().parent == output.resolve()))
    detour = str(output / f"{REPEATED_PREFIX}{view.launch_id}") if is_at_risk else ""
    return ResumeRequest(wanted, path, detour) if wanted >= call.number else None


@cache
def _make_launch_id() -> str:
    return uuid.uuid4().hex[:8]
