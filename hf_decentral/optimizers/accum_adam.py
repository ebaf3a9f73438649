"""AccumAdam and AccumAdamW: Adam whose moments are updated once per window of gradients.

The rule is that of arXiv 2410.11998 (algorithm "AccumAdam"), with ``s = accum``, ``k = ceil(t / s)``:

    every step     direction = m~ / (1 - b1^k) / (sqrt(v~ / (1 - b2^k)) + eps)
                   with m~ = b1 m + (1 - b1) g and v~ = b2 v + (1 - b2) g^2
    each s-th      commit: m = b1 m + (1 - b1) a and v = b2 v + (1 - b2) a^2, a = mean gradient of the window

The direction uses the current gradient alone; the window's mean enters only at the commit. With ``accum=1``
this is Adam.

Our variant for short runs, ``horizon="short"``, keeps the window for the second moment only. Its step takes a
further share ``f`` of the newest gradient, as Nesterov's momentum does. With ``B = b2^s``:

    every step     v~ = max(B v + (1 - B) a^2, m^2 / K) + (1 - B) g^2
                   with a = sum of the window's earlier gradients over s
                   m = b1 m + (1 - b1) g
                   direction = ((1 - f) m / (1 - b1^t) + f g) / (sqrt(v~ / (1 - B^k)) + eps)
    each s-th      commit: v = max(B v + (1 - B) a^2, m^2 / K), a = mean gradient of the window

Here ``m`` takes every gradient, so the divisor must cover them all. The term ``a^2`` covers those of the
begun window. The floor ``m^2 / K`` covers those that cancel in a window, as in a rarely used row of an
embedding. Adam's own moments obey that bound; see ``sync/replicas/moment_floor.py``.

``accum_formula.py`` has both rules as plain tensor code, which long runs compile. Otherwise
``accum_sliced.py`` computes them with torch's fused Adam. ``accum_packs.py`` joins small tensors for either.

Every operation is elementwise, so that one parameter ``[W, *shape]`` may hold the replicas of W workers.
Gossip may leave its average to the step, through ``AveragingOptimizer`` in ``sync/replicas/deferred.py``.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from functools import cached_property
from itertools import compress
from operator import itemgetter
from typing import Any

import torch
from torch import Tensor
from torch._compile import _disable_dynamo
from torch.autograd.graph import increment_version
from torch.optim.optimizer import Optimizer, ParamsT

from hf_decentral.errors import ParameterError, out_of_range_error, unknown_name_error
from hf_decentral.optimizers import (
    ACCUM_WARMUP,
    DECOUPLED,
    HORIZONS,
    PAPERS_RULE,
    STEP_SCALE,
    describe_rule,
    describe_window,
)
from hf_decentral.optimizers.accum_kernel import (
    count_break_even_steps,
    is_large_enough_to_compile,
    try_compiled_step,
)
from hf_decentral.optimizers.accum_members import GroupParams
from hf_decentral.optimizers.accum_packs import PackBatch, restore_buffer_gaps_on_exit
from hf_decentral.optimizers.accum_plan import PackPlan
from hf_decentral.optimizers.accum_rule import (
    MOMENTS,
    Operands,
    State,
    StepRule,
    get_averaging_key,
    get_kernel_device,
)
from hf_decentral.optimizers.accum_sliced import step_in_slices, step_unfused
from hf_decentral.optimizers.export_guard import allow_guarded_files
from hf_decentral.sync.gossip.bucket import defer_interrupt
from hf_decentral.sync.replicas.deferred import Averages, applies_deferred_averages, apply_without_update
from hf_decentral.sync.replicas.parameters import get_params
from hf_decentral.utils.log import warn_once

_get_moments = itemgetter(*MOMENTS)
_ONE = torch.ones((), dtype=torch.int64, device="cpu")  # Adding a tensor is faster than adding a Python int.
_SMALLEST_EPS = torch.finfo(torch.float32).tiny


class AccumAdam(Optimizer):
    """Adam with L2 weight decay whose moments are updated once per window of ``accum`` steps, from the
    window's mean gradient (arXiv 2410.11998). Parameters still move in every step.

    Args:
        params: parameters, named parameters or param groups, as for any torch optimizer.
        lr: learning rate.
        betas: decay of the first and second moment, each in [0, 1).
        eps: added to the root of the second moment.
        weight_decay: L2 penalty, added to the gradient.
        accum: steps in a window, at least 1. With 1, the paper's rule is ``torch.optim.Adam``.
        horizon: the rule for the moments. With ``"windows"``, as published, they decay once per window and so
            average over ``accum`` times as many steps as in Adam. ``"steps"`` raises the betas to the power
            ``accum`` to match Adam. ``"short"`` is our variant: the first moment is Adam's, and the newest
            gradient weighs more, as in Nesterov's momentum.
        step_scale: a factor on each step, but not on the weight decay.
        decoupled_weight_decay: True makes the weight decay that of ``AccumAdamW``, as in torch's Adam.
        foreach: False updates each tensor by itself; by default small ones share their kernels.
        fused: whether ``torch.compile`` makes one kernel of a large tensor's update and gossip's average.
            None does so once the run is known to be long enough; see :meth:`declare_steps`. It holds for all
            param groups, and is not part of a checkpoint.

    State of each parameter: ``step``, ``exp_avg``, ``exp_avg_sq`` and ``accum_grad`` (the window's mean so
    far), the last three in the parameter's shape and dtype. A step's temporaries do not grow with the model.
    Parameters whose gradient is None are skipped and their window does not advance.

    Raises:
        SettingsError: a value out of its range.
        ParameterError: a complex parameter, or in ``step`` a sparse gradient.
    """

    _decoupled = False
    # `fused` is not stored in the param groups: torch would treat it like the `fused` of torch.optim.Adam,
    # and loading an older checkpoint, whose groups lack the key, would drop it.
    fused: bool | None = None
    _declared_steps = 0
    # Gossip sets these two for one step. A copy or an unpickled optimizer starts from these defaults.
    _deferred_averages: Averages | None = None
    _gossip_lr_factor = 1.0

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
        step_scale: float = 1.0,
        decoupled_weight_decay: bool = False,
        foreach: bool | None = None,
        fused: bool | None = None,
    ) -> None:
        if fused not in (True, False, None):
            raise out_of_range_error(
                "fused", fused, "True, False or None", "None chooses by the run's length"
            )
        self.fused = fused
        settings = {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay}
        # The defaults of these two are not stored, since FSDP would refuse checkpoints that lack their keys.
        if step_scale != 1:
            settings[STEP_SCALE] = step_scale
        if decoupled_weight_decay:
            settings[DECOUPLED] = True
        super().__init__(params, {**settings, "accum": accum, "horizon": horizon, "foreach": foreach})

    @cached_property
    def _pack_plan(self) -> PackPlan:
        return PackPlan()

    def state_dict(self) -> dict[str, Any]:
        """Return the state as any torch optimizer does. No two of its tensors share their memory."""
        # The state is read before it is unpacked. If a node gossips as one worker, reading the state makes a
        # thread copy its tensors, and unpacking moves those tensors to new memory.
        state = super().state_dict()
        self._pack_plan.unpack()  # Unpacking keeps the tensor objects, so `state` stays valid.
        return state

    def __getstate__(self) -> dict[str, Any]:
        if len(self.state) > 0:  # The state must be read before it is unpacked, as in state_dict().
            self._pack_plan.unpack()
        return {**super().__getstate__(), "fused": self.fused, "_declared_steps": self._declared_steps}

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        for name, default in PAPERS_RULE.items():
            if name in self.defaults:
                for group in self.param_groups:
                    group.setdefault(name, default)

        for entry in state["state"].values():
            if "exp_avg" in entry and "accum_grad" not in entry:  # Saving may omit an all-zero accum_grad.
                entry["accum_grad"] = torch.zeros_like(entry["exp_avg"])

    def declare_steps(self, steps: int) -> None:
        """Give the run's length, so that ``fused=None`` can compile in the first step if that pays.

        The Trainer calls this. Otherwise the kernel is compiled once the steps taken would have repaid it.
        """
        self._declared_steps = steps

    def set_deferred_averages(self, averages: Averages) -> None:
        """Make the next step apply gossip's averages as it updates. Part of ``AveragingOptimizer``."""
        self._deferred_averages = averages

    def set_gossip_lr_factor(self, factor: float) -> None:
        """Multiply all learning rates by ``factor`` until the next call. Part of ``AveragingOptimizer``."""
        self._gossip_lr_factor = factor

    def _end_warmup_if_stream_period_is_long(self, period: int, step: int) -> None:
        """End the warm-up if streamed gossip has a long period, with which the longer steps help."""
        for group in self.param_groups:
            if group.get(ACCUM_WARMUP, 0) > step and period > group["accum"]:
                group[ACCUM_WARMUP] = math.ceil(step / group["accum"]) * group["accum"]

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group of parameters; its settings are checked like those of the constructor."""
        # Our checkpoints have files that torch.load refuses by default, so that AdamW cannot resume from
        # AccumAdam's moments by mistake. A process that builds an AccumAdam may load them.
        allow_guarded_files()
        super().add_param_group(param_group)
        try:
            _check_param_group(self.param_groups[-1], type(self).__name__)
        except Exception:
            self.param_groups.pop()  # A refused group must not stay in the optimizer.
            raise

    @applies_deferred_averages
    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update every parameter that has a gradient; return the closure's loss, if there is a closure."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()

        averages = self._deferred_averages or {}
        self._deferred_averages = None
        self._update_params_and_apply_averages(averages)
        return loss

    @_disable_dynamo
    def _update_params_and_apply_averages(self, averages: Averages) -> None:
        """Update the parameters, and apply and remove the averages that gossip has left to this step."""
        uninterrupted = defer_interrupt() if averages else nullcontext()
        with uninterrupted:
            try:
                groups = [self._collect_params_with_gradients(group) for group in self.param_groups]
                first_fused_step = self._choose_first_step_to_compile()
                with self._pack_plan.prepare_step(groups, averages):
                    for batch in self._pack_plan.batches:
                        self._update_packs(batch, averages, first_fused_step)
                    for index, updated in enumerate(groups):
                        self._update_unpacked_params(index, updated, averages, first_fused_step)
            finally:
                apply_without_update(averages)

    def _update_packs(self, batch: PackBatch, averages: Averages, first_fused_step: float) -> None:
        """Update a batch of packed parameters. Packs with the same key share one call of the kernels."""
        operands_by_key: dict[tuple[Any, ...], list[Operands]] = defaultdict(list)
        gaps_by_key: dict[tuple[Any, ...], list[Tensor]] = defaultdict(list)
        with batch.hold_weights_and_grads_in_scratch(averages):
            for pack, weights, gradients in batch.flat_tensors:
                operands = pack.make_flat_operands(weights, gradients, averages)
                step = pack.advance_step()
                averaging_key = None if operands.average is None else get_averaging_key(operands.average)
                key = (pack.group_index, step, pack.may_compile, averaging_key)
                operands_by_key[key].append(operands)
                gaps_by_key[key] += pack.list_gaps_in_gossip_buffers(operands.average)

            for key, parts in operands_by_key.items():
                group_index, step, may_compile, _ = key
                rule = self._make_step_rule(self.param_groups[group_index], step, parts[0].parameter.dtype)
                with restore_buffer_gaps_on_exit(gaps_by_key[key]):
                    _update_contiguous_operands(
                        rule, parts, foreach=True, fused=may_compile and step >= first_fused_step
                    )

    def _update_unpacked_params(
        self, group_index: int, updated: GroupParams, averages: Averages, first_fused_step: float
    ) -> None:
        """Update the parameters of a param group that are in no pack."""
        group = self.param_groups[group_index]
        operands_by_key: dict[tuple[Any, ...], list[Operands]] = defaultdict(list)
        for position in self._pack_plan.unpacked[group_index]:
            parameter = updated.params[position]
            state = updated.states[position]
            step = int(state["step"].add_(_ONE))  # A parameter that is listed twice takes two steps.
            average = averages.pop(id(parameter), None)
            operands = Operands._make((parameter, parameter.grad, *_get_moments(state), average))
            averaging_key = None if average is None else get_averaging_key(average)
            operands_by_key[step, parameter.dtype, parameter.device, averaging_key].append(operands)

        foreach = group["foreach"] is not False
        for (step, dtype, _, _), parameters in operands_by_key.items():
            rule = self._make_step_rule(group, step, dtype)
            _update_unpacked_operands(rule, parameters, foreach, fused=step >= first_fused_step)
            # torch's fused Adam kernel does not mark the parameters as modified for autograd, so this does.
            increment_version([operands.parameter for operands in parameters])

    def _make_step_rule(self, group: dict[str, Any], step: int, dtype: torch.dtype) -> StepRule:
        decoupled = self._decoupled or group.get(DECOUPLED, False)
        rule = StepRule.for_step(step, group, decoupled, is_16_bit=dtype.itemsize < 4)
        return rule._replace(lr=rule.lr * self._gossip_lr_factor)

    def _choose_first_step_to_compile(self) -> float:
        """Return the first step that uses the compiled kernel.

        It does not depend on measured times, so that a resumed run rounds as the original does.
        """
        if self.fused is not None:
            return 1 if self.fused else float("inf")
        steps = count_break_even_steps(get_params(self))
        return 1 if self._declared_steps >= steps else steps

    def _collect_params_with_gradients(self, group: dict[str, Any]) -> GroupParams:
        """Return the parameters of a param group that have a gradient, with their states."""
        params = [parameter for parameter in group["params"] if parameter.grad is not None]
        for parameter in params:
            if parameter.grad.is_sparse:
                raise ParameterError(
                    f"a parameter of shape {list(parameter.shape)} has a sparse gradient",
                    f"{type(self).__name__} takes dense gradients",
                    "make the layer with sparse=False",
                )

        if group.get(ACCUM_WARMUP) and min(map(Tensor.element_size, params), default=4) < 4:
            # The warm-up is turned off, since its smaller updates would be lost in rounding to 16-bit
            # weights.
            group[ACCUM_WARMUP] = 0

        # Packing joins small tensors into a flat one, padded with zeros. With eps=0 the update would turn
        # that padding into NaN, so such a group is not packed.
        may_pack = group["foreach"] is not False and group["eps"] >= _SMALLEST_EPS
        return GroupParams(params, self._get_or_create_states(params), may_pack)

    def _get_or_create_states(self, params: list[Tensor]) -> list[State]:
        """Return the parameters' states, which are created as zeros on first use."""
        states = [self.state[parameter] for parameter in params]
        for parameter, state in zip(params, states, strict=True):
            if not state:
                # The counter stays on the CPU, as in torch, so that reading it never waits for a GPU.
                state["step"] = torch.zeros((), dtype=torch.int64, device="cpu")
                for name in MOMENTS:
                    state[name] = torch.zeros_like(parameter, memory_format=torch.preserve_format)
            elif not state["step"].is_cpu:  # Loading a checkpoint may move the whole state to the GPU.
                state["step"] = state["step"].cpu()
        return states


