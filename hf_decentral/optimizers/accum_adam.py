"""AccumAdam and AccumAdamW: Adam whose moments are updated once per window of gradients.

The rule is that of arXiv 2410.11998 (algorithm "AccumAdam"), with ``s = accum``, ``k = ceil(t / s)``:

    every step     direction = m~ / (1 - b1^k) / (sqrt(v~ / (1 - b2^k)) + eps)
                   with m~ = b1 m + (1 - b1) g and v~ = b2 v + (1 - b2) g^2
    each s-th      commit: m = b1 m + (1 - b1) a and v = b2 v + (1 - b2) a^2, a = mean gradient of the window

The direction uses the current gradient alone; the window's mean enters only at the commit. With ``accum=1``
this is Adam. The optimizers know nothing of neighbours, and every operation is elementwise, so that one
parameter ``[W, *shape]`` may hold the replicas of W workers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim.optimizer import (
    Optimizer,
    ParamsT,
    _default_to_fused_or_foreach,  # torch's own answer to "loops or foreach here?"
)

from hf_decentral.errors import ParameterError, out_of_range_error, unknown_name_error
from hf_decentral.optimizers import DECOUPLED, HORIZONS
from hf_decentral.utils.log import warn_once


class AccumAdam(Optimizer):
    """Adam with L2 weight decay whose moments are updated once per window of ``accum`` steps, from the
    window's mean gradient (arXiv 2410.11998). Parameters still move in every step.

    Args:
        params: parameters, named parameters or param groups, as for any torch optimizer.
        lr: learning rate.
        betas: decay of the first and second moment, each in [0, 1).
        eps: added to the root of the second moment.
        weight_decay: L2 penalty, added to the gradient, unless a param group sets ``decoupled_weight_decay``.
        accum: steps in a window, at least 1. With 1 this is ``torch.optim.Adam``.
        horizon: the unit in which the moments decay. With ``"windows"``, as published, they decay once per
            window and so average over ``accum`` times as many steps as in Adam.
            ``"steps"`` raises the betas to the power ``accum`` to match Adam.
        foreach: update all tensors with few kernels; None leaves the choice to torch (yes on GPUs).

    State of each parameter: ``step``, ``exp_avg``, ``exp_avg_sq`` and ``accum_grad`` (the window's mean so
    far), the last three in the parameter's shape and dtype. A step allocates one temporary (with L2 a second
    one), as Adam's does. Parameters whose gradient is None are skipped and their window does not advance.

    Raises:
        SettingsError: a value out of its range.
        ParameterError: a complex parameter, or in ``step`` a sparse gradient.
    """

    _decoupled = False

    def __init__(
        self,
        params: ParamsT,
        lr: float | Tensor = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 0.0,
        *,
        accum: int = 4,
        horizon: str = "windows",
        foreach: bool | None = None,
    ) -> None:
        settings = {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay}
        super().__init__(params, {**settings, "accum": accum, "horizon": horizon, "foreach": foreach})

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group of parameters; its settings are checked like those of the constructor."""
        super().add_param_group(param_group)
        try:
            _check_param_group(self.param_groups[-1], type(self).__name__)
        except Exception:
            self.param_groups.pop()  # a refused group leaves nothing behind
            raise

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update every parameter that has a gradient; return the closure's loss, if there is a closure."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        for group in self.param_groups:
            tensors = [
                self._get_parameter_state(parameter)
                for parameter in group["params"]
                if parameter.grad is not None
            ]
            foreach = group["foreach"]
            if foreach is None:
                parameters = [tensor.parameter for tensor in tensors]
                foreach = _default_to_fused_or_foreach(parameters, differentiable=False, use_fused=False)[1]
            for step, together in _increment_steps_and_group_params(tensors, foreach):
                rule = _StepCoefficients.for_step(step, group, self._decoupled or group.get(DECOUPLED, False))
                if foreach:
                    _multi_tensor_step(rule, *map(list, zip(*together, strict=True)))
                else:
                    _single_tensor_step(rule, *together[0])
        return loss

    def _get_parameter_state(self, parameter: Tensor) -> _ParameterState:
        """Return a parameter with its gradient and its state, which is created as zeros on first use."""
        gradient = parameter.grad
        if gradient is None or gradient.is_sparse:
            raise ParameterError(
                f"a parameter of shape {list(parameter.shape)} has a sparse gradient",
                f"{type(self).__name__} takes dense gradients",
                "make the layer with sparse=False",
            )
        state = self.state[parameter]
        if not state:
            # A scalar on the CPU, as torch keeps it: reading it never waits for a GPU.
            state["step"] = torch.zeros((), dtype=torch.int64)
            for name in ("exp_avg", "exp_avg_sq", "accum_grad"):
                state[name] = torch.zeros_like(parameter, memory_format=torch.preserve_format)
        return _ParameterState(
            parameter, gradient, state["exp_avg"], state["exp_avg_sq"], state["accum_grad"], state["step"]
        )


