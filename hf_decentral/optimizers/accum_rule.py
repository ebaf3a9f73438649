"""The tensors and scalars of one AccumAdam step, which its compiled and its sliced form share."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from hf_decentral.optimizers import ACCUM_WARMUP, SHORT, STEP_SCALE
from hf_decentral.sync.replicas.deferred import DeferredAverage
from hf_decentral.sync.replicas.moment_floor import compute_moment_bound
from hf_decentral.sync.replicas.parameters import is_dtensor, is_non_overlapping_and_dense, to_local

NESTEROV_SHARE = 0.15
"""The share of the newest gradient that a step takes beside the first moment, under the horizon "short"."""
NESTEROV_SHARE_16_BIT = 0.3
"""That share for 16-bit weights. They round short steps away, so theirs stay as long as the paper's."""
MOMENTS = ("exp_avg", "exp_avg_sq", "accum_grad")
"""The keys of a parameter's state that have its shape. The only other key is ``"step"``."""
PLAIN_TENSOR_CLASSES = frozenset((Tensor, nn.Parameter))
get_averaging_key = attrgetter("weight", "adds_sent", "fills_received", "received.dtype")
"""Returns what must be equal for two deferred averages to be applied together."""

State = dict[str, Tensor]


def get_window(group: Mapping[str, Any], step: float = math.inf) -> int:
    """Return the length of a param group's window at a 1-based step, which is always 1 for Adam."""
    return 1 if step <= group.get(ACCUM_WARMUP, 0) else int(group.get("accum", 1))


class StepRule(NamedTuple):
    """The scalars of a param group's step. The letters are those of the formulas in ``accum_adam.py``.

    Attributes:
        l2_penalty: the weight decay that is added to the gradient.
        decoupled_decay: the weight decay that shrinks the parameter by ``lr * decoupled_decay``.
        window_share: ``1 / s``, the weight of one gradient in the window's mean.
        window_number: ``k``, the 1-based number of the current window.
        commits: whether this step ends a window, whose mean then enters the moments.
        is_short: whether the horizon is "short". The first moment is then Adam's, and decays in every step.
        step: ``t``, the 1-based number of the step.
        nesterov_share: ``f``, the extra weight of the newest gradient under the horizon "short".
        floor: ``1 / K``. Under the horizon "short", the second moment is at least ``floor * m^2``.
    """

    lr: float
    beta1: float
    beta2: float
    eps: float
    l2_penalty: float
    decoupled_decay: float
    window_share: float
    window_number: int
    commits: bool
    is_short: bool
    step: int
    nesterov_share: float
    floor: float

    @classmethod
    def for_step(cls, step: int, group: Mapping[str, Any], decoupled: bool, is_16_bit: bool) -> StepRule:
        """Compute the scalars of a param group's weights for the 1-based ``step``."""
        accum = get_window(group, step)
        weight_decay = float(group["weight_decay"])
        step_scale = group.get(STEP_SCALE, 1.0)
        is_short = group["horizon"] == SHORT
        beta_exponent = 1 if group["horizon"] == "windows" else accum
        beta1, beta2 = map(float, group["betas"])
        return cls(
            lr=float(group["lr"]) * step_scale,
            beta1=beta1 if is_short else beta1**beta_exponent,
            beta2=beta2**beta_exponent,
            eps=float(group["eps"]),
            l2_penalty=0.0 if decoupled else weight_decay,
            decoupled_decay=weight_decay / step_scale if decoupled else 0.0,
            window_share=1 / accum,
            window_number=math.ceil(step / accum),
            commits=step % accum == 0,
            is_short=is_short,
            step=step,
            nesterov_share=NESTEROV_SHARE_16_BIT if is_16_bit else NESTEROV_SHARE,
            floor=1 / compute_moment_bound(beta1, beta2),
        )

    def compute_numerator_weights(self) -> tuple[float, float, float]:
        """Return ``momentum_weight``, ``gradient_weight`` and ``bias_correction`` of the step's numerator.

        The numerator is ``(momentum_weight * m + gradient_weight * g) / bias_correction``, where ``m`` is
        the first moment from before this step.
        """
        if not self.is_short:
            return self.beta1, 1 - self.beta1, 1 - self.beta1**self.window_number

        bias_correction = 1 - self.beta1**self.step
        moment_share = 1 - self.nesterov_share
        momentum_weight = moment_share * self.beta1
        gradient_weight = moment_share * (1 - self.beta1) + self.nesterov_share * bias_correction
        return momentum_weight, gradient_weight, bias_correction


