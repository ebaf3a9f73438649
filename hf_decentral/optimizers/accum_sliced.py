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

_CPU_BATCH = 1 << 17  # Each thread gets this many elements, which fit into its cache.
_GPU_BATCH = 1 << 24  # This many elements hide the time that launching a kernel takes.
_VECTOR = 32  # No CPU's vector register holds more elements.
_MIN_SHORT_BETA2 = 0.01  # The horizon "short" divides by beta2, so a smaller one takes the unfused step.


class _SliceBatch(NamedTuple):
    """Slices of parameters that are updated together. Each field lists one tensor for each slice."""

    params: Tensors
    gradients: Tensors
    exp_avgs: Tensors
    exp_avg_sqs: Tensors
    accum_grads: Tensors
    sent: Tensors = ()
    received: Tensors = ()


def step_in_slices(rule: StepRule, parts: Sequence[Operands], foreach: bool) -> None:
    """Update contiguous operands of one device, dtype and averaging key.

    Args:
        foreach: whether small tensors share a batch.
    """
    if rule.is_short and rule.beta2 < _MIN_SHORT_BETA2:
        for part in parts:
            step_unfused(rule, part)
        return

    first = parts[0].parameter
    average = parts[0].average
    limit = _CPU_BATCH * torch.get_num_threads() if first.is_cpu else _GPU_BATCH
    # Gossip's buffers make good scratch space: once the average is applied, they are free and in the cache.
    borrows_buffers = average is not None and average.received.dtype == first.dtype
    elements = 0 if borrows_buffers else sum(part.parameter.numel() for part in parts)
    scratch = first.new_empty(2 * min(limit, elements))
    adam_step = torch.full((), rule.window_number, dtype=torch.float32, device=first.device)

    for batch in _iterate_batches(parts, limit, foreach):
        if average is not None:
            add_averages(batch.params, batch.sent, batch.received, average.weight, average.adds_sent)

        gradients = batch.gradients
        if rule.l2_penalty:
            gradients = torch._foreach_add(gradients, batch.params, alpha=rule.l2_penalty)

        moments = (*batch.exp_avgs, *batch.exp_avg_sqs)
        copies = (*batch.sent, *batch.received) if borrows_buffers else _split_like(scratch, moments)
        count = len(gradients)
        if rule.is_short:
            _take_short_horizon_step(rule, batch, gradients, copies, adam_step)
        else:
            torch._foreach_copy_(copies, moments)
            _run_fused_adamw(rule, [batch.params, gradients, copies[:count], copies[count:]], adam_step)

        _add_to_window(rule, batch, gradients)
        if rule.is_short and rule.commits:
            _clamp_second_moments(batch.exp_avg_sqs, batch.exp_avgs, rule.floor, copies[:count])

        if average is not None:
            copy_for_sending(batch.params, batch.sent, batch.received, average.fills_received)


def step_unfused(rule: StepRule, operands: Operands) -> None:
    """Update a parameter that Adam's kernel cannot take, because of its device, class or memory layout."""
    parameter, gradient, exp_avg, exp_avg_sq, accum_grad, average = operands
    if average is not None:
        average.add_to_parameter()
    if rule.l2_penalty:
        gradient = gradient.add(parameter, alpha=rule.l2_penalty)
    if rule.decoupled_decay:
        parameter.mul_(1 - rule.lr * rule.decoupled_decay)

    momentum_weight, gradient_weight, correction1 = rule.compute_numerator_weights()
    correction2 = 1 - rule.beta2**rule.window_number
    denominator = exp_avg_sq.mul(rule.beta2 / correction2)
    if rule.is_short:
        denominator.addcmul_(accum_grad, accum_grad, value=(1 - rule.beta2) / correction2)
        denominator.clamp_(min=exp_avg.mul(rule.floor / correction2).mul_(exp_avg))
    denominator.addcmul_(gradient, gradient, value=(1 - rule.beta2) / correction2).sqrt_().add_(rule.eps)

    # The numerator's two terms are added one by one, so that their sum needs no memory.
    parameter.addcdiv_(exp_avg, denominator, value=-rule.lr * momentum_weight / correction1)
    parameter.addcdiv_(gradient, denominator, value=-rule.lr * gradient_weight / correction1)
    if rule.is_short:
        exp_avg.lerp_(gradient, 1 - rule.beta1)
    if average is not None:
        average.copy_from_parameter()

    _add_to_window(rule, _SliceBatch(*zip(operands.tensors)), (gradient,))
    if rule.is_short and rule.commits:
        exp_avg_sq.clamp_(min=exp_avg.mul(rule.floor).mul_(exp_avg))


def _split_like(scratch: Tensor, tensors: Tensors) -> Tensors:
    """Return consecutive parts of flat ``scratch`` in the shapes of these tensors."""
    parts: Tensors = _unflatten_dense_tensors(scratch, tensors)  # type: ignore[no-untyped-call]
    return parts


def _iterate_batches(parts: Sequence[Operands], limit: int, foreach: bool) -> Iterator[_SliceBatch]:
    """Yield batches of at most ``limit`` elements."""
    slices: list[tuple[Tensor, ...]] = []
    filled = 0
    for length, tensors in _iterate_slices(parts, limit):
        if slices and (filled + length > limit or not foreach):
            yield _SliceBatch(*zip(*slices, strict=True))
            slices = []
            filled = 0
        slices.append(tensors)
        filled += length
    yield _SliceBatch(*zip(*slices, strict=True))