class AccumAdamW(AccumAdam):
    """AccumAdam with decoupled weight decay: the parameter shrinks by ``lr * weight_decay`` before the step.

    The arguments, the state and the errors are those of ``AccumAdam``; with ``accum=1`` this is
    ``torch.optim.AdamW``. In a decentralized run the decay acts on the averaged parameters, as in the
    authors' code.
    """

    _decoupled = True

    def __init__(
        self,
        params: ParamsT,
        lr: float | Tensor = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 0.1,
        *,
        accum: int = 4,
        horizon: str = "windows",
        foreach: bool | None = None,
    ) -> None:
        super().__init__(params, lr, betas, eps, weight_decay, accum=accum, horizon=horizon, foreach=foreach)


class TrainerAccumAdam(AccumAdam):
    """AccumAdam with decoupled weight decay. Unlike ``AccumAdamW``, it keeps a loaded state's L2 penalty."""

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group of parameters, by default with decoupled weight decay."""
        param_group.setdefault(DECOUPLED, True)
        super().add_param_group(param_group)


def describe_horizon(group: Mapping[str, Any]) -> str:
    """Return what the betas of an AccumAdam's param group count: ``"steps"``, or windows of how many."""
    counts_steps = group["horizon"] == "steps" or group["accum"] == 1
    return "steps" if counts_steps else f"windows of {group['accum']} steps"


def warn_if_window_was_loaded(wanted: Mapping[str, Any], loaded: Mapping[str, Any]) -> None:
    """Warn if a loaded param group has replaced the run's ``accum`` or ``horizon``."""
    if loaded["accum"] != wanted["accum"] or describe_horizon(loaded) != describe_horizon(wanted):
        kept, new = (f"accum={group['accum']}, horizon={group['horizon']}" for group in (loaded, wanted))
        warn_once(f"The checkpoint's optimizer has {kept}. This run keeps that; a new run has {new}.")


class _ParameterState(NamedTuple):
    """The tensors that one parameter's update needs: the parameter, its gradient, Adam's two moments, the
    accumulated mean gradient and the step counter.
    """

    parameter: Tensor
    gradient: Tensor
    mean: Tensor
    square: Tensor
    window: Tensor
    step: Tensor


