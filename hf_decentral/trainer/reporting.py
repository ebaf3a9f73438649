"""Add the workers' metrics to a Trainer's log, and time its evaluations and saves for the final report."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from hf_decentral.trainer.console import hide_from_console
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.utils.method_wrappers import Method, TrainerLayer, install_wrappers, wraps_method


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
    with hide_from_console(trainer.callback_handler.callbacks, unprinted):
        yield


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
