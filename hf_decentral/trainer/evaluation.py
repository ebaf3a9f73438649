"""Run a Trainer's ``evaluation_loop`` so that its metrics do not depend on the number of workers."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from hf_decentral import features
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.upstream import STOCK, is_defined_in, is_method_defined_in
from hf_decentral.utils.patching import Method, TrainerLayer, wraps_method


# This is no override, since Unsloth and axolotl read the method's source and replace it in the class.
@wraps_method(TrainerLayer.LOCKSTEP, "evaluation_loop")
def run_evaluation_loop(
    trainer: PluginTrainer, original: Method, /, dataloader: Any, *args: Any, **kwargs: Any
) -> Any:
    """Run ``evaluation_loop`` with the results of DDP, or under ``same_batch`` of a single process."""

    def loop(loader: Any) -> Any:
        return original(loader, *args, **kwargs)

    if not trainer.plugin.settings.same_batch:
        return _evaluate_as_ddp(trainer, loop, dataloader)
    if trainer.plugin.processes == 1:
        return loop(dataloader)
    unsharded = features.find_unsharded_loader(trainer, dataloader, _has_stock_gather(trainer))
    if unsharded is None:
        return _evaluate_as_ddp(trainer, loop, dataloader)
    output = features.evaluate_as_one_process(trainer, loop, unsharded)
    trainer.callback_handler.eval_dataloader = dataloader  # A callback may gather this loader's batches.
    return output


def _evaluate_as_ddp(trainer: PluginTrainer, loop: Callable[[Any], Any], dataloader: Any) -> Any:
    """Run ``evaluation_loop`` so that the samples that pad the last batch do not count."""
    accelerator = trainer.accelerator
    if not _has_stock_gather(trainer):
        return loop(dataloader)
    # Seq2SeqTrainer counts the samples that pad the last batch, so metrics would depend on the world size.
    trainer.gather_function = partial(
        accelerator.gather_for_metrics, use_gather_object=trainer.args.eval_use_gather_object
    )
    is_stock_loop = is_method_defined_in(trainer, "evaluation_loop", ())
    if trainer.plugin.processes > 1 and is_stock_loop and features.is_installed("evaluation"):
        return features.evaluate_in_rounds(trainer, loop, dataloader)
    return loop(dataloader)


def _has_stock_gather(trainer: PluginTrainer) -> bool:
    """Return whether ``gather_function`` is Accelerate's; a script's own may keep results on their worker."""
    function = getattr(trainer.gather_function, "func", trainer.gather_function)
    stock_gathers = (trainer.accelerator.gather, trainer.accelerator.gather_for_metrics)
    return function in stock_gathers or is_defined_in(function, ("accelerate.", *STOCK))
