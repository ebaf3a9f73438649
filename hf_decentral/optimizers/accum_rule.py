"""The tensors and scalars of one AccumAdam step, which its compiled and its sliced form share."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from hf_decentral.optimizers import SHORT, STEP_SCALE, get_window
from hf_decentral.sync.replicas.deferred import DeferredAverage
from hf_decentral.sync.replicas.moment_floor import compute_moment_bound
from hf_decentral.sync.replicas.parameters import is_dtensor, is_non_overlapping_and_dense, to_local

NESTEROV_SHARE = 0.15
"""The share of the newest gradient that a step takes beside the first moment, under the horizon "short"."""
NESTEROV_SHARE_16_BIT = 0.3
"""That share for 16-bit weights. They round short steps away, so theirs stay as long as the paper's."""
MOMENTS = ("exp_avg", "exp_avg_sq", "accum_grad")
"""The keys of a parameter's state that have its shape. The only other key is ``"step"``."""
PLAIN_CLASSES = frozenset((Tensor, nn.Parameter))
get_mixing = attrgetter("weight", "adds_sent", "fills_received", "received.dtype")
"""Returns what must be equal for two deferred averages to be applied together."""

State = dict[str, Tensor]


class StepRule(NamedTuple):
    """The scalars of a param group's step."""

    rate: float
    beta1: float
    beta2: float
    eps: float
    l2: float
    decay: float  # decoupled, as a multiple of `rate`
    share: float  # 1 / s
    windows: int  # k
    commits: bool
    is_short: bool  # the first moment is Adam's, and `beta1` its decay in one step
    step: int  # t
    nesterov_share: float  # f
    floor: float  # 1 / K: under the horizon "short", the second moment is at least this times m^2

    @classmethod
    def for_step(cls, step: int, group: Mapping[str, Any], decoupled: bool, is_16_bit: bool) -> StepRule:
        """Compute the scalars of a param group's weights for the 1-based ``step``."""
        accum = get_window(group, step)
        decay = float(group["weight_decay"])
        scale = group.get(STEP_SCALE, 1.0)
        is_short = group["horizon"] == SHORT
        power = 1 if group["horizon"] == "windows" else accum
        beta1, beta2 = map(float, group["betas"])
        return cls(
            rate=float(group["lr"]) * scale,
            beta1=beta1 if is_short else beta1**power,
            beta2=beta2**power,
            eps=float(group["eps"]),
            l2=0.0 if decoupled else decay,
            decay=decay / scale if decoupled else 0.0,
            share=1 / accum,
            windows=-(-step // accum),
            commits=step % accum == 0,
            is_short=is_short,
            step=step,
            nesterov_share=NESTEROV_SHARE_16_BIT if is_16_bit else NESTEROV_SHARE,
            floor=1 / compute_moment_bound(beta1, beta2),
        )

    def compute_numerator(self) -> tuple[float, float, float]:
        """Return ``old``, ``new`` and ``correction`` of the step's numerator.

        The numerator is ``(old * m + new * g) / correction``, with the first moment from before this step.
        """
        if not self.is_short:
            return self.beta1, 1 - self.beta1, 1 - self.beta1**self.windows
        correction = 1 - self.beta1**self.step
        rest = 1 - self.nesterov_share
        return rest * self.beta1, rest * (1 - self.beta1) + self.nesterov_share * correction, correction


class Operands(NamedTuple):
    """The tensors of a parameter's update."""

    parameter: Tensor
    gradient: Tensor
    mean: Tensor
    square: Tensor
    window: Tensor
    average: DeferredAverage | None

    @property
    def tensors(self) -> tuple[Tensor, ...]:
        """The first five fields, and then what was sent and received, if there is an average."""
        return self[:5] if self.average is None else (*self[:5], self.average.sent, self.average.received)

    def line_up(self) -> Operands | None:
        """Return the local tensors as contiguous ones of one shape, or None if their layouts differ.

        Most tensors are taken as they are. Views of them would cost the host more time than the update.
        """
        tensors = self.tensors
        first = self.parameter
        if is_dtensor(first):
            if any(getattr(tensor, "placements", None) != first.placements for tensor in tensors[:5]):
                return None
            tensors = tuple(map(to_local, tensors))
        first = tensors[0]
        if not PLAIN_CLASSES.issuperset(map(type, tensors)):
            return None
        dtype = first.dtype
        shape = first.shape
        for tensor in tensors[1:5]:
            if tensor.dtype != dtype or tensor.shape != shape:
                return None
        if not all(map(torch.Tensor.is_contiguous, tensors)):
            is_alike = all(tensor.stride() == first.stride() for tensor in tensors)  # as in channels-last
            if not (is_alike and is_non_overlapping_and_dense(first)):
                return None
        elif shape and 1 not in shape:  # else they may differ in strides, which a GPU's kernels compare
            return self if first is self.parameter else self._replace_tensors(tensors)
        return self._replace_tensors(view_flat(tensors))

    def take_last(self, count: int) -> Operands:
        """Return flat views of the last ``count`` elements of lined-up operands."""
        return self._replace_tensors(tensor[-count:] for tensor in view_flat(self.tensors))

    def _replace_tensors(self, tensors: Iterable[Tensor]) -> Operands:
        parameter, gradient, mean, square, window, *exchanged = tensors
        average = self.average
        if average is not None:
            sent, received = exchanged
            average = DeferredAverage(parameter, sent, received, *average[3:])
        return Operands(parameter, gradient, mean, square, window, average)

    def split(self, length: int) -> Iterable[tuple[Tensor, ...]]:
        """Return lined-up :attr:`tensors` whole, or as flat slices of at most ``length`` elements."""
        size = self.parameter.numel()
        if size <= length:
            return [self.tensors]
        lengths = [min(length, size - begin) for begin in range(0, size, length)]
        return zip(*(tensor.split_with_sizes(lengths) for tensor in view_flat(self.tensors)), strict=True)


def get_kernel_device(tensor: Tensor) -> str | None:
    """Return the type of a tensor's device if the kernels run there. Reading ``device.type`` is slower."""
    return "cuda" if tensor.is_cuda else "cpu" if tensor.is_cpu else None


def view_flat(tensors: Sequence[Tensor]) -> Sequence[Tensor]:
    """Return the elements of equally shaped tensors without gaps, in the order of their memory."""
    if tensors[0].dim() == 1:
        return tensors
    size = (tensors[0].numel(),)
    return [tensor.as_strided(size, (1,)) for tensor in tensors]
