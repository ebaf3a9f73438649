"""Start every save of a Trainer, and stop the training after a signal's save.

A callback cannot do this: its stop would end ``train()`` as if the run had finished.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from transformers.trainer_jit_checkpoint import JITCheckpointCallback

from hf_decentral import features
from hf_decentral.job.checkpoint.directory import TRAINER_PREFIX, CheckpointDir
from hf_decentral.job.checkpoint.launcher_files import RescueFolder
from hf_decentral.job.checkpoint.position import ScriptPosition
from hf_decentral.job.checkpoint.preemption import StopSignalCoordinator
from hf_decentral.job.checkpoint.replicas import has_multiple_gossip_workers
from hf_decentral.trainer.checkpoints.read.train_calls import TrainCall
from hf_decentral.trainer.checkpoints.write.disk_space import warn_of_unneeded_worker_files
from hf_decentral.trainer.checkpoints.write.worker_files import has_optimizer_state
from hf_decentral.trainer.checkpoints.write.writer import SaveReason, TrainerCheckpoints
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.lockstep import SyncedCallbackHandler
from hf_decentral.utils.log import print_status
from hf_decentral.utils.patching import Method, TrainerLayer, temporarily_set_attributes, wraps_method

_FLAGS_THAT_NEED_AVERAGING = ("should_evaluate", "should_save")


class SaveTriggers:
    """Starts a Trainer's saves: on schedule, after a stop signal, or when machines fail.

    It tracks the Trainer's position in the script, which each checkpoint records.

    Attributes:
        trial: the trial of the running ``train()``, in a hyperparameter search.
        saves: how often all ranks have entered a save.
        rescuer: saves the last step if a machine fails; it exists only under ``hf-decentral launch``.
    """

    def __init__(self, trainer: PluginTrainer, checkpoints: TrainerCheckpoints) -> None:
        self._trainer = trainer
        self._checkpoints = checkpoints
        self._train_call = TrainCall()
        self._signals: StopSignalCoordinator | None = None
        self._is_stopping = False
        self._last_ended_step = -1
        self._last_epoch_end_step = 0
        self._last_saved_step = -1
        # After a stop signal, a due evaluation or save is left to the resumed run. This set holds their
        # TrainerControl flags, such as should_evaluate.
        self._postponed_flags: frozenset[str] = frozenset()
        self._choose_reason: Callable[[], SaveReason | None] = lambda: SaveReason.SCHEDULE
        self._folder_to_compare: Path | None = None
        self._has_warned_of_dispensable_files = False
        self.trial: Any = None
        self.saves = 0
        self.rescuer: features.LastStepRescuer | None = None

        # The callback of enable_jit_checkpoint is removed, since it saves without asking the other workers.
        jit_callback: Any = trainer.pop_callback(JITCheckpointCallback)
        if jit_callback is not None and jit_callback.jit_manager is not None:
            signal.signal(
                signal.SIGTERM, jit_callback.jit_manager._original_sigterm_handler or signal.SIG_DFL
            )

    @contextmanager
    def watch_signals_and_lost_machines(self, call: TrainCall, trial: Any) -> Iterator[None]:
        """Watch for signals and lost machines during one ``train()``."""
        trainer = self._trainer
        self._train_call = call
        self.trial = trial
        self._last_ended_step = -1
        self._last_epoch_end_step = 0
        self._last_saved_step = -1
        self._is_stopping = False
        self._postponed_flags = frozenset()

        signals = StopSignalCoordinator([signal.SIGTERM] if trainer.args.enable_jit_checkpoint else [])
        with ExitStack() as stack:
            stack.callback(signals.close)
            stack.enter_context(temporarily_set_attributes(self, _signals=signals))
            folder = RescueFolder.find() if trial is None else None
            if folder:
                rescuer = features.LastStepRescuer(
                    trainer, self._checkpoints, folder, call, lambda: self.script_position
                )
                stack.enter_context(temporarily_set_attributes(self, rescuer=rescuer))
                stack.enter_context(rescuer.watch())
            yield

        if signals.signals.received:
            signals.defer_signal_to_next_training()
            print_status(
                "The signal came during the last step: training is complete, the script continues. "
                "A further training will save and stop after its first step."
            )

    # ---- the position ----

    @property
    def script_position(self) -> ScriptPosition:
        """The script's current position, as an unscheduled checkpoint would record it."""
        is_before_epoch_end = self._trainer.state.global_step != self._last_epoch_end_step
        return self._train_call.position._replace(is_before_epoch_end=is_before_epoch_end, is_scheduled=False)

    def set_is_before_epoch_end(self, is_before_epoch_end: bool) -> None:
        """Record whether ``on_epoch_end`` has yet to be called since the current step."""
        self._last_epoch_end_step = -1 if is_before_epoch_end else self._trainer.state.global_step

    def update_position_and_check_signal(self) -> None:
        """Note the end of a step or an epoch. After a signal, postpone what would delay the save."""
        step = self._trainer.state.global_step
        # The Trainer comes here twice after an epoch's last step. The second time, the epoch has ended.
        self.set_is_before_epoch_end(step != self._last_ended_step)
        if self._last_ended_step < 0:
            self._train_call.add_to_history()
        self._last_ended_step = step
        self._postpone_eval_and_save_if_signalled()

    def _postpone_eval_and_save_if_signalled(self) -> None:
        """Leave gossip's due evaluation or checkpoint to the resume, since averaging takes too long."""
        control = self._trainer.control
        due_flags = self._postponed_flags | {
            flag for flag in _FLAGS_THAT_NEED_AVERAGING if getattr(control, flag)
        }
        if self._signals is None or not (due_flags or self._is_stopping):
            return
        if not has_multiple_gossip_workers(self._trainer.plugin.handler):
            return
        # A run that ends at this step is not resumed, so it evaluates and saves now despite a signal.
        if control.should_training_stop:
            self._is_stopping = False
        elif due_flags and not self._is_stopping:
            self._is_stopping = self._signals.should_stop()
        self._postponed_flags = due_flags if self._is_stopping else frozenset()
        for flag in due_flags:
            setattr(control, flag, not self._is_stopping)

    def exit_if_signalled(self) -> None:
        """Save and exit if a signal has arrived, unless the end of the epoch or of the training follows."""
        trainer = self._trainer
        epoch_end_follows = (
            self.script_position.is_before_epoch_end and float(trainer.state.epoch or 0).is_integer()
        )
        if self._signals is None or epoch_end_follows or trainer.control.should_training_stop:
            return
        if self._is_stopping or self._signals.should_stop():
            save = partial(self.save_unscheduled, SaveReason.SIGNAL, self._postponed_flags)
            later_request = self._train_call.later_resume_request
            call = later_request.call if later_request else self._train_call.number
            self._signals.save_and_exit(save, call)

    # ---- saving ----

    @wraps_method(TrainerLayer.AVERAGED_WEIGHTS, "_save_checkpoint")
    def run_inside_save(
        self, original: Method, model: Any, trial: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        """Run a ``_save_checkpoint`` inside a save of all workers, beginning one unless it has begun.

        Under gossip, one call passes here twice. The wrapper on the instance comes first, so that a
        subclass's override runs with the averaged weights. The mixin's ``_save_checkpoint`` follows, and then
        finds the save begun; it is needed for the runs that have no such wrapper.
        """
        write = partial(original, model, trial, *args, **kwargs)
        if self._checkpoints.is_saving:
            write()
        else:
            self.save_scheduled(write, trial)

    def save_scheduled(self, write: Callable[[], None], trial: Any) -> None:
        """Save because the Trainer, a callback or the script asks for it. Collective."""
        reason = self._choose_reason()
        if reason:
            self.save(reason, self._postponed_flags, write, trial)

        callbacks = self._trainer.callback_handler
        if isinstance(callbacks, SyncedCallbackHandler):
            callbacks.note_step_saved_by_all_workers(self._trainer.state.global_step)

    @contextmanager
    def override_save_reason(self, choose_reason: Callable[[], SaveReason | None]) -> Iterator[None]:
        """Ask a function for the reason of each scheduled save in this context; None skips the save."""
        with temporarily_set_attributes(self, _choose_reason=choose_reason):
            yield

    def save_unscheduled(self, reason: SaveReason, due: Collection[str]) -> Path:
        """Save a resumable checkpoint of this step, unless there is one, and return its folder. Collective.

        Args:
            due: the flags of TrainerControl whose work is left to the resume.
        """
        trainer = self._trainer
        args = self._trainer.args
        later_request = self._train_call.later_resume_request
        if later_request:
            # The script calls train() several times, and is resuming from a later call's checkpoint. This
            # call only repeats finished work, so it saves nothing and returns that checkpoint.
            return Path(later_request.checkpoint)

        if self._last_saved_step != trainer.state.global_step or not has_optimizer_state(
            trainer.plugin, args
        ):
            trainer.control.should_save = True
            for callback in trainer.callback_handler.callbacks:
                if hasattr(callback, "on_unscheduled_save"):  # a timer, which leaves the save out
                    callback.on_unscheduled_save(args, trainer.state, trainer.control)
            if "should_save" not in due:
                self.prevent_step_from_becoming_best(trainer.state.best_model_checkpoint)
            write = partial(trainer._save_checkpoint, trainer.model_wrapped, self.trial)
            self.save(reason, frozenset(due), write, self.trial)
            trainer.control = trainer.callback_handler.on_save(args, trainer.state, trainer.control)
            self.note_missing_and_unneeded_files()
        trainer._finish_current_push()
        return self._checkpoints.get_current_step_folder(self.trial)

    def save(self, reason: SaveReason, due: frozenset[str], write: Callable[[], None], trial: Any) -> None:
        """Save the current step with all ranks. Every such save passes here once. Collective.

        Args:
            write: a call of ``_save_checkpoint``, which may be a script's own.
        """
        folder = self._checkpoints.get_current_step_folder(trial)
        self.saves += 1
        if self.rescuer:
            self.rescuer.mark()

        outcome = self._checkpoints.save(reason, folder, trial, self.script_position, due, write)

        if outcome.has_files:
            self._folder_to_compare = folder
        if outcome.has_trainer_state and not outcome.is_folder_moved:
            self._last_saved_step = self._trainer.state.global_step
            if self.rescuer:
                self.rescuer.note_checkpoint()

    def note_missing_and_unneeded_files(self) -> None:
        """Find out what the last save has written where, once its callbacks have run too. Collective."""
        folder = self._folder_to_compare
        self._folder_to_compare = None
        if folder and self._checkpoints.is_writer and not self._has_warned_of_dispensable_files:
            self._has_warned_of_dispensable_files = warn_of_unneeded_worker_files(folder.parent)
        if folder and (self.rescuer or self._checkpoints.has_several_disks):
            files = self._checkpoints.gather_file_names_and_note_missing(folder)
            if self.rescuer:
                self.rescuer.expect_files(files)

    def prevent_step_from_becoming_best(self, best: str | None) -> None:
        """Keep an unscheduled checkpoint from replacing ``best``, the best checkpoint so far. Collective."""
        state = self._trainer.state
        local_best_step = CheckpointDir("", TRAINER_PREFIX).parse_checkpoint_number(Path(best or "")) or 0
        if self._trainer.args.metric_for_best_model:
            # All ranks must agree on the best step, since it decides whether the Trainer enters a barrier.
            best_step = max(self._trainer.plugin.handler.gather(local_best_step))
            if state.best_global_step == state.global_step:
                state.best_global_step = best_step or None
