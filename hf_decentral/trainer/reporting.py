"""Add the workers' metrics to a Trainer's log, and time its evaluations and saves for the final report."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from transformers.trainer_callback import PrinterCallback, ProgressCallback
from transformers.utils.logging import disable_progress_bar

from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.patching import (
    Method,
    TrainerLayer,
    install_wrappers,
    temporarily_set_attributes,
    wraps_method,
)

_PRINTERS = (PrinterCallback, ProgressCallback)


def remove_printers_on_ssh_machine(callbacks: list[object]) -> None:
    """Remove the printing callbacks on an ``--ssh`` machine, since the first one shows the same."""
    if read_launch_info().attached:
        disable_progress_bar()  # Transformers also shows a bar while it saves.
        callbacks[:] = [callback for callback in callbacks if type(callback) not in _PRINTERS]


@contextmanager
def add_metrics_to_log(trainer: PluginTrainer, logs: dict[str, float]) -> Iterator[None]:
    """Add this package's metrics to ``logs``, which the Trainer logs in this context."""
    unprinted: dict[str, float] = {}
    if "loss" in logs:
        worker_metrics = trainer._worker_metrics.pop_log_entry()
        if trainer.gossips:
            logs.update(worker_metrics)
        else:
            unprinted.update(worker_metrics)
    if "train_runtime" in logs:
        # The final report prints these figures right after this entry.
        unprinted.update(trainer.plugin.report.compute_metrics())

    logs.update(unprinted)

    # Only the console lacks those. The history, trackers and other callbacks still get them.
    with ExitStack() as stack:
        for callback in trainer.callback_handler.callbacks:
            if type(callback) in _PRINTERS and "on_log" not in vars(callback):
                on_log = partial(_print_without, unprinted, callback.on_log)
                stack.enter_context(temporarily_set_attributes(callback, on_log=on_log))
        yield


def _print_without(
    keys: Collection[str],
    on_log: Callable[..., None],
    *args: object,
    logs: dict[str, object],
    **kwargs: object,
) -> None:
    # The printer gets the entry itself and not a copy, since later callbacks must see its edits.
    hidden = {key: logs.pop(key) for key in keys if key in logs}
    on_log(*args, logs=logs, **kwargs)
    logs.update(hidden)


def install_timers(trainer: PluginTrainer) -> None:
    """Make the final report say how long evaluations and saves took."""
    install_wrappers(trainer, partial(_time_evaluation, trainer), partial(_time_model_save, trainer))


@wraps_method(TrainerLayer.TIMING, "evaluate", "predict")
def _time_evaluation(trainer: PluginTrainer, original: Method, /, *args: Any, **kwargs: Any) -> Any:
    with trainer.plugin.report.time_part("evaluation"):
        return original(*args, **kwargs)


@wraps_method(TrainerLayer.TIMING, "save_model")
def _time_model_save(trainer: PluginTrainer, original: Method, /, *args: Any, **kwargs: Any) -> Any:
    with trainer.plugin.report.time_part("checkpoints"):
        return original(*args, **kwargs)
