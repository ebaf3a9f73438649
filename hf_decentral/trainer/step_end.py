"""The end of a Trainer's step or epoch: logging, evaluating and saving, and all that we do around them.

All workers arrive here together. A subclass's code in between may run on only some, so this module adds a
collective only before and after that code, or after a collective of the stock Trainer's.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, cast

from torch import Tensor

from hf_decentral.trainer import losses
from hf_decentral.trainer.checkpoints.write.triggers import SaveTriggers
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.lockstep import sync_control_flags_after
from hf_decentral.trainer.upstream import STOCK, is_defined_in, is_overridden
from hf_decentral.utils.patch_list import (
    TRAINER_ATTRIBUTES,
    TRAINING_LOOP_ATTRIBUTES,
    check_trainer_attributes,
)
from hf_decentral.utils.patching import (
    Method,
    Overlay,
    TrainerLayer,
    WrappedMethod,
    install_wrappers,
    temporarily_set_attributes,
    wraps_method,
)
from hf_decentral.utils.progress_file import ProgressFile


class StepEnd:
    """Wraps one Trainer's ``_maybe_log_save_evaluate``."""

    def __init__(self, trainer: PluginTrainer, save_triggers: SaveTriggers) -> None:
        check_trainer_attributes(trainer, TRAINER_ATTRIBUTES)
        self._trainer = trainer
        self._save_triggers = save_triggers
        self._progress_file = ProgressFile()
        self._has_checked_attributes = False

    def install(self) -> None:
        """Wrap ``_maybe_log_save_evaluate``."""
        install_wrappers(self._trainer, self._end_step)
        # run_outside_loop() needs the method without its wrappers.
        self._original = cast(WrappedMethod, self._trainer._maybe_log_save_evaluate).original

    @wraps_method(TrainerLayer.CHECKPOINTS, "_maybe_log_save_evaluate")
    def _end_step(self, original: Method, *args: Any, **kwargs: Any) -> None:
        """Log, evaluate and save as due; then save and exit if a signal has arrived."""
        if not self._has_checked_attributes:  # which the Trainer sets only in its loop
            check_trainer_attributes(self._trainer, TRAINING_LOOP_ATTRIBUTES)
            self._has_checked_attributes = True
        self._trainer.plugin.report.record_global_step(self._trainer.state.global_step)
        self._save_triggers.update_position_and_check_signal()
        self._log_save_evaluate(original, *args, **kwargs)
        if self._progress_file.path:
            self._write_progress_file()
        self._save_triggers.exit_if_signalled()

    def _write_progress_file(self) -> None:
        state = self._trainer.state
        newest_losses = (entry["loss"] for entry in reversed(state.log_history) if "loss" in entry)
        loss = next(newest_losses, None)
        self._progress_file.write(int(state.global_step), int(state.max_steps), loss)

    def run_outside_loop(self, ignore_keys_for_eval: list[str] | None) -> None:
        """Do what the Trainer's control asks for, at a step that was resumed. Collective."""
        trainer = self._trainer
        check_trainer_attributes(trainer, TRAINING_LOOP_ATTRIBUTES)
        grad_norm = None
        self._log_save_evaluate(
            self._original,
            trainer._tr_loss,
            grad_norm,
            trainer.model_wrapped,
            self._save_triggers.trial,
            trainer.state.epoch,
            ignore_keys_for_eval,
            time.time(),
        )

    def _log_save_evaluate(self, original: Method, tr_loss: Tensor, *args: Any, **kwargs: Any) -> None:
        trainer = self._trainer
        save_triggers = self._save_triggers
        control = self._trainer.control
        is_anything_due = control.should_log or control.should_evaluate or control.should_save
        saves_before = save_triggers.saves
        is_stock = not is_overridden(trainer, "_maybe_log_save_evaluate") and is_defined_in(original, STOCK)

        if save_triggers.rescuer:
            save_triggers.rescuer.mark()  # If a machine fails, the resumed run repeats what follows.
        if trainer._deferred_metrics is not None:
            trainer._deferred_metrics.flush_before_log()
        with self._gather_log_metrics(tr_loss):
            if is_stock:
                # The stock method calls these two on all workers, so they may communicate even if a
                # subclass has overridden them.
                view: Any = Overlay(
                    trainer,
                    _evaluate=self._evaluate_and_sync_flags,
                    _save_checkpoint=self._save_on_all_workers,
                )
                type(trainer)._maybe_log_save_evaluate(view, tr_loss, *args, **kwargs)
            else:
                original(tr_loss, *args, **kwargs)

        if save_triggers.saves > saves_before:
            sync_control_flags_after(self._trainer, "on_save")
        if is_anything_due and not is_stock:
            sync_control_flags_after(self._trainer, "on_log", "on_evaluate")
        save_triggers.note_missing_and_unneeded_files()
        if save_triggers.rescuer:
            save_triggers.rescuer.mark()

    def _evaluate_and_sync_flags(self, *args: Any, **kwargs: Any) -> Any:
        metrics = self._trainer._evaluate(*args, **kwargs)
        # Our own _evaluate() synchronizes the flags, but a subclass's override may not call it.
        if is_overridden(self._trainer, "_evaluate"):
            sync_control_flags_after(self._trainer, "on_log", "on_evaluate")
        return metrics

    def _save_on_all_workers(self, model: Any, trial: Any) -> None:
        self._save_triggers.save_scheduled(partial(self._trainer._save_checkpoint, model, trial), trial)

    @contextmanager
    def _gather_log_metrics(self, tr_loss: Tensor) -> Iterator[None]:
        """Gather the metrics of a due log entry in one message, and synchronize its callbacks' flags."""
        trainer = self._trainer
        steps = trainer.state.global_step - trainer._globalstep_last_logged
        if not trainer.control.should_log or steps <= 0 or trainer._is_plain_ddp:
            yield
            return

        def log_and_sync_flags(log: Callable[..., None], *args: Any, **kwargs: Any) -> None:
            # The patch is removed first, since a callback may call log() too, on only some workers.
            log_patch.close()
            log(*args, **kwargs)
            sync_control_flags_after(self._trainer, "on_log")

        def sync_after_next_log() -> None:
            # The stock code has just gathered the loss, so all workers call log() next.
            patched_log = partial(log_and_sync_flags, trainer.log)
            log_patch.enter_context(temporarily_set_attributes(trainer, log=patched_log))

        gather = trainer._make_desync_detecting_gather("a line of the log")
        with (
            ExitStack() as log_patch,
            losses.gather_log_figures_once(trainer, tr_loss, gather, sync_after_next_log) as summed_losses,
        ):
            with_distance = getattr(trainer.args, "log_consensus", True)
            mean_losses = [total / steps for total in summed_losses]
            trainer._worker_metrics.prepare_log_entry(trainer.plugin, mean_losses, with_distance)
            yield
