"""AccumAdam's step without a compiler.

It is a step of Adam whose new moments are thrown away. So torch's fused Adam kernel takes it, on scratch
copies of the moments. One batch of slices is finished before the next begins, which bounds the scratch
memory, and on a CPU keeps the slices in the cache.

Under the horizon "short", the kernel's beta1 also covers the further share of the gradient. It updates the
first moment in place, and that share is then taken out again, which is faster than a copy.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import compress
from typing import NamedTuple

import torch
from torch import Tensor
from torch._utils import _unflatten_dense_tensors
from torch.nn.functional import pad

from hf_decentral.optimizers.accum_rule import Operands, StepRule
from hf_decentral.sync.replicas.deferred import Tensors, add_averages, copy_for_sending

_CPU_BATCH = 1 << 17  # elements for each thread
_GPU_BATCH = 1 << 24  # elements; enough to hide the time that launching a kernel takes
_VECTOR = 32  # the most elements in a CPU's vector register
_LEAST_BETA2 = 0.01  # for the horizon "short", whose copy of the second moment is divided by it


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
    """Update lined-up operands of one device, dtype and kind of average.

    Args:
        foreach: whether small tensors share a batch.
    """
    if rule.is_short and rule.beta2 < _LEAST_BETA2:
        for part in parts:
            step_any_tensor(rule, part)
        return
    first = parts[0].parameter
    average = parts[0].average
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
        count = len(gradients)
        if rule.is_short:
            _take_short_step(rule, batch, gradients, copies, step)
        else:
            torch._foreach_copy_(copies, moments)
            _run_adam(rule, [batch.params, gradients, copies[:count], copies[count:]], step)
        _add_to_window(rule, batch, gradients)
        if rule.is_short and rule.commits:
            _raise_to_floor(batch.squares, batch.means, rule.floor, copies[:count])
        if average is not None:
            copy_for_sending(batch.params, batch.sent, batch.received, average.fills_received)


def step_any_tensor(rule: StepRule, operands: Operands) -> None:
    """Update a parameter that Adam's kernel cannot take, because of its device, class or memory layout."""
    parameter, gradient, mean, square, window, average = operands
    if average is not None:
        average.add_to_parameter()
    if rule.l2:
        gradient = gradient.add(parameter, alpha=rule.l2)
    if rule.decay:
        parameter.mul_(1 - rule.rate * rule.decay)
    old, new, correction1 = rule.compute_numerator()
    correction2 = 1 - rule.beta2**rule.windows
    root = square.mul(rule.beta2 / correction2)
    if rule.is_short:
        root.addcmul_(window, window, value=(1 - rule.beta2) / correction2)
        root.clamp_(min=mean.mul(rule.floor / correction2).mul_(mean))
    root.addcmul_(gradient, gradient, value=(1 - rule.beta2) / correction2).sqrt_().add_(rule.eps)
    # m~ is added in its two parts, so that it needs no memory of its own.
    parameter.addcdiv_(mean, root, value=-rule.rate * old / correction1)
    parameter.addcdiv_(gradient, root, value=-rule.rate * new / correction1)
    if rule.is_short:
        mean.lerp_(gradient, 1 - rule.beta1)
    if average is not None:
        average.copy_from_parameter()
    _add_to_window(rule, _Batch(*zip(operands.tensors)), (gradient,))
    if rule.is_short and rule.commits:
        square.clamp_(min=mean.mul(rule.floor).mul_(mean))


def _split_like(scratch: Tensor, tensors: Tensors) -> Tensors:
    """Return consecutive parts of flat ``scratch`` in the shapes of these tensors."""
    parts: Tensors = _unflatten_dense_tensors(scratch, tensors)  # type: ignore[no-untyped-call]
    return parts


def _iterate_batches(parts: Sequence[Operands], limit: int, foreach: bool) -> Iterator[_Batch]:
    """Yield batches of at most ``limit`` elements."""
    rows: list[tuple[Tensor, ...]] = []
    filled = 0
    for length, row in _iterate_rows(parts, limit):
        if rows and (filled + length > limit or not foreach):
            yield _Batch(*zip(*rows, strict=True))
            rows = []
            filled = 0
        rows.append(row)
        filled += length
    yield _Batch(*zip(*rows, strict=True))


def _iterate_rows(parts: Sequence[Operands], limit: int) -> Iterator[tuple[int, tuple[Tensor, ...]]]:
    """Yield the length and the tensors of each parameter, or of its slices if it exceeds ``limit``."""
    # By size, since a small tensor between two large ones would take a batch of its own.
    for part in sorted(parts, key=_count_elements):
        for piece in part.split(limit):
            yield piece[0].numel(), piece


