"""Connect a Trainer to loop.py, which is imported only when the Trainer evaluates."""

from __future__ import annotations

from functools import partial
from typing import Any

from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.utils.method_wrappers import Method, TrainerLayer, install_wrappers, wraps_method


def install_evaluation_loop(trainer: PluginTrainer) -> None:
    """Make ``evaluation_loop`` run with few exchanges between hosts."""
    # This is no override, since Unsloth and axolotl read the method's source and replace it in the class.
    install_wrappers(trainer, partial(_run_evaluation_loop, trainer))


@wraps_method(TrainerLayer.LOCKSTEP, "evaluation_loop")
def _run_evaluation_loop(trainer: PluginTrainer, original: Method, /, *args: Any, **kwargs: Any) -> Any:
    from hf_decentral.trainer.evaluation.loop import run_evaluation_loop

    return run_evaluation_loop(trainer, original, *args, **kwargs)