class AccumAdamW(AccumAdam):
    """AccumAdam with decoupled weight decay: the parameter shrinks by ``lr * weight_decay`` before the step.

    The arguments, the state and the errors are those of ``AccumAdam``; with ``accum=1`` the paper's rule is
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
        weight_decay: float = 0.01,
        *,
        accum: int = 4,
        horizon: str = "windows",
        step_scale: float = 1.0,
        foreach: bool | None = None,
        fused: bool | None = None,
    ) -> None:
        super().__init__(
            params,
            lr,
            betas,
            eps,
            weight_decay,
            accum=accum,
            horizon=horizon,
            step_scale=step_scale,
            foreach=foreach,
            fused=fused,
        )


class TrainerAccumAdam(AccumAdam):
    """AccumAdam with decoupled weight decay. Unlike ``AccumAdamW``, it keeps a loaded state's L2 penalty.

    Args:
        accum_warmup: the number of first steps without a window, as a multiple of ``accum``. It needs the
            horizon ``"short"`` or ``"steps"``. 16-bit weights end it, and so does streamed gossip with a
            period above ``accum``.
    """

    def __init__(self, params: ParamsT, *args: Any, accum_warmup: int = 0, **settings: Any) -> None:
        super().__init__(params, *args, **settings)
        if accum_warmup:
            self.defaults[ACCUM_WARMUP] = accum_warmup
            for group in self.param_groups:
                group[ACCUM_WARMUP] = accum_warmup
                _check_param_group(group, "AccumAdam")

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group of parameters, by default with decoupled weight decay."""
        param_group.setdefault(DECOUPLED, True)
        super().add_param_group(param_group)


