"""Finish the step that a Trainer resumes from, as the interrupted run would have.

After a step come its evaluation, its checkpoint, and perhaps the end of the epoch with both again. The stock
Trainer resumes behind all of that, wherever the checkpoint was saved, and forgets early stopping's count.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
from transformers.trainer_callback import EarlyStoppingCallback

from hf_decentral.checkpoint.folder import SHARDS, read_manifest
from hf_decentral.checkpoint.position import read_position, read_state_entry
from hf_decentral.checkpoint.workers import can_resume_exactly
from hf_decentral.log import warn_once
from hf_decentral.patching import temporarily_set_attributes
from hf_decentral.trainer.checkpoints import SaveReason, TrainerCheckpoints
from hf_decentral.trainer.upstream import StockTrainer


def finish_resumed_step(
    trainer: Any, folder: Path, log_save_evaluate: Callable[[], None], training: ExitStack
) -> None:
    """Do what was still due at a checkpoint, and stop the training if it ends there. Collective.

    Args:
        training: is closed at the end of ``train()``.
    """
    checkpoints: TrainerCheckpoints = trainer._decentral_checkpoints
    state, manifest = trainer.state, read_manifest(folder)
    restore_due_work(trainer, folder)
    if state.global_step > state.max_steps:
        return

    # Two disks may hold different stock saves of this step.
    checkpoints.is_before_epoch_end = any(trainer.plugin.handler.gather(checkpoints.is_before_epoch_end))
    save_checkpoint, is_scheduled = trainer._save_checkpoint, read_position(folder).is_scheduled

    def save(*args: Any, **kwargs: Any) -> None:
        nonlocal is_scheduled
        is_scheduled = True
        # Saving replaces the checkpoint. Other workers would lose its state, and FSDP's own files, unlike
        # rescued shards, are not complete on each disk.
        if can_resume_exactly(trainer.plugin, manifest) and not (checkpoints.is_stock and SHARDS in manifest):
            with temporarily_set_attributes(checkpoints, reason=SaveReason.POSTPONED):
                save_checkpoint(*args, **kwargs)
        elif state.best_global_step == state.global_step:
            state.best_model_checkpoint = str(folder)

    borrowed = _borrow_lost_random_state(trainer, folder, training)
    if borrowed or manifest.get("postponed") or _ends_epoch(trainer):
        StockTrainer._load_rng_state(trainer, borrowed or str(folder))
        with temporarily_set_attributes(trainer, _save_checkpoint=save):
            do_due_work(trainer, log_save_evaluate)
        _keep_random_state(trainer, training)
    if not is_scheduled:
        checkpoints.exclude_step_from_best(read_state_entry(folder, "best_model_checkpoint"))


def restore_due_work(trainer: Any, folder: Path) -> None:
    """Set the Trainer's control and callbacks as they were at a checkpoint."""
    state, control = trainer.state, trainer.control
    control.should_training_stop = state.global_step >= state.max_steps
    if state.global_step > state.max_steps:  # the checkpoint is of a longer training
        return
    due = read_manifest(folder).get("postponed", ())
    control.should_evaluate, control.should_save = "should_evaluate" in due, "should_save" in due
    if read_state_entry(folder, "max_steps") == state.max_steps:
        control.should_training_stop |= _restore_early_stopping(trainer) or "should_training_stop" in due
    trainer._decentral_checkpoints.is_before_epoch_end = read_position(folder).is_before_epoch_end


def do_due_work(trainer: Any, log_save_evaluate: Callable[[], None]) -> None:
    """Evaluate, save and end the epoch, as far as that is due. Collective."""
    if trainer.control.should_evaluate or trainer.control.should_save:
        log_save_evaluate()
    if trainer._decentral_checkpoints.is_before_epoch_end and _ends_epoch(trainer):
        trainer._decentral_checkpoints.is_before_epoch_end = False
        trainer.control = trainer.callback_handler.on_epoch_end(trainer.args, trainer.state, trainer.control)
        log_save_evaluate()


def _ends_epoch(trainer: Any) -> bool:
    return trainer.control.should_training_stop or float(trainer.state.epoch or 0).is_integer()


def _restore_early_stopping(trainer: Any) -> bool:
    """Restore early stopping's count, unless its arguments have changed; return whether it had stopped."""
    has_stopped = False
    for own in trainer.callback_handler.callbacks:
        saved = trainer.state.stateful_callbacks.get(type(own).__name__)
        if isinstance(own, EarlyStoppingCallback) and isinstance(saved, dict):
            if saved.get("args") == own.state().get("args"):
                vars(own).update(saved.get("attributes", {}))
            has_stopped |= own.early_stopping_patience_counter >= (own.early_stopping_patience or 1)
    if has_stopped:
        warn_once(
            "Early stopping had ended the training at this checkpoint. To train on, raise its patience."
        )
    return has_stopped


def _borrow_lost_random_state(trainer: Any, folder: Path, training: ExitStack) -> str | None:
    """Return a folder with another worker's random state, if this one's was lost with its disk. Collective.

    The Trainer seeds all workers alike. Without a state, this one would repeat the first steps' dropout.
    """
    file, seed = folder / f"rng_state_{trainer.args.process_index}.pth", torch.initial_seed()
    gather = trainer.plugin.handler.gather
    if all(gather(file.is_file())):
        return None
    states = dict(filter(None, gather(file.is_file() and (seed, file.read_bytes()))))
    if file.is_file() or seed not in states:
        return None
    borrowed = training.enter_context(tempfile.TemporaryDirectory())
    Path(borrowed, file.name).write_bytes(states[seed])
    return borrowed


def _keep_random_state(trainer: Any, training: ExitStack) -> None:
    """Have the loop continue with the present random state, at the point where it loads the checkpoint's."""
    folder, original = training.enter_context(tempfile.TemporaryDirectory()), trainer._load_rng_state
    StockTrainer._save_rng_state(trainer, folder)

    def load(checkpoint: str) -> None:
        original(checkpoint)
        StockTrainer._load_rng_state(trainer, folder)

    training.enter_context(temporarily_set_attributes(trainer, _load_rng_state=load))
