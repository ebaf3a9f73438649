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

from hf_decentral.job.balance.heads import STOCK, is_defined_in
from hf_decentral.trainer import losses
from hf_decentral.trainer.checkpoints.write.triggers import SaveTriggers
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.lockstep import sync_control_flags_after
from hf_decentral.trainer.upstream import is_overridden
from hf_decentral.utils.method_wrappers import (
    Method,
    TrainerLayer,
    WrappedMethod,
    install_wrappers,
    wraps_method,
)
from hf_decentral.utils.patch_list import (
    TRAINER_ATTRIBUTES,
    TRAINING_LOOP_ATTRIBUTES,
    check_trainer_attributes,
)
from hf_decentral.utils.patching import Overlay, temporarily_set_attributes
from hf_decentral.utils.progress_file import ProgressFile


class StepEnd:
    """Wraps one Trainer's ``_maybe_log_save_evaluate``."""

    def __init__(self, trainer: PluginTrainer, save_triggers: SaveTriggers) -> None:
        check_trainer_attributes(trainer, TRAINER_ATTRIBUTES)
        self._trainer = trainer
        self._save_triggers = save_triggers
        self._progress = ProgressFile()

    def install(self) -> None:
        """Wrap ``_maybe_log_save_evaluate``."""
        install_wrappers(self._trainer, self._end_step)
        # run_outside_loop() needs the method without its wrappers.
        self._original = cast(WrappedMethod, self._trainer._maybe_log_save_evaluate).original

    @wraps_method(TrainerLayer.CHECKPOINTS, "_maybe_log_save_evaluate")
    def _end_step(self, original: Method, *args: Any, **kwargs: Any) -> None:
        """Log, evaluate and save as due; then save and exit if a signal has arrived."""
        check_trainer_attributes(self._trainer, TRAINING_LOOP_ATTRIBUTES)
        with self._trainer.plugin.report.time_part("logging"):
            self._save_triggers.note_step_or_epoch_end()
            self._log_save_evaluate(original, *args, **kwargs)
            self._report_progress()
            self._save_triggers.exit_if_signalled()

    def _report_progress(self) -> None:
        state = self._trainer.state
        loss = next((line["loss"] for line in reversed(state.log_history) if "loss" in line), None)
        self._progress.write(int(state.global_step), int(state.max_steps), loss)

    def run_outside_loop(self, ignore_keys_for_eval: list[str] | None) -> None:
        """Do what the Trainer's control asks for, at a step that was resumed. Collective."""
        trainer = self._trainer
        check_trainer_attributes(trainer, TRAINING_LOOP_ATTRIBUTES)
        place = self._save_triggers.trial, trainer.state.epoch, ignore_keys_for_eval, time.time()
        self._log_save_evaluate(self._original, trainer._tr_loss, None, trainer.model_wrapped, *place)

    def _log_save_evaluate(self, original: Method, tr_loss: Tensor, *args: Any, **kwargs: Any) -> None:
        trainer = self._trainer
        save_triggers = self._save_triggers
        control = self._trainer.control
        has_work = control.should_log or control.should_evaluate or control.should_save
        saves = save_triggers.saves
        is_stock = not is_overridden(trainer, "_maybe_log_save_evaluate") and is_defined_in(original, STOCK)
        if save_triggers.rescuer:
            save_triggers.rescuer.mark()  # after a machine fails, a resume repeats all that follows
        if trainer._deferred_metrics is not None:
            trainer._deferred_metrics.flush_before_log()
        with self._gather_log_line(tr_loss):
            if is_stock:
                # Only here is it known that all workers call these two, whoever has overridden them.
                view: Any = Overlay(
                    trainer, _evaluate=self._evaluate, _save_checkpoint=self._save_on_all_workers
                )
                type(trainer)._maybe_log_save_evaluate(view, tr_loss, *args, **kwargs)
            else:
                original(tr_loss, *args, **kwargs)
        if save_triggers.saves > saves:
            self._agree_after("on_save")
        if has_work and not is_stock:
            self._agree_after("on_log", "on_evaluate")
        save_triggers.compare_files_across_disks()
        if save_triggers.rescuer:
            save_triggers.rescuer.mark()

    def _evaluate(self, *args: Any, **kwargs: Any) -> Any:
        metrics = self._trainer._evaluate(*args, **kwargs)
        if is_overridden(self._trainer, "_evaluate"):  # it may skip our own, which agrees too
            self._agree_after("on_log", "on_evaluate")
        return metrics

    def _save_on_all_workers(self, model: Any, trial: Any) -> None:
        self._save_triggers.save_scheduled(partial(self._trainer._save_checkpoint, model, trial), trial)

    @contextmanager
    def _gather_log_line(self, tr_loss: Tensor) -> Iterator[None]:
        """Gather the figures of a due log line in one message, and agree on what its callbacks ask for."""
        trainer = self._trainer
        steps = trainer.state.global_step - trainer._globalstep_last_logged
        if not trainer.control.should_log or steps <= 0 or trainer._is_plain_ddp:
            yield
            return

        def log_and_agree(log: Callable[..., None], *args: Any, **kwargs: Any) -> None:
            line.close()  # a callback may log too, on any worker
            log(*args, **kwargs)
            self._agree_after("on_log")

        def expect_line() -> None:  # the stock code has gathered the loss, so all workers log next
            line.enter_context(temporarily_set_attributes(trainer, log=partial(log_and_agree, trainer.log)))

        gather = trainer._make_desync_detecting_gather("a line of the log")
        with (
            ExitStack() as line,
            losses.gather_log_figures_once(trainer, tr_loss, gather, expect_line) as totals,
        ):
            with_distance = getattr(trainer.args, "log_consensus", True)
            trainer._worker_metrics.collect(
                trainer.plugin, [total / steps for total in totals], with_distance
            )
            yield

    def _agree_after(self, *events: str) -> None:
        sync_control_flags_after(self._trainer, *events)