def warn_if_checkpoint_overrides_settings(wanted: Mapping[str, Any], loaded: Mapping[str, Any]) -> None:
    """Warn if a loaded param group has replaced the run's window, scale or horizon."""
    # A resumed run needs no new warm-up, so a difference in that setting causes no warning.
    wanted = {**wanted, ACCUM_WARMUP: loaded.get(ACCUM_WARMUP, 0)}
    if any(describe(loaded) != describe(wanted) for describe in (describe_window, describe_rule)):
        kept = f"{describe_window(loaded)}, horizon={loaded['horizon']}"
        new = f"{describe_window(wanted)}, horizon={wanted['horizon']}"
        warn_once(f"The checkpoint's optimizer has {kept}. This run keeps that; a new run has {new}.")


def _update_unpacked_operands(rule: StepRule, parameters: list[Operands], foreach: bool, fused: bool) -> None:
    """Update parameters of one step, dtype, device and averaging key, each in its fastest way."""
    parts = []
    has_kernels = get_kernel_device(parameters[0].parameter) is not None
    for operands in parameters:
        part = operands.view_as_contiguous() if has_kernels else None
        if part is None:
            step_unfused(rule, operands)
        elif part.parameter.numel():
            parts.append(part)
    _update_contiguous_operands(rule, parts, foreach, fused)