class Operands(NamedTuple):
    """The tensors of a parameter's update."""

    parameter: Tensor
    gradient: Tensor
    exp_avg: Tensor
    exp_avg_sq: Tensor
    accum_grad: Tensor
    average: DeferredAverage | None

    @property
    def tensors(self) -> tuple[Tensor, ...]:
        """The first five fields, and then what was sent and received, if there is an average."""
        return self[:5] if self.average is None else (*self[:5], self.average.sent, self.average.received)

    def view_as_contiguous(self) -> Operands | None:
        """Return the local tensors as contiguous ones of one shape, or None if their layouts differ.

        Most tensors are returned as they are. Views of them would cost the host more time than the update.
        """
        tensors = self.tensors
        parameter = self.parameter
        if is_dtensor(parameter):
            if any(getattr(tensor, "placements", None) != parameter.placements for tensor in tensors[:5]):
                return None
            tensors = tuple(map(to_local, tensors))
        if not PLAIN_TENSOR_CLASSES.issuperset(map(type, tensors)):
            return None

        local = tensors[0]
        dtype = local.dtype
        shape = local.shape
        for tensor in tensors[1:5]:
            if tensor.dtype != dtype or tensor.shape != shape:
                return None

        if all(map(torch.Tensor.is_contiguous, tensors)):
            # Along an axis of length 1, contiguous tensors may differ in strides, which GPU kernels compare.
            if shape and 1 not in shape:
                return self if local is parameter else self._replace_tensors(tensors)
        else:
            # Tensors that are all channels-last, for example, have their elements in the same order.
            has_equal_strides = all(tensor.stride() == local.stride() for tensor in tensors)
            if not (has_equal_strides and is_non_overlapping_and_dense(local)):
                return None
        return self._replace_tensors(view_flat(tensors))

    def view_last_elements(self, count: int) -> Operands:
        """Return flat views of the last ``count`` elements of contiguous operands."""
        return self._replace_tensors(tensor[-count:] for tensor in view_flat(self.tensors))

    def _replace_tensors(self, tensors: Iterable[Tensor]) -> Operands:
        parameter, gradient, exp_avg, exp_avg_sq, accum_grad, *gossip_buffers = tensors
        average = self.average
        if average is not None:
            sent, received = gossip_buffers
            average = DeferredAverage(parameter, sent, received, *average[3:])
        return Operands(parameter, gradient, exp_avg, exp_avg_sq, accum_grad, average)

    def split(self, length: int) -> Iterable[tuple[Tensor, ...]]:
        """Return contiguous :attr:`tensors` unsplit, or as flat slices of at most ``length`` elements."""
        size = self.parameter.numel()
        if size <= length:
            return [self.tensors]
        lengths = [min(length, size - begin) for begin in range(0, size, length)]
        return zip(*(tensor.split_with_sizes(lengths) for tensor in view_flat(self.tensors)), strict=True)


def get_kernel_device(tensor: Tensor) -> str | None:
    """Return the type of a tensor's device if the kernels run there. Reading ``device.type`` is slower."""
    if tensor.is_cuda:
        return "cuda"
    if tensor.is_cpu:
        return "cpu"
    return None


def view_flat(tensors: Sequence[Tensor]) -> Sequence[Tensor]:
    """Return the elements of equally shaped tensors without gaps, in the order of their memory."""
    if tensors[0].dim() == 1:
        return tensors
    size = (tensors[0].numel(),)
    return [tensor.as_strided(size, (1,)) for tensor in tensors]
