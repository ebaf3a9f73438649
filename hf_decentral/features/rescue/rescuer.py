"""Follow a Trainer, so that its last complete step can be saved when another worker is lost.

The worker's own error starts the save. If it hangs instead, a second thread saves at the launcher's request.
The processes of an FSDP2 replica or a DDP node save together, and the first of them reports the checkpoint.
Under streamed gossip a worker saves its local replica, from which all workers then resume.
"""

from __future__ import annotations

import os
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from transformers.trainer_callback import DefaultFlowCallback, TrainerControl

from hf_decentral.errors import PeerLost
from hf_decentral.features.rescue import fsdp_shards
from hf_decentral.features.rescue.last_step import (
    StepProgress,
    WeightSample,
    write_model_and_optimizer,
)
from hf_decentral.job.checkpoint.commit import CheckpointWriter, move_staged_checkpoint_into_place
from hf_decentral.job.checkpoint.folder import (
    LACKS,
    RESCUED,
    SHARDS,
    SKIPPED,
    SURVIVOR,
    is_checkpoint_complete,
    read_manifest,
)
from hf_decentral.job.checkpoint.launcher_files import RescueFolder, WorkerSaveStatus
from hf_decentral.job.checkpoint.missing import list_missing_files, list_shared_files
from hf_decentral.job.checkpoint.position import ScriptPosition
from hf_decentral.job.checkpoint.workers import describe_run, has_finite_weights
from hf_decentral.job.config.strategy import is_auto_topology
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.sync.codecs.gradients.formats import PLAIN
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.replicas.machines import get_machine
from hf_decentral.sync.replicas.parameters import all_finite, get_params, to_local
from hf_decentral.sync.transport.background import use_idle_stream
from hf_decentral.sync.transport.lost import is_connection_error
from hf_decentral.trainer.checkpoints.read.train_calls import TrainCall
from hf_decentral.trainer.checkpoints.write import worker_files
from hf_decentral.trainer.checkpoints.write.writer import TrainerCheckpoints
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.upstream import STOCK, is_method_defined_in, is_overridden
from hf_decentral.utils.combinations import FALLS_BACK, SAVE_ON_LOSS
from hf_decentral.utils.patching import Method, temporarily_set_attributes

PARTIAL_PREFIX = "partial-"
_POLL_SECONDS = 0.25
_UPDATE_SECONDS = 30.0  # a longer update is taken to be waiting for the lost worker


