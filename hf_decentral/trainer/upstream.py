"""Check that the methods of transformers' Trainer that this package overrides still exist.

Most are private. If one were renamed, its override would never run, and nothing would fail.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import transformers
from transformers import Trainer

from hf_decentral.errors import LaunchError
from hf_decentral.log import warn_once

# The base of our mixin. Type checkers see a Trainer; at run time the concrete class chooses which one.
if TYPE_CHECKING:
    TrainerMixin = Trainer
else:
    TrainerMixin = object
StockTrainer = Trainer  # for modules that load after hf_decentral.run has replaced that name

OVERRIDDEN = (
    *("create_accelerator_and_postprocess", "get_optimizer_cls_and_kwargs", "create_optimizer"),
    *("set_initial_training_values", "_init_training_state", "_prepare_for_training", "_run_epoch"),
    *("_get_dataloader", "get_batch_samples", "_get_num_items_in_batch", "_finalize_training"),
    *("_maybe_log_save_evaluate", "_evaluate", "evaluation_loop", "log", "train"),
    *("_save", "_save_checkpoint", "_save_optimizer_and_scheduler", "_save_rng_state"),
    *("_load_from_checkpoint", "_load_optimizer_and_scheduler", "_load_scaler", "_load_rng_state"),
    *("save_model", "_push_from_checkpoint", "_load_best_model"),
)


def check_overridden_methods_exist() -> None:
    """Raise a LaunchError if the installed Trainer lacks a method that ours overrides."""
    if missing := [name for name in OVERRIDDEN if not hasattr(Trainer, name)]:
        raise LaunchError(
            f"the Trainer of transformers {transformers.__version__} has no {', '.join(missing)}",
            "expected these methods, through which hf_decentral keeps the workers synchronized",
            "install a newer hf-decentral, or the version of transformers in its constraints.txt",
        )


def warn_if_loss_is_divided_twice(trainer: Trainer) -> None:
    """Warn if Accelerate divides the loss by the accumulation steps after the Trainer has, as in 5.3."""
    steps = trainer.accelerator.gradient_accumulation_steps
    if steps > 1 and not trainer.is_deepspeed_enabled:
        warn_once(
            f"The Trainer of transformers {transformers.__version__} makes accumulated gradients {steps} "
            "times too small, also without hf_decentral. That affects clipping and SGD; upgrade transformers."
        )


def check_accelerate_prepares_model(trainer: Trainer) -> None:
    """Raise a LaunchError if transformers distributes the model itself, which bypasses our hooks."""
    if getattr(trainer, "is_distributed_loading_by_transformers", False):
        raise LaunchError(
            "the model was loaded with distributed_config=, so transformers averages its gradients",
            "gossip and quantized All-Reduce need a model that Accelerate prepares",
            "load it without that argument, and shard it by FSDP2 in the launch file; or use the "
            "topology allreduce with plain averaging",
        )
