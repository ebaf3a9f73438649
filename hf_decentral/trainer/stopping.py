"""Decide when a Trainer stops and saves, and finish the interrupted step when it resumes.

A callback cannot do this: its stop would end ``train()`` as if the run had finished.
"""

from __future__ import annotations

import logging
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from transformers.trainer_jit_checkpoint import JITCheckpointCallback

from hf_decentral.checkpoint.preemption import StopSignalCoordinator
from hf_decentral.checkpoint.replicas import has_multiple_gossip_workers
from hf_decentral.checkpoint.rescue import RescueFolder
from hf_decentral.patching import temporarily_set_attributes
from hf_decentral.trainer.checkpoints import SaveReason, TrainerCheckpoints
from hf_decentral.trainer.consensus import StepTimer

logger = logging.getLogger(__name__)
Method = Callable[..., Any]
_NEED_MEAN = ("should_evaluate", "should_save")


class TrainerStops:
    """Has a Trainer save after a signal or a loss. Creating one patches the instance."""

    def __init__(self, trainer: Any, checkpoints: TrainerCheckpoints) -> None:
        self._trainer, self._checkpoints = trainer, checkpoints
        self._signals: StopSignalCoordinator | None = None
        self._is_stopping, self._seen_step = False, -1
        self._unfinished: str | None = None
        self.has_ended_at_checkpoint = False
        # The callback of enable_jit_checkpoint saves without asking the other workers.
        stock = trainer.pop_callback(JITCheckpointCallback)
        if stock is not None and stock.jit_manager is not None:
            signal.signal(signal.SIGTERM, stock.jit_manager._original_sigterm_handler or signal.SIG_DFL)
        self._log_save_evaluate: Method = trainer._maybe_log_save_evaluate
        trainer._maybe_log_save_evaluate = self._end_step

    @contextmanager
    def watch(
        self, checkpoint: str | None, trial: Any = None, ignore_keys_for_eval: Any = None, **_: Any
    ) -> Iterator[None]:
        """Watch for signals and lost machines during one ``train()``, whose arguments these are."""
        trainer, self._checkpoints.trial, self._ignore_keys = self._trainer, trial, ignore_keys_for_eval
        self._is_stopping, self._seen_step = False, -1
        signals = StopSignalCoordinator([signal.SIGTERM] if trainer.args.enable_jit_checkpoint else [])
        self._unfinished, self.has_ended_at_checkpoint = checkpoint, False
        begin = partial(self._begin_epoch, trainer.callback_handler.on_epoch_begin)
        with ExitStack() as stack:
            self._training = stack
            stack.callback(signals.close)
            stack.enter_context(temporarily_set_attributes(self, _signals=signals))
            stack.enter_context(temporarily_set_attributes(trainer.callback_handler, on_epoch_begin=begin))
            if trial is None and (folder := RescueFolder.find()):
                from hf_decentral.trainer.rescue import LastStepRescuer  # only `hf-decentral launch` has one

                stack.enter_context(LastStepRescuer(trainer, self._checkpoints, folder, checkpoint).watch())
            yield
        if signals.signals.received:
            signals.defer_signal_to_next_training()
            logger.warning(
                "The signal came during the last step: training is complete, the script continues. "
                "A further training will save and stop after its first step."
            )

    def save_unscheduled(self, reason: SaveReason) -> Path:
        """Save a resumable checkpoint of this step, unless there is one, and return its folder."""
        trainer, checkpoints, args = self._trainer, self._checkpoints, self._trainer.args
        if checkpoints.awaited:  # that one is further on
            return Path(checkpoints.awaited.checkpoint)
        # Gossip has the optimizer's state in the workers' files.
        is_gossip = has_multiple_gossip_workers(trainer.plugin.handler)
        is_resumable = not args.save_only_model or (is_gossip and getattr(args, "save_workers", True))
        if checkpoints.saved_step != trainer.state.global_step or not is_resumable:
            trainer.control.should_save = True
            for callback in trainer.callback_handler.callbacks:
                if isinstance(callback, StepTimer):
                    callback.on_step_end(args, trainer.state, trainer.control)
            checkpoints.exclude_step_from_best(trainer.state.best_model_checkpoint)
            with temporarily_set_attributes(checkpoints, reason=reason):
                trainer._save_checkpoint(trainer.model_wrapped, checkpoints.trial)
            trainer.control = trainer.callback_handler.on_save(args, trainer.state, trainer.control)
        trainer._finish_current_push()
        return checkpoints.folder

    def _end_step(self, *args: Any, **kwargs: Any) -> None:
        """Log, evaluate and save as usual; then save and exit if a signal has arrived."""
        trainer, state = self._trainer, self._trainer.state
        # After an epoch's last step a second call follows, for the epoch's own evaluation and checkpoint.
        is_epoch_end, self._seen_step = state.global_step == self._seen_step, state.global_step
        self._checkpoints.is_before_epoch_end = not is_epoch_end
        self._postpone_on_signal()
        self._log_save_evaluate(*args, **kwargs)
        epoch_end_follows = not is_epoch_end and float(state.epoch or 0).is_integer()
        if self._signals is None or epoch_end_follows or trainer.control.should_training_stop:
            return
        if self._is_stopping or self._signals.should_stop():
            self._signals.save_and_exit(partial(self.save_unscheduled, SaveReason.SIGNAL))

    def _postpone_on_signal(self) -> None:
        """Leave gossip's due evaluation or checkpoint to the resume, since averaging takes too long."""
        checkpoints, control = self._checkpoints, self._trainer.control
        if self._signals is None or not has_multiple_gossip_workers(self._trainer.plugin.handler):
            return
        due = checkpoints.postponed | {flag for flag in _NEED_MEAN if getattr(control, flag)}
        if control.should_training_stop:  # the run ends anyway
            self._is_stopping = False
        elif due and not self._is_stopping:
            self._is_stopping = self._signals.should_stop()
        checkpoints.postponed = due if self._is_stopping else frozenset()
        for flag in due:
            setattr(control, flag, not self._is_stopping)

    def _begin_epoch(self, on_epoch_begin: Method, args: Any, state: Any, control: Any) -> Any:
        self.finish_resumed_step()
        return self._trainer.control if self.has_ended_at_checkpoint else on_epoch_begin(args, state, control)

    def finish_resumed_step(self) -> None:
        """Do what was due at the checkpoint of this ``train()``, unless that is done. Collective."""
        checkpoint, self._unfinished = self._unfinished, None
        if checkpoint and self._checkpoints.is_whole_run:
            from hf_decentral.trainer.resumed_step import finish_resumed_step

            finish_resumed_step(self._trainer, Path(checkpoint), self.log_save_evaluate, self._training)
            self.has_ended_at_checkpoint = self._trainer.control.should_training_stop

    def log_save_evaluate(self) -> None:
        """Do what the Trainer's control asks for, outside its loop. Collective."""
        trainer = self._trainer
        place = self._checkpoints.trial, trainer.state.epoch, self._ignore_keys, time.time()
        self._log_save_evaluate(trainer._tr_loss, None, trainer.model_wrapped, *place)