class LastStepRescuer:
    """Follows one ``train()``, and saves when a connection breaks or the launcher asks. Creating one is
    collective.

    Args:
        get_position: returns the script's present place.
    """

    def __init__(
        self,
        trainer: PluginTrainer,
        checkpoints: TrainerCheckpoints,
        folder: RescueFolder,
        call: TrainCall,
        get_position: Callable[[], ScriptPosition],
    ) -> None:
        self._checkpoints = checkpoints
        self._call = call
        self._get_position = get_position
        self._trainer = trainer
        self._folder = folder
        self._device = trainer.args.device
        gathered = trainer.plugin.handler.gather((uuid.uuid4().hex, torch.initial_seed(), os.getpid()))
        self._all_pids = [pid for _, _, pid in gathered]
        self._run_id = gathered[0][0]
        # The Trainer seeds all workers alike, so this one's random state can stand in for theirs.
        self._ranks_seeded_alike = [
            k for k, (_, seed, _) in enumerate(gathered) if seed == torch.initial_seed()
        ]
        self._is_sharded = bool(trainer.plugin.backend.sharding)
        obstacle = _find_obstacle(trainer)
        # Until this call has a checkpoint, the run resumes from an earlier call's.
        last = folder.read_statuses().get(os.getpid(), WorkerSaveStatus())
        later_request = call.later_resume_request
        if later_request:
            obstacle = "an earlier train() was running again"
            last = WorkerSaveStatus(later_request.checkpoint, call=later_request.call)
        elif call.checkpoint:
            last = WorkerSaveStatus(call.checkpoint, call=call.number)
        problem = obstacle or "no worker that held it was left"
        self._status = replace(last, is_ready=not obstacle, is_rescued=False, problem=problem, staged="")
        self._lock = threading.Condition()  # held throughout a rescue, so that no update can start
        self._is_updating = self._has_unsaved_step = False
        self._sampled_catch_ups = 0
        self._ended = threading.Event()
        self._unsaved_since = self._stepped_at = 0.0
        modules = [type(callback).__module__ for callback in trainer.callback_handler.callbacks]
        self._has_own_callbacks = not all(module.startswith(STOCK) for module in modules)
        self._updated: torch.cuda.Event | None = None
        self._skipped = _list_skipped_methods(trainer)
        self._expected_files: set[str] | None = None  # those of a scheduled save, once one is known
        if self._skipped and call.checkpoint and not self._is_sharded:
            checkpoint = Path(call.checkpoint)
            manifest = read_manifest(checkpoint)
            if not {SKIPPED, SHARDS} & manifest.keys():
                lacking = {*list_missing_files(checkpoint), *manifest.get(LACKS, ())}
                self.expect_files(list_shared_files(checkpoint) | lacking)

    def expect_files(self, files: set[str]) -> None:
        """Note the files of a scheduled checkpoint on all disks. A rescue is complete only with these."""
        # Rescued shards replace the stock Trainer's files.
        self._expected_files = files - self._checkpoints.stock_files if self._is_sharded else files

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Return the context for the training."""
        trainer = self._trainer
        with ExitStack() as stack:
            self._report(has_ended=False)
            if self._status.is_ready:
                for owner, name, wrapper in (
                    (trainer.callback_handler, "call_event", self._follow_event),
                    (trainer, "_evaluate", self._evaluate),
                    (trainer, "_load_best_model", self._load_best_model),
                ):
                    stack.enter_context(_wrap(owner, name, wrapper))
                state = trainer.plugin.handler.state
                stack.enter_context(temporarily_set_attributes(state, saves_after_failure=True))
                handler = trainer.plugin.handler
                stack.enter_context(
                    temporarily_set_attributes(handler.look_ahead, weight_edit_context=self._follow_move)
                )
                threading.Thread(target=self._save_on_request, name="rescue", daemon=True).start()
                stack.callback(self._stop_watching)
            try:
                yield
            except Exception as error:
                if _is_caused_by_lost_worker(error):
                    self._rescue(0.0)
                self._stop_watching("the training has failed on every worker that held it")
                raise
        self._report(has_ended=True)
        best = trainer.state.best_model_checkpoint
        if best and self._status.call == self._call.number and trainer.args.save_total_limit == 1:
            self._report(path=best)  # the Trainer has deleted all others

    def _report(self, **changes: Any) -> None:
        self._status = replace(self._status, **changes)
        self._folder.write_status(self._status)

    def _stop_watching(self, reason: str = "train() had ended") -> None:
        self._ended.set()
        with self._lock:
            if self._status.is_ready:
                self._report(is_ready=False, problem=reason)

    def _follow_event(self, call_event: Method, event: str, *args: Any, **kwargs: Any) -> Any:
        if event == "on_step_begin":
            self._begin_step()
        elif event == "on_step_end":
            self._end_update()
        control = call_event(event, *args, **kwargs)
        if event == "on_pre_optimizer_step" and self._status.is_ready:
            self._begin_update()
        return control

    def _begin_update(self) -> None:
        if self._device.type == "cuda":  # NCCL returns before the gradients have arrived
            torch.cuda.current_stream(self._device).synchronize()
        with self._lock:
            self._is_updating = True

    def _end_update(self) -> None:
        trainer = self._trainer
        choice = trainer.plugin.handler.state.choice
        obstacle = _find_gossip_obstacle(trainer.plugin)
        if obstacle and (choice is None or choice.is_final):  # the topology auto may yet take the stream
            self._stop_watching(obstacle)
            self._is_updating = False
            return
        with self._lock:
            # A callback may wait for the lost worker before the schedule has reached the control.
            self.mark(DefaultFlowCallback().on_step_end(trainer.args, trainer.state, TrainerControl()))
            self._sample_weights()
            if self._is_sharded:  # during a pass, the model holds gathered weights in their place
                self._shards = fsdp_shards.list_weights(self._trainer)
            if self._device.type == "cuda" and not self._stepped_at:
                # A rescue cannot load its kernels while NCCL waits for the lost worker.
                self._has_finite_shards()
                self._sample.matches(self._trainer)
            self._is_updating = False
            self._has_unsaved_step = True
            self._stepped_at = time.monotonic()
            self._lock.notify()

    def _begin_step(self) -> None:
        self._unsaved_since = self._unsaved_since or time.monotonic()
        if self._has_own_callbacks:  # training continues with what they have changed, as by pruning
            for handle in self._trainer.plugin.handles:
                handle.restore_local_weights()
            self._sample_weights()

    def _sample_weights(self) -> None:
        with self._lock:
            self._sample = WeightSample(self._trainer)
            self._sampled_catch_ups = self._trainer.plugin.handler.streams.rewrites
            if self._device.type == "cuda":
                self._updated = torch.cuda.current_stream(self._device).record_event()

    @contextmanager
    def _follow_move(self) -> Iterator[None]:
        """Return the context in which the look-ahead moves the weights, which no rescue may see halfway."""
        with self._lock:
            yield
            self._sample_weights()

    def _follow_catch_up(self) -> None:
        """Sample the weights again if streamed gossip has changed them, since each round leaves a replica."""
        if self._trainer.plugin.handler.streams.rewrites != self._sampled_catch_ups:
            self._sample_weights()

    def mark(self, control: TrainerControl | None = None) -> None:
        """Make this the point from which a resume continues. What is begun after it is done again."""
        trainer = self._trainer
        with self._lock:
            if self._status.is_ready:
                self._follow_catch_up()
                self._progress = StepProgress(trainer, control or trainer.control, self._get_position())

    def _evaluate(self, evaluate: Method, *args: Any, **kwargs: Any) -> Any:
        self.mark()
        return evaluate(*args, **kwargs)

    def _load_best_model(self, load: Method) -> None:
        self._stop_watching()
        load()

    def note_checkpoint(self) -> None:
        """Tell the launcher that all ranks have saved the current step."""
        with self._lock:
            if not (self._status.is_rescued or self._call.later_resume_request):
                # A scheduled sharded checkpoint may need the lost machine's files. Under gossip it stays, as
                # its model is the one that was evaluated.
                needs_shards = self._is_sharded and not self._trainer.plugin.handles
                is_resumable = worker_files.has_optimizer_state(self._trainer.plugin, self._trainer.args)
                self._has_unsaved_step &= needs_shards or not is_resumable
                self._unsaved_since = 0.0
                self._report_checkpoint()

    def _report_checkpoint(self, **changes: Any) -> None:
        folder = self._checkpoints.get_current_step_folder(None)
        step = self._trainer.state.global_step
        self._report(path=str(folder), step=step, call=self._call.number, **changes)

    def _save_on_request(self) -> None:
        while not self._ended.wait(_POLL_SECONDS):
            if self._folder.request.exists():
                self._rescue(_UPDATE_SECONDS)
                return

    def _rescue(self, update_seconds: float) -> None:
        """Save the last complete step unless this machine has it, and report the outcome."""
        with self._lock:
            is_whole = self._lock.wait_for(lambda: not self._is_updating, update_seconds)
            if not self._status.is_ready:
                return
            try:
                if not is_whole:
                    self._report(problem="the optimizer's step was interrupted")
                elif not self._has_unsaved_step:
                    is_saved = self._status.step > 0 and self._status.call == self._call.number
                    self._report(problem="no step was complete", is_rescued=is_saved)
                else:
                    self._pids = [self._all_pids[k] for k in self._trainer.plugin.backend.list_rescue_ranks()]
                    rank = self._pids.index(os.getpid())
                    with (
                        nullcontext() if rank else self._folder.exclude_other_workers(),
                        self._use_idle_stream(),
                        self._use_local_replica(),
                    ):
                        self._save_step(rank)
            except ProcessLookupError as error:
                self._report(problem=str(error))
            except Exception as error:
                self._report(problem=f"saving failed ({type(error).__name__}: {error})")
            self._report(is_ready=False)

    def _use_idle_stream(self) -> Any:
        """Return a context in which copies from the GPU do not queue behind an unfinished collective."""
        if self._updated is None:
            return nullcontext()
        self._updated.synchronize()
        return use_idle_stream(self._device)

    @contextmanager
    def _use_local_replica(self) -> Iterator[None]:
        """Return a context in which a gossiping worker's model and optimizer hold only its local state."""
        with ExitStack() as stack:
            for handle in self._trainer.plugin.handles:
                stack.enter_context(handle.use_local_weights_for_rescue_save())
            self._follow_catch_up()
            yield

    def _has_finite_shards(self) -> bool:
        return all_finite([to_local(p) for p in get_params(self._trainer.optimizer) if p.requires_grad])

    def _save_step(self, rank: int) -> None:
        trainer = self._trainer
        step = self._trainer.state.global_step
        if any(other.is_rescued and other.step >= step for other in self._folder.read_statuses().values()):
            return
        target = self._checkpoints.get_current_step_folder(None)
        if self._report_partial(target.with_name(PARTIAL_PREFIX + target.name)):  # by another worker here
            return
        if len(self._pids) > 1:
            self._folder.request.touch()  # the others may be waiting for this process in a collective
            is_finite = self._has_finite_shards()
        else:
            is_finite = has_finite_weights(trainer.plugin)
        if not is_finite:
            self._report(problem="its weights are not finite")
            return
        gather = self._folder.make_gather(self._pids)
        if len(set(gather(f"{self._run_id}-{step}"))) > 1:
            self._report(problem="the shards of the model were at different steps")
            return
        if all(gather(self._sample.matches(trainer))):
            staged = target.absolute().with_name(f".{target.name}.rescue-{gather(uuid.uuid4().hex[:8])[0]}")
            self._report(staged="" if rank else str(staged))
            writer = CheckpointWriter(staged, rank, gather, in_place=True)
            writer.elect_writers_and_create_folder()
            writer.commit(self._write(rank, writer))
            if all(gather(self._sample.matches(trainer))):  # the main thread may have run on meanwhile
                if rank == 0:
                    self._offer(staged, target)
                return
        self._report(problem="the script had put other weights into the model, such as a moving average")

    def _offer(self, staged: Path, target: Path) -> None:
        """Report a complete rescue as the checkpoint. Keep another under a name that no resume chooses."""
        if LACKS not in read_manifest(staged):
            self._report_checkpoint(is_rescued=True, **self._estimate_resume_costs(staged))
            return
        move_staged_checkpoint_into_place(
            staged, partial_save := target.with_name(PARTIAL_PREFIX + target.name)
        )
        self._report_partial(partial_save)

    def _estimate_resume_costs(self, staged: Path) -> dict[str, Any]:
        """Return the status fields by which the launcher chooses between a rescue and the last checkpoint."""
        plugin = self._trainer.plugin
        last = self._status
        bandwidth = plugin.handler.state.upload if self._checkpoints.has_several_disks else 0.0
        is_earlier = last.call == self._call.number and last.step < self._trainer.state.global_step
        if not (bandwidth and is_earlier and worker_files.has_optimizer_state(plugin, self._trainer.args)):
            return {}
        return {
            "earlier": last.path if is_checkpoint_complete(Path(last.path)) else "",
            "repeat_seconds": self._stepped_at - self._unsaved_since,
            "send_seconds": 8 * sum(read_manifest(staged)["files"].values()) / bandwidth,
        }

    def _report_partial(self, folder: Path) -> bool:
        """Return whether ``folder`` holds this training's step without some files; if so, report that."""
        manifest = read_manifest(folder)
        if is_own := str(manifest.get("token")).startswith(self._run_id):
            lacking = ", ".join(manifest[LACKS])
            problem = f"only the script can write its {lacking}. All else of that step is in {folder}"
            self._report(problem=problem, staged="")
        return is_own

    def _write(self, rank: int, writer: CheckpointWriter) -> dict[str, Any]:
        trainer = self._trainer
        progress = self._progress
        entries = dict[str, Any]()
        if rank == 0:
            progress.write(writer.path, self._ranks_seeded_alike)
        if self._is_sharded:
            entries[SHARDS] = fsdp_shards.write_shards(trainer, self._shards, writer, rank, len(self._pids))
        elif len(self._pids) > 1:
            from hf_decentral.features.rescue.ddp_node import collect_rows  # it loads gossip

            with collect_rows(trainer, writer, rank, len(self._pids)):
                writer.run_on_all_ranks(
                    lambda: None if rank else write_model_and_optimizer(trainer, writer.path)
                )
        else:
            write_model_and_optimizer(trainer, writer.path)
        saved = self._status.call, self._status.step
        if rank == 0 and saved == (self._call.number, trainer.state.global_step):
            fsdp_shards.keep_model_files(self._checkpoints.get_current_step_folder(None), writer.path)
        if self._expected_files is None and self._skipped:
            entries[SKIPPED] = self._skipped
        elif lacking := (self._expected_files or set()) - list_shared_files(writer.path):
            entries[LACKS] = sorted(lacking)
        # Survivors that stopped at the same point get the same token, so a resume sends nothing between them.
        place = trainer.state.global_step, progress.position.is_before_epoch_end
        token = "-".join(map(str, [self._run_id, *place, *progress.due]))
        for handle in trainer.plugin.handles[:1]:  # under gossip their weights differ
            entries[SURVIVOR] = handle.worker
            token += f"-{handle.worker}"
        entries |= {"finite": True, RESCUED: True, "postponed": progress.due, "token": token}
        return describe_run(trainer.plugin) | entries


