"""Gather the loss that a Trainer logs, and warn if it is multiplied by the number of processes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import transformers.trainer
from torch import Tensor
from transformers import Trainer

from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.label_count import call_if_count_is_ignored
from hf_decentral.utils.log import warn_once_per_terminal
from hf_decentral.utils.patching import temporarily_set_attributes


@contextmanager
def gather_log_figures_once(
    trainer: Trainer, loss: Tensor, gather: Gather, on_stock_gather: Callable[[], None]
) -> Iterator[list[float]]:
    """Yield each process's summed loss. Collective.

    Inside the context, the stock Trainer's gathers of that loss and of the operation count are answered from
    the same message. Each would take a round trip for every other process.

    Args:
        on_stock_gather: is called when the stock Trainer's own code asks for the loss.
    """
    trl_metrics = getattr(trainer, "_deferred_metrics", None)
    if trl_metrics:
        gather = partial(trl_metrics.exchange_with, gather)
    losses, flops = zip(*gather((loss.item(), trainer.current_flos)), strict=True)
    stock = dict(vars(transformers.trainer))
    version = loss._version
    is_counted = False

    def gather_loss(tensors: object, *args: Any, **kwargs: Any) -> Any:
        on_stock_gather()
        if tensors is not loss or loss._version != version:  # A subclass may have changed the loss.
            return stock["nested_gather"](tensors, *args, **kwargs)
        return loss.new_tensor(losses)

    def gather_flops(scalars: list[float], *args: Any, **kwargs: Any) -> Any:
        nonlocal is_counted
        # A checkpoint gathers the operation count again, and needs a real gather.
        if is_counted or scalars != [trainer.current_flos]:
            return stock["distributed_broadcast_scalars"](scalars, *args, **kwargs)
        is_counted = True
        return torch.tensor(flops)

    with temporarily_set_attributes(
        transformers.trainer, nested_gather=gather_loss, distributed_broadcast_scalars=gather_flops
    ):
        yield list(losses)


def warn_if_loss_scaled_by_world_size(trainer: PluginTrainer) -> None:
    """Warn if this model's losses are multiplied by the world size under All-Reduce, but not under gossip.

    With ``average_tokens_across_devices``, the Trainer assumes that the model has divided its loss by the
    token count of all processes, and multiplies by the world size to compensate. Many models return a plain
    local mean instead.
    """
    plugin = trainer.plugin
    args = trainer.args
    if plugin.settings.same_batch or not trainer.model_accepts_loss_kwargs:
        return
    overrides_loss = type(trainer).compute_loss is not Trainer.compute_loss
    if overrides_loss or trainer.compute_loss_func or trainer.label_smoother:
        return
    gossips = plugin.handler.replicas_differ and plugin.workers > 1
    if plugin.processes == 1 or args.process_index or not (gossips or args.average_tokens_across_devices):
        return

    model = trainer.accelerator.unwrap_model(trainer.model, keep_torch_compile=False)
    head = model.get_base_model() if hasattr(model, "get_base_model") else model
    effect = "Gossip has no such factor" if gossips else "That holds for this run"
    steps = args.gradient_accumulation_steps
    if steps > 1:
        effect += f". As in one process, the training loss is the sum of {steps} micro-batches, "
        effect += "not their mean"
    message = (
        f"{type(head).__name__} ignores num_items_in_batch, so under All-Reduce transformers multiplies "
        f"its training loss, evaluation loss and gradients by the {plugin.processes} processes. {effect}. "
        "To compare losses, run All-Reduce with --average_tokens_across_devices false."
    )
    call_if_count_is_ignored(model, trainer.model_wrapped, partial(warn_once_per_terminal, message))
