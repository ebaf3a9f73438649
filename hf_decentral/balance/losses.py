"""Count the labels of a batch, and find out by experiment how a loss may be split."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.parallel import DistributedDataParallel
from torch.overrides import TorchFunctionMode

from hf_decentral.balance.reader import GlobalBatch, GlobalBatchReader
from hf_decentral.balance.shares import LossReduction, RowRange
from hf_decentral.seeding import use_temporary_seed

_IGNORED_LABEL = -100


def count_labels(inputs: Any, skip_first_label: bool) -> float | None:
    """Return the number of ``labels`` that are not -100, or None if the inputs have no such tensor.

    Args:
        skip_first_label: whether the loss leaves out each row's first label, as that of a causal language
            model does.
    """
    if not isinstance(inputs, Mapping):
        return None
    labels = inputs.get("shift_labels", inputs.get("labels"))
    if not isinstance(labels, Tensor):
        return None
    if skip_first_label and "shift_labels" not in inputs:
        labels = labels[..., 1:]
    return float(labels.ne(_IGNORED_LABEL).sum())


def find_min_trainable_batch_size(models: Sequence[nn.Module]) -> int:
    """Return the fewest rows that the models can train on: BatchNorm needs two."""
    return 1 + contains_module_of_type(models, _BatchNorm)


def contains_module_of_type(models: Sequence[nn.Module], module_type: type) -> bool:
    """Return whether any of the models contains a module of this class."""
    return any(isinstance(module, module_type) for model in models for module in model.modules())


def get_loss_probe_batch_size(step: GlobalBatch, min_rows: int) -> int:
    """Return the rows of a trial: few, as all wait for the slowest worker, but enough for unequal parts."""
    return min(max(step.micro_batch_sizes), 3 * min_rows)


def load_loss_probe_batches(reader: GlobalBatchReader, step: GlobalBatch, min_rows: int) -> list[Any]:
    """Return the inputs of a few of a step's rows and, if they can be split, of two parts of them."""
    rows = max(step.batches, key=len)[: get_loss_probe_batch_size(step, min_rows)]
    size, cut = len(rows), min_rows
    ranges = [RowRange(0, 0, size), RowRange(1, 0, size)]
    ranges += [RowRange(0, 0, cut), RowRange(0, cut, size)] if size >= 2 * cut else []
    trial = GlobalBatch([rows, rows], {})
    reader.load_missing_row_ranges(trial, ranges)
    whole, again, *parts = (trial.loaded[part] for part in ranges)
    if parts and _is_collator_random(whole, again, size):  # such as masks drawn by the collator
        parts = [{name: x[span] for name, x in whole.items()} for span in (slice(cut), slice(cut, size))]
    return [whole, *parts]


def _is_collator_random(inputs: Any, collated_again: Any, batch_size: int) -> bool:
    """Return whether the collator is random, so that only slices of one result can be compared with it."""
    return (
        isinstance(inputs, Mapping)
        and all(isinstance(x, Tensor) and x.shape[:1] == (batch_size,) for x in inputs.values())
        and not all(torch.equal(inputs[name], collated_again[name]) for name in inputs)
    )


def infer_loss_reduction(
    losses: Sequence[float], labels: Sequence[float | None], rows: Sequence[int], tolerance: float
) -> LossReduction | None:
    """Return the first way of combining two parts' losses that gives the loss of the whole micro-batch.

    Return None if that loss is not finite, or too small to tell.

    Args:
        losses: of the whole, and of its parts.
        labels, rows: of the parts.
    """
    if not tolerance < abs(losses[0]) < math.inf:
        return None
    counts = [size if count is None else count for size, count in zip(rows, labels, strict=True)]
    candidates = {
        LossReduction.SUM: [1.0, 1.0],
        LossReduction.MEAN_OVER_LABELS: [count / (sum(counts) or 1) for count in counts],
        LossReduction.MEAN_OVER_ROWS: [size / sum(rows) for size in rows],
    }
    for reduction, weights in candidates.items():
        combined = sum(weight * loss for weight, loss in zip(weights, losses[1:], strict=True) if weight)
        if math.isclose(combined, losses[0], rel_tol=tolerance, abs_tol=tolerance / 10):
            return reduction
    return LossReduction.INDIVISIBLE


class ClassWeightedLossDetector(TorchFunctionMode):
    """Notices, inside a ``with`` block, a loss that is divided by the class weights of its batch."""

    found = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func in (nn.functional.cross_entropy, nn.functional.nll_loss):
            self.found |= kwargs.get("weight") is not None and kwargs.get("reduction", "mean") == "mean"
        return func(*args, **kwargs)


def calls_any_collective(function: Callable[[], object]) -> bool:
    """Call ``function``, and return whether it used torch.distributed's default group."""
    group: Any = dist.group.WORLD
    before = group and group._get_sequence_number_for_group()
    function()
    return bool(group and group._get_sequence_number_for_group() != before)


@contextmanager
def preserve_training_state(model: nn.Module, device: torch.device) -> Iterator[None]:
    """Allow forward passes that leave no trace in the model's modes and buffers, or in random generators."""
    modes = {module: module.training for module in model.modules()}
    # Large integer buffers are quantized weights, which a forward pass does not change.
    buffers = [(b, b.clone()) for b in model.buffers() if b.is_floating_point() or b.numel() < 1 << 16]
    syncs = {m: m.require_forward_param_sync for m in modes if isinstance(m, DistributedDataParallel)}
    devices = [] if device.type in ("cpu", "mps") else [device]
    try:
        for wrapper in syncs:
            wrapper.require_forward_param_sync = False
        with (
            torch.no_grad(),
            torch.random.fork_rng(devices, device_type=device.type if devices else "cpu"),
            use_temporary_seed(0),
            torch.compiler.set_stance("force_eager"),
        ):
            yield
    finally:
        for module, training in modes.items():
            module.training = training
        for wrapper, sync in syncs.items():
            wrapper.require_forward_param_sync = sync
        for buffer, value in buffers:
            buffer.data.copy_(value)