def _update_contiguous_operands(rule: StepRule, parts: list[Operands], foreach: bool, fused: bool) -> None:
    """Update contiguous operands: large ones by the compiled kernel if ``fused``, the others in slices."""
    if fused:
        is_large = [is_large_enough_to_compile(part.parameter) for part in parts]
        if any(is_large) and try_compiled_step(rule, list(compress(parts, is_large))):
            parts = [part for part, is_done in zip(parts, is_large, strict=True) if not is_done]
    if parts:
        step_in_slices(rule, parts, foreach)


def _check_param_group(group: dict[str, Any], optimizer_name: str) -> None:
    for name, value in (("lr", group["lr"]), ("eps", group["eps"]), ("weight_decay", group["weight_decay"])):
        if not 0 <= float(value) < float("inf"):
            raise out_of_range_error(name, value, "a finite number that is not negative", "give 0 or more")

    scale = group.get(STEP_SCALE, 1.0)
    if not 0 < scale < float("inf"):
        raise out_of_range_error(STEP_SCALE, scale, "a finite number above 0", "1 takes unscaled steps")

    betas = group["betas"]
    if len(betas) != 2 or not all(0 <= float(beta) < 1 for beta in betas):
        raise out_of_range_error("betas", betas, "two numbers, each in [0, 1)", "Adam's are (0.9, 0.999)")

    accum = group["accum"]
    if isinstance(accum, bool) or not isinstance(accum, int) or accum < 1:
        raise out_of_range_error(
            "accum", accum, "a whole number of steps, at least 1", "1 turns the window off"
        )
    if group["horizon"] not in HORIZONS:
        raise unknown_name_error("horizon", group["horizon"], HORIZONS)

    warmup = group.get(ACCUM_WARMUP, 0)
    if type(warmup) is not int or warmup < 0 or warmup % accum or (warmup and group["horizon"] == "windows"):
        expected = f"a multiple of accum={accum}, with horizon='short' or 'steps'"
        raise out_of_range_error(ACCUM_WARMUP, warmup, expected, "0 turns the warm-up off")

    for parameter in group["params"]:
        if parameter.is_complex():
            raise ParameterError(
                f"a parameter of shape {list(parameter.shape)} is complex",
                f"{optimizer_name} takes real parameters",
                "keep it as a real parameter with a last axis of two (torch.view_as_real)",
            )
