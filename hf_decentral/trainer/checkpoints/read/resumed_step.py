"""Finish the step that a Trainer resumes from, as the interrupted run would have.

After a step come its evaluation, its checkpoint, and perhaps the end of the epoch with both again. The stock
Trainer resumes behind all of that, wherever the checkpoint was saved, and forgets early stopping's count.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any, cast

import torch
from transformers.trainer_callback import EarlyStoppingCallback

from hf_decentral.job.checkpoint.folder import SHARDS, read_manifest
from hf_decentral.job.checkpoint.position import read_position, read_state_entry
from hf_decentral.job.checkpoint.workers import can_resume_exactly
from hf_decentral.trainer.checkpoints.write.triggers import SaveTriggers
from hf_decentral.trainer.checkpoints.write.writer import SaveReason, TrainerCheckpoints
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.step_end import StepEnd
from hf_decentral.trainer.upstream import StockTrainer
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.patching import temporarily_set_attributes


class ResumedStep:
    """Does the work that was still due at the checkpoint of a Trainer's ``train()``.

    Attributes:
        has_ended_training: whether nothing was left to train after that work.
    """

    def __init__(
        self,
        trainer: PluginTrainer,
        checkpoints: TrainerCheckpoints,
        save_triggers: SaveTriggers,
        step_end: StepEnd,
    ) -> None:
        self._trainer = trainer
        self._checkpoints = checkpoints
        self._save_triggers = save_triggers
        self._step_end = step_end
        self._unfinished_checkpoint: str | None = None
        self._ignore_keys: list[str] | None = None
        self._training = ExitStack()
        self.has_ended_training = False

    @contextmanager
    def watch(self, checkpoint: str | None, ignore_keys_for_eval: list[str] | None) -> Iterator[None]:
        """Finish the step of ``checkpoint`` before the first epoch of the ``train()`` in this context."""
        self._unfinished_checkpoint = checkpoint
        self._ignore_keys = ignore_keys_for_eval
        self.has_ended_training = False
        callbacks = self._trainer.callback_handler
        follow = partial(self._finish_before_epoch, callbacks.call_event)
        following = temporarily_set_attributes(callbacks, call_event=follow) if checkpoint else nullcontext()
        with self._training, following:
            yield

    def _finish_before_epoch(
        self, call_event: Callable[..., Any], event: str, *args: Any, **kwargs: Any
    ) -> Any:
        if event == "on_epoch_begin":
            self.finish()
            if self.has_ended_training:
                return self._trainer.control
            self._trainer.control.should_epoch_stop = False  # that was meant for the finished step's epoch
        return call_event(event, *args, **kwargs)

    def finish(self) -> None:
        """Do what was due at the checkpoint, unless that is done. Collective."""
        checkpoint = self._unfinished_checkpoint
        self._unfinished_checkpoint = None
        if checkpoint and self._checkpoints.spans_all_hosts:
            self.restore_due_work(Path(checkpoint))
            if self._trainer.state.global_step <= self._trainer.state.max_steps:
                self._finish_as_undisturbed(Path(checkpoint))
            self.has_ended_training = self._trainer.control.should_training_stop

    def _finish_as_undisturbed(self, folder: Path) -> None:
        """Do the due work with the checkpoint's random state, and correct the best checkpoint."""
        trainer = self._trainer
        save_triggers = self._save_triggers
        state = self._trainer.state
        manifest = read_manifest(folder)
        # Two disks may hold different stock saves of this step.
        save_triggers.set_is_before_epoch_end(
            any(trainer.plugin.handler.gather(save_triggers.script_position.is_before_epoch_end))
        )
        is_scheduled = read_position(folder).is_scheduled

        def choose_reason() -> SaveReason | None:
            nonlocal is_scheduled
            is_scheduled = True
            # Saving replaces the checkpoint. Other workers would lose its state, and FSDP's own files, unlike
            # rescued shards, are not complete on each disk.
            would_lose_shards = self._checkpoints.has_only_stock_files and SHARDS in manifest
            if can_resume_exactly(trainer.plugin, manifest) and not would_lose_shards:
                return SaveReason.POSTPONED
            if state.best_global_step == state.global_step:
                state.best_model_checkpoint = str(folder)
            return None

        borrowed = _borrow_lost_random_state(trainer, folder, self._training)
        if borrowed or manifest.get("postponed") or _ends_epoch(trainer):
            StockTrainer._load_rng_state(trainer, borrowed or str(folder))
            with save_triggers.override_save_reason(choose_reason):
                self.do_due_work()
            _keep_random_state(trainer, self._training)
        if not is_scheduled:
            save_triggers.prevent_step_from_becoming_best(read_state_entry(folder, "best_model_checkpoint"))

    def restore_due_work(self, folder: Path) -> None:
        """Set the Trainer's control and callbacks as they were at a checkpoint."""
        state = self._trainer.state
        control = self._trainer.control
        control.should_training_stop = state.global_step >= state.max_steps
        self._save_triggers.set_is_before_epoch_end(False)
        if state.global_step > state.max_steps:  # the checkpoint is of a longer training
            return
        due = read_manifest(folder).get("postponed", ())
        control.should_evaluate = "should_evaluate" in due
        control.should_save = "should_save" in due
        if read_state_entry(folder, "max_steps") == state.max_steps:
            control.should_training_stop |= (
                _restore_early_stopping(self._trainer) or "should_training_stop" in due
            )
        self._save_triggers.set_is_before_epoch_end(read_position(folder).is_before_epoch_end)

    def do_due_work(self) -> None:
        """Evaluate, save and end the epoch, as far as that is due. Collective."""
        trainer = self._trainer
        if trainer.control.should_evaluate or trainer.control.should_save:
            self._step_end.run_outside_loop(self._ignore_keys)
        if self._save_triggers.script_position.is_before_epoch_end and _ends_epoch(trainer):
            self._save_triggers.set_is_before_epoch_end(False)
            trainer.control = trainer.callback_handler.on_epoch_end(
                trainer.args, trainer.state, trainer.control
            )
            self._step_end.run_outside_loop(self._ignore_keys)