def _list_skipped_methods(trainer: PluginTrainer) -> list[str]:
    """Return the script's own methods that may add to a checkpoint. They may communicate, so none runs."""
    saves = ("_save_checkpoint", "save_model")
    skipped = [name for name in saves if is_overridden(trainer, name, known=("trl.",))]
    if not all(
        is_method_defined_in(callback, "on_save", ("trl.",))
        for callback in trainer.callback_handler.callbacks
    ):
        skipped.append("on_save")
    return skipped


def _find_obstacle(trainer: PluginTrainer) -> str:
    """Return why no worker of this run can save alone, or an empty string. Collective."""
    machines = trainer.plugin.handler.gather(get_machine())
    replica_machines = {machines[rank] for rank in trainer.plugin.backend.list_rescue_ranks()}
    if trainer.plugin.processes == 1:
        return "the run had only one worker"
    if obstacle := _find_gossip_obstacle(trainer.plugin):
        return obstacle
    if len(replica_machines) != 1 or getattr(trainer, "is_distributed_loading_by_transformers", False):
        return FALLS_BACK[SAVE_ON_LOSS]["other sharding than FSDP2 in a machine"]
    return ""


def _find_gossip_obstacle(plugin: DecentralizedPlugin) -> str:
    """Return the reason if gossip waits for other machines inside the optimizer's step, or else ""."""
    trains_alone = is_auto_topology(plugin.topology) and plugin.averaging == PLAIN  # until auto has chosen
    if not plugin.handler.replicas_differ or trains_alone or is_stream(plugin.averaging):
        return ""
    return FALLS_BACK[SAVE_ON_LOSS]["gossip that is neither streamed nor --elastic"]


def _is_caused_by_lost_worker(error: BaseException | None) -> bool:
    return isinstance(error, Exception) and (
        isinstance(error, PeerLost)
        or is_connection_error(error)
        or _is_caused_by_lost_worker(error.__cause__)
    )


def _wrap(owner: object, name: str, wrapper: Method) -> AbstractContextManager[None]:
    """Replace an object's method inside this context by ``wrapper``, whose first argument is the method."""
    return temporarily_set_attributes(owner, **{name: partial(wrapper, getattr(owner, name))})