class _StepCoefficients(NamedTuple):
    """The scalar coefficients of one step, bias corrections included."""

    beta1: float
    beta2: float
    eps: float
    l2: float
    shrink: float  # the factor of decoupled weight decay
    per_mean: float  # -lr * b1 / (1 - b1^k)
    per_gradient: float  # -lr * (1 - b1) / (1 - b1^k)
    per_square: float  # b2 / (1 - b2^k)
    per_gradient_square: float  # (1 - b2) / (1 - b2^k)
    share: float  # 1 / s
    commits: bool

    @classmethod
    def for_step(cls, step: int, group: dict[str, Any], decoupled: bool) -> _StepCoefficients:
        """Compute a param group's scalar AccumAdam coefficients for the 1-based ``step``."""
        accum, decay, rate = group["accum"], group["weight_decay"], float(group["lr"])
        power = accum if group["horizon"] == "steps" else 1
        beta1, beta2 = (float(beta) ** power for beta in group["betas"])
        windows = -(-step // accum)
        correction1, correction2 = 1 - beta1**windows, 1 - beta2**windows
        return cls(
            beta1=beta1,
            beta2=beta2,
            eps=group["eps"],
            l2=0.0 if decoupled else decay,
            shrink=1 - rate * decay if decoupled else 1.0,
            per_mean=-rate * beta1 / correction1,
            per_gradient=-rate * (1 - beta1) / correction1,
            per_square=beta2 / correction2,
            per_gradient_square=(1 - beta2) / correction2,
            share=1 / accum,
            commits=step % accum == 0,
        )


def _increment_steps_and_group_params(
    tensors: list[_ParameterState], foreach: bool
) -> Iterator[tuple[int, list[_ParameterState]]]:
    """Increment each parameter's step counter, and yield ``(step, parameters)`` batches for one update call
    each: by device, dtype and step if ``foreach``, else singly.
    """
    together: dict[Any, list[_ParameterState]] = {}
    for number, tensor in enumerate(tensors):
        tensor.step.add_(1)
        kind = (tensor.parameter.device, tensor.parameter.dtype, tensor.gradient.dtype)
        together.setdefault((int(tensor.step), kind if foreach else number), []).append(tensor)
    for (step, _), alike in together.items():
        yield step, alike


def _single_tensor_step(
    coeffs: _StepCoefficients,
    param: Tensor,
    grad: Tensor,
    exp_avg: Tensor,
    exp_avg_sq: Tensor,
    grad_accum: Tensor,
    _: Tensor,
) -> None:
    """Apply one AccumAdam step to one parameter, with the same operations in the same order as
    ``_multi_tensor_step``.
    """
    if coeffs.l2:
        grad = grad.add(param, alpha=coeffs.l2)
    if coeffs.shrink != 1:
        param.mul_(coeffs.shrink)
    root = (
        exp_avg_sq.mul(coeffs.per_square)
        .addcmul_(grad, grad, value=coeffs.per_gradient_square)
        .sqrt_()
        .add_(coeffs.eps)
    )
    # m~ is added in its two parts, so that it needs no memory of its own.
    param.addcdiv_(exp_avg, root, value=coeffs.per_mean).addcdiv_(grad, root, value=coeffs.per_gradient)
    grad_accum.add_(grad, alpha=coeffs.share)
    if coeffs.commits:
        exp_avg.mul_(coeffs.beta1).add_(grad_accum, alpha=1 - coeffs.beta1)
        exp_avg_sq.mul_(coeffs.beta2).addcmul_(grad_accum, grad_accum, value=1 - coeffs.beta2)
        grad_accum.zero_()


def _multi_tensor_step(
    coeffs: _StepCoefficients,
    param: list[Tensor],
    grad: list[Tensor],
    exp_avg: list[Tensor],
    exp_avg_sq: list[Tensor],
    grad_accum: list[Tensor],
    _: list[Tensor],
) -> None:
    """Apply one AccumAdam step to parameters of one device, dtype and step number, with one kernel per
    operation.
    """
    if coeffs.l2:
        grad = list(torch._foreach_add(grad, param, alpha=coeffs.l2))
    if coeffs.shrink != 1:
        torch._foreach_mul_(param, coeffs.shrink)
    root = torch._foreach_mul(exp_avg_sq, coeffs.per_square)
    torch._foreach_addcmul_(root, grad, grad, value=coeffs.per_gradient_square)
    torch._foreach_sqrt_(root)
    torch._foreach_add_(root, coeffs.eps)
    torch._foreach_addcdiv_(param, exp_avg, root, value=coeffs.per_mean)
    torch._foreach_addcdiv_(param, grad, root, value=coeffs.per_gradient)
    torch._foreach_add_(grad_accum, grad, alpha=coeffs.share)
    if coeffs.commits:
        torch._foreach_mul_(exp_avg, coeffs.beta1)
        torch._foreach_add_(exp_avg, grad_accum, alpha=1 - coeffs.beta1)
        torch._foreach_mul_(exp_avg_sq, coeffs.beta2)
        torch._foreach_addcmul_(exp_avg_sq, grad_accum, grad_accum, value=1 - coeffs.beta2)
        torch._foreach_zero_(grad_accum)


def _check_param_group(group: dict[str, Any], optimizer: str) -> None:
    for name, value in (("lr", group["lr"]), ("eps", group["eps"]), ("weight_decay", group["weight_decay"])):
        if not 0 <= float(value) < float("inf"):
            raise out_of_range_error(name, value, "a finite number that is not negative", "give 0 or more")
    betas = group["betas"]
    if len(betas) != 2 or not all(0 <= float(beta) < 1 for beta in betas):
        raise out_of_range_error("betas", betas, "two numbers, each in [0, 1)", "Adam's are (0.9, 0.999)")
    accum = group["accum"]
    if isinstance(accum, bool) or not isinstance(accum, int) or accum < 1:
        raise out_of_range_error(
            "accum", accum, "a whole number of steps, at least 1", "1 makes it plain Adam"
        )
    if group["horizon"] not in HORIZONS:
        raise unknown_name_error("horizon", group["horizon"], HORIZONS)
    for parameter in group["params"]:
        if parameter.is_complex():
            raise ParameterError(
                f"a parameter of shape {list(parameter.shape)} is complex",
                f"{optimizer} takes real parameters",
                "keep it as a real parameter with a last axis of two (torch.view_as_real)",
            )