def _ends_epoch(trainer: PluginTrainer) -> bool:
    return trainer.control.should_training_stop or float(trainer.state.epoch or 0).is_integer()


def _restore_early_stopping(trainer: PluginTrainer) -> bool:
    """Restore early stopping's count, unless its arguments have changed; return whether it had stopped."""
    has_stopped = False
    states = cast(dict[str, Any], trainer.state.stateful_callbacks)
    for own in trainer.callback_handler.callbacks:
        saved = states.get(type(own).__name__)
        if isinstance(own, EarlyStoppingCallback) and isinstance(saved, dict):
            if saved.get("args") == own.state().get("args"):
                vars(own).update(saved.get("attributes", {}))
            has_stopped |= own.early_stopping_patience_counter >= (own.early_stopping_patience or 1)
    if has_stopped:
        warn_once(
            "Early stopping had ended the training at this checkpoint. To train on, raise its patience."
        )
    return has_stopped


def _borrow_lost_random_state(trainer: PluginTrainer, folder: Path, training: ExitStack) -> str | None:
    """Return a folder with another worker's random state, if this one's was lost with its disk. Collective.

    The Trainer seeds all workers alike. Without a state, this one would repeat the first steps' dropout.
    """
    file = folder / f"rng_state_{trainer.args.process_index}.pth"
    seed = torch.initial_seed()
    gather = trainer.plugin.handler.gather
    if all(gather(file.is_file())):
        return None
    states = dict(filter(None, gather(file.is_file() and (seed, file.read_bytes()))))
    if file.is_file() or seed not in states:
        return None
    borrowed = training.enter_context(tempfile.TemporaryDirectory())
    Path(borrowed, file.name).write_bytes(states[seed])
    return borrowed


def _keep_random_state(trainer: PluginTrainer, training: ExitStack) -> None:
    """Have the loop continue with the present random state, at the point where it loads the checkpoint's."""
    folder = training.enter_context(tempfile.TemporaryDirectory())
    original = trainer._load_rng_state
    StockTrainer._save_rng_state(trainer, folder)

    def load(checkpoint: str) -> None:
        original(checkpoint)
        StockTrainer._load_rng_state(trainer, folder)

    training.enter_context(temporarily_set_attributes(trainer, _load_rng_state=load))
