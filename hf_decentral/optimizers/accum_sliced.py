"""AccumAdam's step without a compiler.

It is a step of Adam whose new moments are thrown away. So torch's fused Adam kernel takes it, on scratch
copies of the moments. One batch of slices is finished before the next begins, which bounds the scratch
memory, and on a CPU keeps the slices in the cache.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from hf_decentral.optimizers.accum_rule import Operands, StepRule
from hf_decentral.sync.replicas.deferred import Tensors, add_averages, copy_for_sending

KERNEL_DEVICES = ("cpu", "cuda")
_CPU_BATCH = 1 << 17  # elements for each thread
_GPU_BATCH = 1 << 24  # elements; enough to hide the time that launching a kernel takes
_VECTOR = 32  # the most elements in a CPU's vector register


class _Batch(NamedTuple):
    """Slices that are updated together: the :attr:`Operands.tensors` of each, as columns."""

    params: Tensors
    gradients: Tensors
    means: Tensors
    squares: Tensors
    windows: Tensors
    sent: Tensors = ()
    received: Tensors = ()


def step_in_slices(rule: StepRule, parts: Sequence[Operands], foreach: bool) -> None:
    """Update flat operands of one device, dtype and kind of average.

    Args:
        foreach: whether small tensors share a batch.
    """
    first, average = parts[0].parameter, parts[0].average
    limit = _CPU_BATCH * torch.get_num_threads() if first.is_cpu else _GPU_BATCH
    # Once the average is applied its buffers are free, and they are in the cache.
    borrows_buffers = average is not None and average.received.dtype == first.dtype
    elements = 0 if borrows_buffers else sum(part.parameter.numel() for part in parts)
    scratch = first.new_empty(2 * min(limit, elements))
    step = torch.full((), rule.windows, dtype=torch.float32, device=first.device)
    for batch in _iterate_batches(parts, limit, foreach):
        if average is not None:
            add_averages(batch.params, batch.sent, batch.received, average.weight, average.adds_sent)
        gradients = batch.gradients
        if rule.l2:
            gradients = torch._foreach_add(gradients, batch.params, alpha=rule.l2)
        moments = (*batch.means, *batch.squares)
        copies = (*batch.sent, *batch.received) if borrows_buffers else _split_like(scratch, moments)
        torch._foreach_copy_(copies, moments)
        count = len(gradients)
        _run_adam(rule, [batch.params, gradients, copies[:count], copies[count:]], step)
        if average is not None:
            copy_for_sending(batch.params, batch.sent, batch.received, average.fills_received)
        _add_to_window(rule, batch, gradients)


def step_any_tensor(rule: StepRule, operands: Operands) -> None:
    """Update a parameter that Adam's kernel cannot take, because of its device, class or memory layout."""
    parameter, gradient, mean, square, _, average = operands
    if average is not None:
        average.add_to_parameter()
    if rule.l2:
        gradient = gradient.add(parameter, alpha=rule.l2)
    if rule.decay:
        parameter.mul_(1 - rule.rate * rule.decay)
    correction1 = 1 - rule.beta1**rule.windows
    correction2 = 1 - rule.beta2**rule.windows
    root = square.mul(rule.beta2 / correction2)
    root.addcmul_(gradient, gradient, value=(1 - rule.beta2) / correction2).sqrt_().add_(rule.eps)
    # m~ is added in its two parts, so that it needs no memory of its own.
    parameter.addcdiv_(mean, root, value=-rule.rate * rule.beta1 / correction1)
    parameter.addcdiv_(gradient, root, value=-rule.rate * (1 - rule.beta1) / correction1)
    if average is not None:
        average.copy_from_parameter()
    _add_to_window(rule, _Batch(*zip(operands.tensors)), (gradient,))


def _split_like(scratch: Tensor, tensors: Tensors) -> Tensors:
    """Return a part of ``scratch`` for each of these flat tensors."""
    lengths = [tensor.numel() for tensor in tensors]
    return scratch.split_with_sizes([*lengths, scratch.numel() - sum(lengths)])[:-1]


def _iterate_batches(parts: Sequence[Operands], limit: int, foreach: bool) -> Iterator[_Batch]:
    """Yield batches of at most ``limit`` elements."""
    rows: list[tuple[Tensor, ...]] = []
    filled = 0
    # By size, since a small tensor between two large ones would take a batch of its own.
    for part in sorted(parts, key=lambda part: part.parameter.numel()):
        for row in part.split(limit):
            length = row[0].numel()
            if rows and (filled + length > limit or not foreach):
                yield _Batch(*zip(*rows, strict=True))
                rows = []
                filled = 0
            rows.append(row)
            filled += length
    yield _Batch(*zip(*rows, strict=True))


def _run_adam(rule: StepRule, columns: list[Tensors], step: Tensor) -> None:
    """Run AdamW's kernel on the parameters, gradients, first and second moments in ``columns``."""
    params = columns[0]
    # A CPU rounds otherwise after the last full vector. Padding keeps an element's result independent of its
    # position, so that sharded, stacked and whole parameters agree bitwise.
    ragged = {k: p for k, p in enumerate(params) if p.numel() % _VECTOR and p.is_cpu}
    if ragged:
        columns = [
            [pad(x, (0, -x.numel() % _VECTOR)) if k in ragged else x for k, x in enumerate(column)]
            for column in columns
        ]
    moved, gradients, means, squares = columns
    torch._fused_adamw_(
        moved,
        gradients,
        means,
        squares,
        [],
        [step] * len(params),
        lr=rule.rate,
        beta1=rule.beta1,
        beta2=rule.beta2,
        weight_decay=rule.decay,
        eps=rule.eps,
        amsgrad=False,
        maximize=False,
    )
    for k, parameter in ragged.items():
        parameter.copy_(moved[k][: parameter.numel()])


def _add_to_window(rule: StepRule, batch: _Batch, gradients: Tensors) -> None:
    """Add the gradients to the window, and commit it to the moments if it is complete."""
    torch._foreach_add_(batch.windows, gradients, alpha=rule.share)
    if rule.commits:
        torch._foreach_mul_(batch.means, rule.beta1)
        torch._foreach_add_(batch.means, batch.windows, alpha=1 - rule.beta1)
        torch._foreach_mul_(batch.squares, rule.beta2)
        torch._foreach_addcmul_(batch.squares, batch.windows, batch.windows, value=1 - rule.beta2)
        torch._foreach_zero_(batch.windows)
