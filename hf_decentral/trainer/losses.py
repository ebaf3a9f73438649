"""Define a Trainer's loss under gossip, gather it for the log, and warn if it grows with the processes."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import transformers.trainer
from torch import Tensor
from transformers import Trainer

from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.sync.gossip.clipping import shares_estimates
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.label_count import call_if_count_is_ignored
from hf_decentral.trainer.upstream import STOCK, is_defined_in
from hf_decentral.utils.log import warn_once_per_terminal
from hf_decentral.utils.patching import (
    Method,
    TrainerLayer,
    install_wrappers,
    temporarily_set_attributes,
    wraps_method,
)

# The weight of a step without labels. If no step has any, the log then shows 0, as the stock job's does.
_NO_LABELS = 1e-30
_FEW_LABELS = 1e-15


def install_for_gossip(trainer: PluginTrainer) -> None:
    """Give each token the same weight in a worker's training loss, and log only finite losses."""
    install_wrappers(trainer, partial(_estimate_token_count, trainer), partial(_compute_own_loss, trainer))


@wraps_method(TrainerLayer.GOSSIP_LOSS, "get_batch_samples")
def _estimate_token_count(trainer: PluginTrainer, original: Method, /, *args: Any, **kwargs: Any) -> Any:
    plugin = trainer.plugin
    if plugin.method_switch is not None:
        plugin.method_switch.begin_step()  # before the tokens are counted, which depends on the method
    if not plugin.handler.replicas_differ:  # method=auto may turn to gossip later
        return original(*args, **kwargs)
    # A step must not wait for the others' token counts. An evaluation gathers them, as the stock job does.
    with temporarily_set_attributes(trainer.args, average_tokens_across_devices=False):
        batches, count = original(*args, **kwargs)
    factor = trainer._loss_factor
    factor.counts_all_processes = False
    factor.label_share = None
    if not isinstance(count, Tensor) or not trainer.args.average_tokens_across_devices:
        return batches, count
    if not all(handle.recent_steps.is_used for handle in plugin.handles):
        return batches, count

    loss_methods = type(trainer).compute_loss, type(trainer).training_step
    handle = next(filter(shares_estimates, plugin.handles), None)
    if handle is not None and batches:
        samples = len(batches) * trainer._train_batch_size
        mean_count = handle.recent_steps.estimate_label_count(count, samples)
        if all(is_defined_in(method, (*STOCK, "trl.")) for method in loss_methods):
            factor.label_share = (count / mean_count).clamp(min=_NO_LABELS)
        count = mean_count
    # A subclass may divide by the count and not multiply by the processes, so it gets the stock job's.
    if loss_methods != (Trainer.compute_loss, Trainer.training_step):
        factor.counts_all_processes = True
        count = count * trainer.accelerator.num_processes
    return batches, count


@wraps_method(TrainerLayer.GOSSIP_LOSS, "training_step")
def _compute_own_loss(trainer: PluginTrainer, original: Method, /, *args: Any, **kwargs: Any) -> Any:
    if not trainer.plugin.handler.replicas_differ:
        return original(*args, **kwargs)
    factor = trainer._loss_factor
    # After a turn to gossip, Adam's moments and the log have followed the stock job's factor.
    keeps_factor = factor.ignores_count and trainer.plugin.method_switch is not None
    multiplies = factor.counts_all_processes or keeps_factor
    with temporarily_set_attributes(trainer.args, average_tokens_across_devices=multiplies):
        loss = original(*args, **kwargs)

    weight: Tensor | float = 1.0
    if trainer.args.logging_nan_inf_filter:
        # The Trainer's own filter repeats the losses since the last log entry, so a lasting NaN counts as 0.
        finite_loss = loss.nan_to_num(0.0, 0.0, 0.0)
        weight = finite_loss == loss
        loss = finite_loss
    if factor.label_share is not None and factor.uses_count:
        weight = weight * factor.label_share
    trainer._worker_metrics.record_loss_weight(weight)
    return loss


