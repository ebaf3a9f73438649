"""Warn if the stock Trainer multiplies a model's loss by the number of processes."""

from __future__ import annotations

from torch import nn
from transformers import Trainer

from hf_decentral.log import warn_once
from hf_decentral.trainer.interface import PluginTrainer


def warn_if_loss_scaled_by_world_size(trainer: PluginTrainer) -> None:
    """Warn if this model's logged loss is multiplied by the world size under All-Reduce, but not under
    gossip.

    With ``average_tokens_across_devices``, the Trainer assumes that the model has divided its loss by the
    token count of all processes, and multiplies by the world size to compensate. Many models return a plain
    local mean instead.
    """
    plugin, args = trainer.plugin, trainer.args
    own_loss = trainer.compute_loss_func or trainer.label_smoother or not trainer.model_accepts_loss_kwargs
    if own_loss or type(trainer).compute_loss is not Trainer.compute_loss:
        return
    gossips = plugin.handler.replicas_differ and plugin.workers > 1
    if plugin.processes == 1 or args.process_index or not (gossips or args.average_tokens_across_devices):
        return
    model = trainer.accelerator.unwrap_model(trainer.model, keep_torch_compile=False)
    model = model.get_base_model() if hasattr(model, "get_base_model") else model
    if ignores_num_items_in_batch(model):
        here = "This run logs the true mean" if gossips else "That holds for this run"
        warn_once(
            f"{type(model).__name__} ignores num_items_in_batch, so under All-Reduce transformers multiplies "
            f"its training loss and gradients by the {plugin.processes} processes. {here}. To compare "
            "losses, run All-Reduce with --average_tokens_across_devices false."
        )


def ignores_num_items_in_batch(model: nn.Module) -> bool:
    """Return whether a model is known to ignore ``num_items_in_batch``, as BERT and T5 do."""
    from hf_decentral.balance.heads import Divisor, find_divisor

    return find_divisor(model) is Divisor.LABELS