def _iterate_slices(parts: Sequence[Operands], limit: int) -> Iterator[tuple[int, tuple[Tensor, ...]]]:
    """Yield the length and the tensors of each parameter, or of its slices if it exceeds ``limit``."""
    # The parameters are sorted by size, since a small tensor between two large ones would get its own batch.
    for part in sorted(parts, key=_count_elements):
        for tensors in part.split(limit):
            yield tensors[0].numel(), tensors


def _count_elements(part: Operands) -> int:
    return part.parameter.numel()


def _take_short_horizon_step(
    rule: StepRule, batch: _SliceBatch, gradients: Tensors, scratch: Tensors, step: Tensor
) -> None:
    """Update the parameters and their first moments under the horizon "short".

    Args:
        scratch: two tensors for each parameter. All the first ones come before all the second ones.
    """
    count = len(gradients)
    second_moments = scratch[:count]
    window_weight = 1 / rule.beta2 - 1  # Adam's kernel multiplies the sum by beta2.
    if step.is_cpu:  # A CPU is fastest with one pass over the memory, and a GPU with few kernels.
        for out, exp_avg_sq, window in zip(second_moments, batch.exp_avg_sqs, batch.accum_grads, strict=True):
            torch.addcmul(exp_avg_sq, window, window, value=window_weight, out=out)
    else:
        torch._foreach_copy_(second_moments, batch.exp_avg_sqs)
        torch._foreach_addcmul_(second_moments, batch.accum_grads, batch.accum_grads, value=window_weight)
    _clamp_second_moments(second_moments, batch.exp_avgs, rule.floor / rule.beta2, scratch[count:])

    momentum_weight, gradient_weight, correction = rule.compute_numerator_weights()
    total_weight = momentum_weight + gradient_weight
    beta1 = momentum_weight / total_weight
    # This factor replaces the kernel's bias correction by ours.
    scale = total_weight / correction * (1 - beta1**rule.window_number)
    adam_rule = rule._replace(beta1=beta1, lr=rule.lr * scale, decoupled_decay=rule.decoupled_decay / scale)
    _run_fused_adamw(adam_rule, [batch.params, gradients, batch.exp_avgs, second_moments], step)

    # The kernel has also added the gradient's Nesterov share to the first moment, which must not keep it.
    share = rule.nesterov_share
    torch._foreach_lerp_(batch.exp_avgs, gradients, -share * correction / (1 - share))


def _clamp_second_moments(exp_avg_sqs: Tensors, exp_avgs: Tensors, factor: float, scratch: Tensors) -> None:
    """Raise each second moment to at least ``factor`` times the square of the first."""
    torch._foreach_zero_(scratch)
    torch._foreach_addcmul_(scratch, exp_avgs, exp_avgs, value=factor)
    torch._foreach_maximum_(exp_avg_sqs, scratch)


def _run_fused_adamw(rule: StepRule, tensor_lists: list[Tensors], step: Tensor) -> None:
    """Run AdamW's kernel on four lists: the parameters, the gradients, and the first and second moments."""
    # A CPU rounds differently after the last full vector. Padding keeps an element's result independent of
    # its position, so that sharded, stacked and full parameters agree bitwise. The tensors that need padding
    # are joined, since padding each of many small ones takes longer than their update.
    needs_padding = [p.numel() % _VECTOR > 0 for p in tensor_lists[0]] if step.is_cpu else []
    lists_to_pad = [list(compress(tensors, needs_padding)) for tensors in tensor_lists]
    params_to_pad, _, exp_avgs_to_pad, _ = lists_to_pad
    if params_to_pad:
        is_aligned = [not flag for flag in needs_padding]
        tensor_lists = [
            [*compress(tensors, is_aligned), _join_and_pad(to_pad)]
            for tensors, to_pad in zip(tensor_lists, lists_to_pad, strict=True)
        ]

    params, gradients, exp_avgs, exp_avg_sqs = tensor_lists
    torch._fused_adamw_(
        params,
        gradients,
        exp_avgs,
        exp_avg_sqs,
        [],
        [step] * len(params),
        lr=rule.lr,
        beta1=rule.beta1,
        beta2=rule.beta2,
        weight_decay=rule.decoupled_decay,
        eps=rule.eps,
        amsgrad=False,
        maximize=False,
    )

    if params_to_pad:  # The kernel has updated their joined copy, which is last in each list.
        torch._foreach_copy_(params_to_pad, _split_like(params[-1], params_to_pad))
        if rule.is_short:
            torch._foreach_copy_(exp_avgs_to_pad, _split_like(exp_avgs[-1], exp_avgs_to_pad))


def _join_and_pad(tensors: Tensors) -> Tensor:
    """Return a flat copy of these tensors that fills whole vectors."""
    joined = torch.cat([tensor if tensor.dim() == 1 else tensor.flatten() for tensor in tensors])
    return pad(joined, (0, -len(joined) % _VECTOR))


def _add_to_window(rule: StepRule, batch: _SliceBatch, gradients: Tensors) -> None:
    """Add the gradients to the window's mean. At the window's end, move that mean into the moments."""
    torch._foreach_add_(batch.accum_grads, gradients, alpha=rule.window_share)
    if rule.commits and not rule.is_short:
        torch._foreach_mul_(batch.exp_avgs, rule.beta1)
        torch._foreach_add_(batch.exp_avgs, batch.accum_grads, alpha=1 - rule.beta1)
    if rule.commits:
        torch._foreach_mul_(batch.exp_avg_sqs, rule.beta2)
        torch._foreach_addcmul_(batch.exp_avg_sqs, batch.accum_grads, batch.accum_grads, value=1 - rule.beta2)
        torch._foreach_zero_(batch.accum_grads)