def correct_unlogged_loss(trainer: PluginTrainer) -> None:
    """Weight the losses since the last log entry for the final ``train_loss``, as in a log. Collective."""
    gather = trainer._make_desync_detecting_gather("the end of training")
    message = trainer._tr_loss.item(), trainer._worker_metrics.pop_loss_weight()
    losses, weights = zip(*gather(message), strict=True)
    if set(weights) != {1}:
        trainer._tr_loss.fill_(_average_losses(losses, weights))


def _average_losses(losses: Sequence[float], weights: Sequence[float]) -> float:
    return sum(losses) / sum(weights) if any(weights) else math.nan


@contextmanager
def gather_log_figures_once(
    trainer: PluginTrainer, loss: Tensor, gather: Gather, on_stock_gather: Callable[[], None]
) -> Iterator[list[float]]:
    """Yield each process's summed loss, unless none of its losses was finite. Collective.

    Inside the context, the stock Trainer's gathers of that loss and of the operation count are answered from
    the same message. Each would take a round trip for every other process.

    Args:
        on_stock_gather: is called when the stock Trainer's own code asks for the loss.
    """
    trl_metrics = getattr(trainer, "_deferred_metrics", None)
    if trl_metrics:
        gather = partial(trl_metrics.exchange_with, gather)
    metrics = trainer._worker_metrics
    plugin = trainer.plugin
    dropped = sum(handle.skipped for handle in plugin.handles)
    message = loss.item(), trainer.current_flos, metrics.pop_loss_weight(), dropped
    losses, flops, weights, dropped_by_process = zip(*gather(message), strict=True)
    # The processes of a worker drop an update together.
    metrics.dropped_updates = round(sum(dropped_by_process) * plugin.workers / plugin.processes)
    by_process = [
        total / weight for total, weight in zip(losses, weights, strict=True) if weight > _FEW_LABELS
    ]
    if set(weights) != {1}:
        losses = (_average_losses(losses, weights),) * len(losses)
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
        yield by_process


def watch_loss_factor(trainer: PluginTrainer) -> None:
    """Warn if this model's losses are multiplied by the world size, and keep that under ``method=auto``.

    With ``average_tokens_across_devices``, the Trainer assumes that the model has divided its loss by the
    token count of all processes, and multiplies by the world size to compensate. Many models return a plain
    local mean instead.
    """
    plugin = trainer.plugin
    args = trainer.args
    if plugin.settings.same_batch or not trainer.model_accepts_loss_kwargs:
        return
    if trainer.compute_loss_func or trainer.label_smoother:
        return
    if plugin.processes == 1 or not args.average_tokens_across_devices:
        return

    may_switch = plugin.method_switch is not None
    model = trainer.accelerator.unwrap_model(trainer.model, keep_torch_compile=False)
    if may_switch or plugin.handler.replicas_differ:
        factor = trainer._loss_factor
        call_if_count_is_ignored(
            model, trainer.model_wrapped, factor.note_ignored_count, factor.note_used_count
        )
    if type(trainer).compute_loss is not Trainer.compute_loss:
        return

    gossips = plugin.handler.replicas_differ and plugin.workers > 1 and not may_switch
    head = model.get_base_model() if hasattr(model, "get_base_model") else model
    effect = "Under gossip only the evaluation loss has that factor" if gossips else "That holds for this run"
    steps = args.gradient_accumulation_steps
    if steps > 1:
        effect += f". As in one process, the training loss is the sum of {steps} micro-batches, "
        effect += "not their mean"
    message = (
        f"{type(head).__name__} ignores num_items_in_batch, so under All-Reduce transformers multiplies "
        f"its training loss, evaluation loss and gradients by the {plugin.processes} processes. {effect}. "
        "To compare training losses, give --average_tokens_across_devices false."
    )
    if args.process_index == 0:
        call_if_count_is_ignored(model, trainer.model_wrapped, partial(warn_once_per_terminal, message))