def _count_elements(part: Operands) -> int:
    return part.parameter.numel()


def _take_short_step(
    rule: StepRule, batch: _Batch, gradients: Tensors, scratch: Tensors, step: Tensor
) -> None:
    """Update the parameters and their first moments under the horizon "short".

    Args:
        scratch: two tensors for each parameter, as two columns one after the other.
    """
    squares = scratch[: len(gradients)]
    window_weight = 1 / rule.beta2 - 1  # Adam's kernel multiplies the sum by beta2
    if step.is_cpu:  # one pass over the memory, where a GPU prefers few kernels
        for target, square, window in zip(squares, batch.squares, batch.windows, strict=True):
            torch.addcmul(square, window, window, value=window_weight, out=target)
    else:
        torch._foreach_copy_(squares, batch.squares)
        torch._foreach_addcmul_(squares, batch.windows, batch.windows, value=window_weight)
    _raise_to_floor(squares, batch.means, rule.floor / rule.beta2, scratch[len(gradients) :])
    old, new, correction = rule.compute_numerator()
    beta1 = old / (old + new)
    scale = (old + new) / correction * (1 - beta1**rule.windows)  # replaces the kernel's bias correction
    as_adam = rule._replace(beta1=beta1, rate=rule.rate * scale, decay=rule.decay / scale)
    _run_adam(as_adam, [batch.params, gradients, batch.means, squares], step)
    share = rule.nesterov_share
    torch._foreach_lerp_(batch.means, gradients, -share * correction / (1 - share))


def _raise_to_floor(squares: Tensors, means: Tensors, factor: float, scratch: Tensors) -> None:
    """Raise each second moment to at least ``factor`` times the square of the first."""
    torch._foreach_zero_(scratch)
    torch._foreach_addcmul_(scratch, means, means, value=factor)
    torch._foreach_maximum_(squares, scratch)


def _run_adam(rule: StepRule, columns: list[Tensors], step: Tensor) -> None:
    """Run AdamW's kernel on the parameters, gradients, first and second moments in ``columns``."""
    # A CPU rounds otherwise after the last full vector. Padding keeps an element's result independent of its
    # position, so that sharded, stacked and whole parameters agree bitwise. Such tensors are joined, since
    # padding each of many small ones takes longer than their update.
    is_ragged = [p.numel() % _VECTOR > 0 for p in columns[0]] if step.is_cpu else []
    ragged = [list(compress(column, is_ragged)) for column in columns]
    if ragged[0]:
        is_whole = [not flag for flag in is_ragged]
        columns = [
            [*compress(column, is_whole), _join_and_pad(others)]
            for column, others in zip(columns, ragged, strict=True)
        ]
    moved, gradients, means, squares = columns
    torch._fused_adamw_(
        moved,
        gradients,
        means,
        squares,
        [],
        [step] * len(moved),
        lr=rule.rate,
        beta1=rule.beta1,
        beta2=rule.beta2,
        weight_decay=rule.decay,
        eps=rule.eps,
        amsgrad=False,
        maximize=False,
    )
    if ragged[0]:
        torch._foreach_copy_(ragged[0], _split_like(moved[-1], ragged[0]))
        if rule.is_short:
            torch._foreach_copy_(ragged[2], _split_like(means[-1], ragged[2]))


def _join_and_pad(tensors: Tensors) -> Tensor:
    """Return a flat copy of these tensors that fills whole vectors."""
    joined = torch.cat([tensor if tensor.dim() == 1 else tensor.flatten() for tensor in tensors])
    return pad(joined, (0, -len(joined) % _VECTOR))


def _add_to_window(rule: StepRule, batch: _Batch, gradients: Tensors) -> None:
    """Add the gradients to the window, and commit it to the moments that have one if it is complete."""
    torch._foreach_add_(batch.windows, gradients, alpha=rule.share)
    if rule.commits and not rule.is_short:
        torch._foreach_mul_(batch.means, rule.beta1)
        torch._foreach_add_(batch.means, batch.windows, alpha=1 - rule.beta1)
    if rule.commits:
        torch._foreach_mul_(batch.squares, rule.beta2)
        torch._foreach_addcmul_(batch.squares, batch.windows, batch.windows, value=1 - rule.beta2)
        torch._foreach_zero_(batch.windows)
