"""Compile ``accum_formula.py`` into one kernel, which reads and writes each tensor once.

It includes a deferred average, the copy for sending, and the commit of a window. Its tensors are flat and its
scalars come in a tensor, so that neither a new shape nor a new learning rate compiles it again.

The step goes straight to Inductor, the backend of ``torch.compile``. That saves the frontend's checks in each
call, which take a tenth of the update's time. :class:`_Variant` and ``Operands.view_as_contiguous`` stand in
for them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from operator import attrgetter
from typing import NamedTuple

import torch
from torch import Tensor

from hf_decentral.optimizers.accum_formula import (
    Coefficients,
    average_with_neighbours,
    compute_coefficients,
    compute_step,
)
from hf_decentral.optimizers.accum_rule import Operands, StepRule, get_kernel_device, view_flat
from hf_decentral.optimizers.accum_sliced import step_in_slices
from hf_decentral.sync.replicas.deferred import DeferredAverage
from hf_decentral.utils.kernel_check import passes_check

logger = logging.getLogger(__name__)

MIN_ELEMENTS = {"cpu": 1 << 15, "cuda": 1 << 18}
"""The smallest tensor that repays a call of the kernel. Smaller ones are faster in a shared batch."""
BREAK_EVEN_UPDATES = {"cpu": 2e10, "cuda": 5e11}
"""The steps times elements from which the kernel saves more time than compiling it takes."""
_MAX_ELEMENTS = 1 << 30  # A GPU's kernel is compiled for indices of 32 bits.
_SAMPLE_ELEMENTS = (1 << 20) + 5  # The compiler tunes the kernel for the size of its sample.
_CHECKED_ELEMENTS = (1 << 18) + 3  # The check uses another size, since the kernel must take any.
_CHECKED_RULE = StepRule(
    lr=0.5,
    beta1=0.9,
    beta2=0.8,
    eps=1e-3,
    l2_penalty=0.1,
    decoupled_decay=0.2,
    window_share=0.5,
    window_number=2,
    commits=False,
    is_short=False,
    step=3,
    nesterov_share=0.15,
    floor=0.8,  # This floor is high enough to raise some of the sample's elements.
)
# Triton reads and writes 128 bits at once only if it knows that the length is a multiple of 16. So a GPU's
# kernel takes matrices of that width, and the last few elements of a tensor are updated without it.
_COLUMNS = {"cuda": 16}

_Kernel = Callable[..., object]

failures: dict[torch.device, str] = {}
"""Why compiling has failed, for each device on which it has."""


class _Variant(NamedTuple):
    """The device, dtypes and options for which a kernel is compiled."""

    device: torch.device
    dtype: torch.dtype
    received_dtype: torch.dtype | None  # It is None if the step applies no average.
    fills_received: bool
    is_short: bool


def is_large_enough_to_compile(tensor: Tensor) -> bool:
    """Return whether the kernel takes a tensor of this size and device."""
    device_type = get_kernel_device(tensor)
    return device_type is not None and tensor.numel() >= MIN_ELEMENTS[device_type]


def count_break_even_steps(params: Iterable[Tensor]) -> float:
    """Return in how many updates of these parameters the kernel saves its compile time."""
    # Every step calls this function, so it avoids a Python call for each tensor.
    smallest = min(MIN_ELEMENTS.values())
    trained = [p for p in params if p.numel() >= smallest and p.requires_grad]
    repaid_per_step = 0.0
    for device_type, is_on_device in (("cpu", attrgetter("is_cpu")), ("cuda", attrgetter("is_cuda"))):
        sizes = map(Tensor.numel, filter(is_on_device, trained))
        repaid_per_step += sum(
            [size / BREAK_EVEN_UPDATES[device_type] for size in sizes if size >= MIN_ELEMENTS[device_type]]
        )
    return 1 / repaid_per_step if repaid_per_step else float("inf")


def try_compiled_step(rule: StepRule, parts: Sequence[Operands]) -> bool:
    """Update contiguous operands of one device, dtype and averaging key; return False if compiling fails."""
    first = parts[0].parameter
    average = parts[0].average
    received_dtype = None if average is None else average.received.dtype
    fills_received = average is not None and average.fills_received
    variant = _Variant(first.device, first.dtype, received_dtype, fills_received, rule.is_short)
    kernels = _compile_kernels(variant)
    if kernels is not None:
        _run_kernel(kernels[rule.commits], rule, parts)
    return kernels is not None


def _run_kernel(kernel: _Kernel, rule: StepRule, parts: Sequence[Operands]) -> None:
    scalars = _pack_scalars(rule, parts[0])
    columns = _COLUMNS.get(scalars.device.type, 1)
    tails = []
    for part in parts:
        for chunk in part.split(_MAX_ELEMENTS):
            if chunk[0].numel() >= columns:
                kernel(scalars, *_view_as_matrices(chunk, columns))
        remainder = part.parameter.numel() % columns
        if remainder:
            tails.append(part.view_last_elements(remainder))
    if tails:
        step_in_slices(rule, tails, foreach=True)


def _view_as_matrices(tensors: Sequence[Tensor], columns: int) -> Sequence[Tensor]:
    """Return the complete rows of equally shaped, contiguous tensors; with one column, flat views."""
    if columns == 1:
        return view_flat(tensors)
    shape = (tensors[0].numel() // columns, columns)
    return [tensor.as_strided(shape, (columns, 1)) for tensor in tensors]


def _pack_scalars(rule: StepRule, operands: Operands) -> Tensor:
    """Return the kernel's scalars on the parameter's device, in the dtype in which it computes."""
    parameter = operands.parameter
    values = compute_coefficients(rule, operands.average)
    scalars = torch.tensor(values, dtype=torch.promote_types(parameter.dtype, torch.float32), device="cpu")
    if parameter.is_cuda:
        scalars = scalars.pin_memory()  # The host need not wait for a copy from pinned memory.
    return scalars.to(parameter.device, non_blocking=True)


def _step(commits: bool, variant: _Variant, scalars: Tensor, *tensors: Tensor) -> tuple[()]:
    """Update the :attr:`Operands.tensors` in place."""
    coefficients = Coefficients._make(scalars[k] for k in range(len(Coefficients._fields)))
    parameter, _, exp_avg, exp_avg_sq, accum_grad, *buffers = tensors
    x, g, m, v, a, *exchanged = (tensor.to(scalars.dtype) for tensor in tensors)
    if exchanged:
        x = average_with_neighbours(coefficients, x, *exchanged)
    x, m, v, a = compute_step(coefficients, x, g, m, v, a, is_short=variant.is_short, commits=commits)
    if commits or variant.is_short:
        exp_avg.copy_(m)
    if commits:
        exp_avg_sq.copy_(v)
    accum_grad.copy_(a)
    # The new weights also go into gossip's buffers, as in copy_for_sending().
    for target in (parameter, *(buffers if variant.fills_received else buffers[:1])):
        target.copy_(x)
    return ()  # Inductor demands a sequence of outputs


@cache
def _compile_kernels(variant: _Variant) -> dict[bool, _Kernel] | None:
    """Return checked kernels by whether they commit a window, or None after one warning for the device."""
    kernels = {}

    def matches_slices() -> bool:
        for commits in (False, True):
            rule = _CHECKED_RULE._replace(commits=commits, is_short=variant.is_short)
            kernels[commits] = _compile_step(variant, rule)
            if not _measure_kernel_error(kernels[commits], variant, rule) <= 1:  # The error may be NaN.
                return False
        return True

    if not passes_check(matches_slices, variant.device, failures, "AccumAdam steps without torch.compile"):
        return None
    logger.info("AccumAdam has compiled and checked its kernel on %s.", variant.device)
    return kernels


def _compile_step(variant: _Variant, rule: StepRule) -> _Kernel:
    """Return :func:`_step` compiled for tensors of any length; it takes the scalars and the tensors."""
    from torch import _inductor
    from torch.fx.experimental.proxy_tensor import make_fx

    if not torch.compile(lambda: torch.compiler.is_compiling(), backend="eager")():
        raise RuntimeError("torch.compile is disabled")
    sample = _make_sample(variant, _SAMPLE_ELEMENTS)
    columns = _COLUMNS.get(variant.device.type, 1)

    def step(*inputs: Tensor) -> tuple[()]:
        if columns > 1:  # Only the number of rows may vary between calls.
            torch._check(inputs[1].size(1) == columns)
        return _step(rule.commits, variant, *inputs)

    tensors = [tensor.detach() for tensor in _view_as_matrices(sample.tensors, columns)]
    graph = make_fx(step, tracing_mode="symbolic")(_pack_scalars(rule, sample), *tensors)
    inputs = [node.meta["val"] for node in graph.graph.find_nodes(op="placeholder")]
    kernel: _Kernel = _inductor.compile(graph, inputs)
    return kernel


def _measure_kernel_error(kernel: _Kernel, variant: _Variant, rule: StepRule) -> float:
    """Return a kernel's largest difference from the sliced step, as a share of the tolerance.

    Both run on random tensors, so that a failure harms no weights.
    """
    compiled, sliced = (_make_sample(variant, _CHECKED_ELEMENTS) for _ in range(2))
    _run_kernel(kernel, rule, [compiled])
    step_in_slices(rule, [sliced], foreach=True)
    # A GPU approximates roots, quotients and powers in float32, which adds up to about 16 epsilons. The
    # rule's smallest term makes thousands. Narrower dtypes hide both behind their own rounding.
    tolerance = (128 if variant.dtype.itemsize >= 4 else 16) * torch.finfo(variant.dtype).eps
    results = slice(7 if variant.fills_received else 6)  # An unfilled `received` is scratch space.
    pairs = zip(compiled.tensors[results], sliced.tensors[results], strict=True)
    return float(torch.stack([(ours - expected).abs().max() for ours, expected in pairs]).max()) / tolerance


def _make_sample(variant: _Variant, elements: int) -> Operands:
    """Return operands with values from 0.5 to 1.5, the same in every call."""
    generator = torch.Generator(variant.device).manual_seed(0)

    def make(dtype: torch.dtype) -> Tensor:
        return torch.rand(elements, generator=generator, dtype=dtype, device=variant.device).add_(0.5)

    parameter, gradient, exp_avg, exp_avg_sq, accum_grad = (make(variant.dtype) for _ in range(5))
    average = None
    if variant.received_dtype is not None:
        adds_sent = variant.received_dtype == variant.dtype
        buffers = make(variant.dtype), make(variant.received_dtype)
        average = DeferredAverage(parameter, *buffers, 0.5, adds_sent, variant.fills_received)
    return Operands(parameter, gradient, exp_avg, exp_avg_sq, accum_grad, average)
