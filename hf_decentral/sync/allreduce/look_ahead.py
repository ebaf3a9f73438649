"""Keep the weights a fraction of a step ahead of the optimizer, to make up for the lag of 1-bit gradients.

Error feedback delivers a part of each gradient about a step late. So with ``x`` the optimizer's real weights,
the next gradient is computed at the extrapolated weights ``x + share * (x - x_before)``. The second term is
a parameter's *offset*. A run adds the offsets when a training pass begins, so evaluations and saves between
two steps see ``x``. If nothing reports the forward passes, as with a script's own ``LookAhead``, each step
ends with the offsets added.

The offsets are kept in ``optimizer.state``, so that checkpoints and joining hosts get them with the moments.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from types import FrameType
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.nn.parameter import is_lazy
from torch.optim import LBFGS, Adam, AdamW, Optimizer
from torch.utils.hooks import RemovableHandle

from hf_decentral.errors import out_of_range_error
from hf_decentral.sync.allreduce.list_updates import extrapolate, shift, subtract_offsets
from hf_decentral.sync.codecs.gradients import formats
from hf_decentral.sync.replicas.parameters import (
    find_fsdp_modules,
    find_trained_models,
    get_full_shape,
    get_params,
    get_script_optimizer,
    is_dtensor,
    reshard_fsdp_modules,
    to_local,
)
from hf_decentral.sync.replicas.steps import (
    can_load_state_entry,
    find_optimizer_step_frame,
    is_called_from,
    is_dummy_step,
)
from hf_decentral.utils.combinations import GOSSIP, make_refusal
from hf_decentral.utils.log import print_notice_once, warn_once

OFFSET = "look_ahead_offset"
"""The key of a parameter's offset in ``optimizer.state``, while the weights include the offset."""
PENDING = "look_ahead_pending"
"""The key of the same offset while the weights do not include it, until the next training pass adds it."""
OFFSET_KEYS = OFFSET, PENDING

# An optimizer holds its LookAhead in this attribute.
_LOOK_AHEAD_ATTRIBUTE = "_look_ahead"
_StepArguments = tuple[tuple[Any, ...], dict[str, Any]]
# The optimizers of these packages call a closure once, before they change a weight, and clamp no weight.
_KNOWN_PACKAGES = ("torch.", "transformers.", "hf_decentral.", "deepspeed.ops.adam.")
_ADAM_OF_DEEPSPEED = "deepspeed.ops.adam.fused_adam.FusedAdam", "deepspeed.ops.adam.cpu_adam.DeepSpeedCPUAdam"
_look_aheads_in_step: weakref.WeakSet[LookAhead] = weakref.WeakSet()


class LookAhead:
    """Step hooks that subtract the offsets from the weights before a step, and add new ones after it.

    Parameters without a gradient, and all parameters in a step that GradScaler skips, stay as they are.
    An optimizer has one look-ahead, so a new one replaces the old.

    Args:
        share: how far to look ahead, as a share of the last step.
        is_active: tells before each step whether to look ahead in it.

    Raises:
        SettingsError: ``share`` is not between 0 and 1.
    """

    # A default share is reduced for parameter groups with a low beta1.
    _fits_share_to_beta1 = False
    _prints_notice = True
    # This is set once a run calls shift_model_weights() before its forward passes.
    _sees_forward_passes = False
    # In such a run, a step may end with the real weights, and leave the offsets to the next forward pass.
    _ends_step_at_real_weights = False
    # This spares each pass of an evaluation or a generation the work of zeroing them again.
    _are_pending_offsets_zero = False

    def __init__(
        self, optimizer: Optimizer, share: float, is_active: Callable[[Optimizer], bool] = lambda _: True
    ) -> None:
        if not 0 <= share <= 1:
            raise out_of_range_error("share", share, "a number from 0 to 1", "start with 0.5")
        optimizer = _unwrap_optimizer(optimizer)
        earlier_look_ahead = vars(optimizer).get(_LOOK_AHEAD_ATTRIBUTE)
        if earlier_look_ahead:
            earlier_look_ahead.remove()

        self._share = share
        self._is_active = is_active
        self._optimizer_ref = weakref.ref(optimizer)
        self._offset_cleaner = _OffsetCleaner()
        self._momentum_resets = _MomentumResets()
        self._step_frame: FrameType | None = None
        # During a step, each buffer holds its parameter's value from before the step.
        self._buffers: dict[Tensor, Tensor] = {}
        self._is_step_taken: Tensor | None = None
        self._is_dummy_step = False
        self._dummy_keys: list[str] = []

        pre_hook = optimizer.register_step_pre_hook(self._undo_look_ahead_before_step)
        post_hook = optimizer.register_step_post_hook(self._apply_look_ahead_after_step)
        # Both hooks stay next to the step, so that the user's hooks see the weights that the model keeps.
        register_earlier = partial(_register_hook_before, pre_hook.id, self._optimizer_ref)
        vars(optimizer)["register_step_pre_hook"] = register_earlier
        optimizer._optimizer_step_post_hooks.move_to_end(post_hook.id, last=False)  # type: ignore[attr-defined]
        self._hook_handles = [
            pre_hook,
            post_hook,
            optimizer.register_state_dict_pre_hook(self._momentum_resets.apply_to_offsets),
            optimizer.register_load_state_dict_post_hook(self._drop_unloaded_dummy_offsets),
        ]
        vars(optimizer)[_LOOK_AHEAD_ATTRIBUTE] = self

    def remove(self) -> None:
        """Remove the hooks, and leave the weights where they are."""
        for handle in self._hook_handles:
            handle.remove()
        optimizer = self._optimizer_ref()
        if optimizer is not None and vars(optimizer).get(_LOOK_AHEAD_ATTRIBUTE) is self:
            del vars(optimizer)[_LOOK_AHEAD_ATTRIBUTE]
            del vars(optimizer)["register_step_pre_hook"]

    @_disable_dynamo
    def _undo_look_ahead_before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> _StepArguments | None:
        frame = find_optimizer_step_frame()
        if any(outer._is_outer_optimizer_step(frame, optimizer) for outer in _look_aheads_in_step):
            return None

        # These two are left over if the last step raised.
        self._step_frame = None
        self._buffers = {}
        if not self._is_active(optimizer):
            if self._sees_forward_passes and self._offset_cleaner.is_due:
                _shift_weights(optimizer, _list_params_with_state_key(optimizer, OFFSET), ahead=False)
            self._offset_cleaner.drop_offsets(optimizer)
            return None

        # Before torch loads a checkpoint, it takes a dummy step to create the state entries to load into.
        self._is_dummy_step = not optimizer.state and is_dummy_step()
        self._dummy_keys = [key for key in OFFSET_KEYS if self._is_dummy_step and can_load_state_entry(key)]
        if self._is_dummy_step and not self._dummy_keys:
            return None

        self._offset_cleaner.is_due = True
        self._step_frame = frame
        _look_aheads_in_step.add(self)
        closure = _find_closure(args, kwargs)
        reason = _find_unsupported_reason(optimizer, closure is not None)
        if reason:
            warn_once(f"look_ahead is not used with {type(optimizer).__name__}: {reason}.")
            return None
        if not self._is_dummy_step:
            self._announce(optimizer)

        step_arguments = None if closure is None else _evaluate_closure(closure, args, kwargs)
        self._restore_real_weights(optimizer)
        return step_arguments

    def _announce(self, optimizer: Optimizer) -> None:
        """Say once how far the steps look ahead, and warn of a ``step()`` that may not allow it."""
        if self._prints_notice and os.environ.get("RANK", "0") == "0":
            shares = map(self._get_share_for_group, optimizer.param_groups)
            exception = ", or less with a low beta1" if min(shares, default=1) < self._share else ""
            print_notice_once(f"gradients are taken {self._share:g} of a step ahead{exception} (look_ahead).")

        is_known = type(optimizer).step.__module__.startswith(_KNOWN_PACKAGES)
        if not (is_known or _is_benchmarked_adam_variant(optimizer)):
            warn_once(
                f"look_ahead moves the weights after {type(optimizer).__name__}.step(). If that method "
                "clamps or normalizes them, do so after the step instead, or set look_ahead to 0."
            )

    def _restore_real_weights(self, optimizer: Optimizer) -> None:
        """Subtract the offsets of the parameters that have a gradient, and back up the resulting weights."""
        self._momentum_resets.apply_to_offsets(optimizer)
        # The dict lists a tied parameter only once.
        stepped = dict.fromkeys(p for p in get_params(optimizer) if p.grad is not None)
        for p in stepped:
            if PENDING in optimizer.state.get(p, ()):
                # Nothing added this offset, so the script has bypassed the prepared model's forward().
                del optimizer.state[p][PENDING]
                self._sees_forward_passes = False
        self._buffers = {p: _pop_look_ahead_offset(optimizer, p) for p in stepped}
        if not self._sees_forward_passes:
            self._zero_offsets_at_zero_lr(optimizer)

        # A fused optimizer learns of an overflow on the device, and the host must not wait for that.
        found_inf = getattr(optimizer, "found_inf", None)
        self._is_step_taken = to_local(found_inf).reshape(()) == 0 if isinstance(found_inf, Tensor) else None
        for params, buffers in _group_by_device_and_dtype(self._buffers):
            subtract_offsets(params, buffers, self._is_step_taken)

    @_disable_dynamo
    def _apply_look_ahead_after_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if find_optimizer_step_frame() is not self._step_frame:
            return

        ends_at_real_weights = (
            self._sees_forward_passes and self._ends_step_at_real_weights and not self._is_dummy_step
        )
        # Adding and subtracting an offset may round a tiny weight, but only the first time. Doing it here
        # keeps a worker that zeroes its offsets bitwise equal to those that use theirs.
        for share, buffers_by_param in self._group_by_share(optimizer).items():
            for params, buffers in _group_by_device_and_dtype(buffers_by_param):
                extrapolate(params, buffers, self._is_step_taken, share, returns=ends_at_real_weights)

        for p, offset in self._buffers.items():
            if self._is_dummy_step:
                # Negative zeros mark an offset that no checkpoint has filled, and do no harm if they stay.
                optimizer.state[p].update({key: offset.zero_().neg() for key in self._dummy_keys})
            else:
                optimizer.state[p][PENDING if ends_at_real_weights else OFFSET] = offset
        if ends_at_real_weights:  # These parameters had no gradient.
            params_ahead = [p for p in get_params(optimizer) if OFFSET in optimizer.state.get(p, ())]
            _shift_weights(optimizer, params_ahead, ahead=False)

        self._momentum_resets.record_versions(optimizer)
        self._are_pending_offsets_zero = False
        self._step_frame = None
        self._buffers = {}
        _look_aheads_in_step.discard(self)

    def _get_share_for_group(self, group: dict[str, Any]) -> float:
        if not self._fits_share_to_beta1 or "betas" not in group:
            return self._share
        return formats.scale_look_ahead_for_beta1(self._share, float(group["betas"][0]))

    def _group_by_share(self, optimizer: Optimizer) -> dict[float, dict[Tensor, Tensor]]:
        groups: dict[float, dict[Tensor, Tensor]] = {}
        for group in optimizer.param_groups:
            stepped = {p: self._buffers[p] for p in group["params"] if p in self._buffers}
            groups.setdefault(self._get_share_for_group(group), {}).update(stepped)
        return groups

    def _zero_offsets_at_zero_lr(self, optimizer: Optimizer) -> None:
        """Zero the offsets in groups whose learning rate is 0, so that their weights do not move."""
        for group in optimizer.param_groups:
            lr = group.get("lr")
            # Comparing a learning rate on the GPU with 0 would make the host wait for it.
            is_lr_on_device = isinstance(lr, Tensor) and not lr.is_cpu
            if not is_lr_on_device and lr != 0:
                continue
            stepped = [p for p in group["params"] if p in self._buffers]
            if stepped:
                offsets = [to_local(self._buffers[p]) for p in stepped]
                torch._foreach_mul_(offsets, torch.as_tensor(lr != 0).reshape(()).to(offsets[0]))

    def _drop_unloaded_dummy_offsets(self, optimizer: Optimizer) -> None:
        """Drop a dummy step's offsets if the checkpoint had none, since offsets turn the default on."""
        self._momentum_resets.record_versions(optimizer)
        self._are_pending_offsets_zero = False
        for key in self._dummy_keys:
            states = [optimizer.state[p] for p in _list_params_with_state_key(optimizer, key)]
            offsets = (to_local(state[key]).real for state in states)
            if all(not offset.any() and offset.signbit().all() for offset in offsets):
                for state in states:
                    del state[key]

    def _is_outer_optimizer_step(self, frame: FrameType, optimizer: Optimizer) -> bool:
        """Return whether a step on the same parameters runs inside this one's, as ``super().step()`` does."""
        if self._step_frame is None or not is_called_from(frame, self._step_frame):
            return False
        return not self._buffers or any(p in self._buffers for p in get_params(optimizer))


class _LookAheadFromSettings(LookAhead):
    """A look-ahead that comes from a run's settings, and not from the script."""


class _MomentumResets:
    """Zeroes the offsets where a script has zeroed the momentum in place, as ReLoRA and pruning do.

    A write to the weights is no such sign: to drop the offsets after every clamp would lengthen all steps.
    """

    def __init__(self) -> None:
        self._momentum_versions: list[tuple[Tensor, weakref.ref[Tensor], int]] = []

    def record_versions(self, optimizer: Optimizer) -> None:
        """Record autograd's count of the writes to each momentum."""
        self._momentum_versions = []
        for p, state in optimizer.state.items():
            momentum = state.get("exp_avg", state.get("momentum_buffer")) if isinstance(state, dict) else None
            is_plain = isinstance(momentum, Tensor) and (type(momentum) is Tensor or is_dtensor(momentum))
            if momentum is not None and is_plain and not (momentum.is_inference() or momentum.is_sparse):
                self._momentum_versions.append((p, weakref.ref(momentum), momentum._version))

    def apply_to_offsets(self, optimizer: Optimizer) -> None:
        """Zero the offsets wherever the script has zeroed the momentum since the last step."""
        for p, momentum_ref, version in self._momentum_versions:
            momentum = momentum_ref()
            if momentum is not None and momentum._version != version:
                state = optimizer.state.get(p, {})
                offset = state.get(OFFSET, state.get(PENDING))
                if offset is not None and offset.shape == momentum.shape:
                    offset.mul_(momentum.ne(0).to(offset.device))


class _OffsetCleaner:
    """Drops the offsets of an optimizer that has stopped looking ahead, or loaded them from a checkpoint.

    They would take memory, and a later run that looks ahead would subtract them from much newer weights.
    """

    is_due = True

    def drop_offsets(self, optimizer: Optimizer) -> None:
        """Drop the offsets once, but not in the dummy step that comes before loading a checkpoint."""
        if self.is_due and not is_dummy_step():
            self.is_due = False
            for state in _list_states_with_offsets(optimizer):
                state.pop(OFFSET, None)
                state.pop(PENDING, None)

    @_disable_dynamo
    def __call__(self, optimizer: Optimizer, *_: Any) -> None:
        inner = _unwrap_optimizer(optimizer)
        if _LOOK_AHEAD_ATTRIBUTE not in vars(inner):
            self.drop_offsets(inner)


class SyncHandlerProtocol(Protocol):
    """The part of a ``SyncHandler`` that decides in which steps an optimizer looks ahead."""

    config: Any
    models: list[nn.Module]
    reduces_gradients: bool
    state: Any

    def keeps_replicas_equal(self, optimizer: Optimizer) -> bool:
        """Return whether this optimizer's parameters should be equal on all workers."""

    def quantizes_gradients_of(self, optimizer: Optimizer) -> bool:
        """Return whether this optimizer's gradients are quantized between hosts."""


def configure_look_ahead(
    optimizer: Optimizer, models: Iterable[nn.Module], handler: SyncHandlerProtocol
) -> RemovableHandle:
    """Replace an earlier run's look-ahead by this run's, unless the script has attached its own.

    Returns:
        The handle of a step hook that drops offsets which nothing uses.
    """
    averaging = handler.config.averaging
    # The hooks must be there before auto chooses a format below 4 bits.
    if averaging in (formats.AUTO_FORMAT, formats.SPLIT) and handler.reduces_gradients:
        if _trains_adapter(optimizer, models):
            averaging = formats.ADAPTER_CHOICES[-1]
        elif is_adam(type(_unwrap_optimizer(optimizer))):
            averaging = formats.SPLIT
    share = formats.resolve_look_ahead_setting(averaging, handler.config.look_ahead)
    attached = vars(_unwrap_optimizer(optimizer)).get(_LOOK_AHEAD_ATTRIBUTE)
    if attached is None or isinstance(attached, _LookAheadFromSettings):
        if share:
            attach_look_ahead(optimizer, share, handler)
        elif attached is not None:
            attached.remove()
    elif handler.config.look_ahead and share != attached._share:
        warn_once(f"look_ahead={share:g} is not used: the script's own LookAhead has {attached._share:g}.")
    return optimizer.register_step_pre_hook(_OffsetCleaner())


def attach_look_ahead(optimizer: Optimizer, step_fraction: float, handler: SyncHandlerProtocol) -> LookAhead:
    """Make an optimizer look ahead in the steps in which ``handler`` averages its gradients.

    A format's default applies only where gradients are really quantized, and only to some optimizers.

    Raises:
        SettingsError: the run never averages gradients.
    """
    if not handler.reduces_gradients:
        raise make_refusal(GOSSIP, "look_ahead", f"look_ahead={step_fraction} was given with gossip")
    is_share_given = handler.config.look_ahead is not None
    has_flat_weights = get_script_optimizer(optimizer) is not optimizer
    # An optimizer may outlive its handler, and then keeps the last decision.
    handler_ref = weakref.ref(handler)
    active = False

    def is_active(optimizer: Optimizer) -> bool:
        nonlocal active
        live_handler = handler_ref()
        if live_handler is not None:
            active = live_handler.keeps_replicas_equal(optimizer) and (
                is_share_given or _looks_ahead_by_default(optimizer, live_handler, has_flat_weights)
            )
            if not is_share_given:  # auto may have chosen a format that lags less than split
                default = max(
                    formats.resolve_look_ahead_setting(name, None) for name in list_formats(live_handler)
                )
                vars(_unwrap_optimizer(optimizer))[_LOOK_AHEAD_ATTRIBUTE]._share = min(
                    step_fraction, default or 1
                )
        return active

    look_ahead = _LookAheadFromSettings(optimizer, step_fraction, is_active)
    look_ahead._fits_share_to_beta1 = not is_share_given
    look_ahead._prints_notice = not handler.state.began_under_auto
    return look_ahead


def _looks_ahead_by_default(
    optimizer: Optimizer, handler: SyncHandlerProtocol, has_flat_weights: bool
) -> bool:
    """Return whether a step looks ahead although the setting ``look_ahead`` is not given."""
    names = list_formats(handler)
    if has_flat_weights:
        # A ZeRO job in any other format may have no memory for the offsets.
        is_auto = handler.config.averaging == formats.AUTO_FORMAT
        checked = formats.DENSE_CHOICES if is_auto else [formats.SPLIT]
        return is_adam(type(optimizer)) and not set(checked).isdisjoint(names)

    # After a dummy step, a checkpoint may bring another format, and offsets.
    is_loading = not optimizer.state and is_dummy_step()
    has_default = any(formats.resolve_look_ahead_setting(name, None) for name in names)
    if not (has_default or is_loading) or not handler.quantizes_gradients_of(optimizer):
        return False
    if is_stepping_in_no_sync(optimizer, handler.models):
        return False
    if is_loading or is_adam(type(optimizer)) or _list_states_with_offsets(optimizer):
        return True
    # Only an adapter's offsets are small; a full model's would take the memory that 8-bit Adam saves.
    return _is_benchmarked_adam_variant(optimizer) and _trains_adapter(optimizer, handler.models)


def remove_look_ahead(optimizer: Optimizer) -> None:
    """End the look-ahead of a run's settings, once the optimizer's weights lack the offsets."""
    inner = _unwrap_optimizer(optimizer)
    vars(inner)[_LOOK_AHEAD_ATTRIBUTE].remove()
    _OffsetCleaner().drop_offsets(inner)


def can_shift_weights_between_steps(optimizer: Optimizer) -> bool:
    """Return whether a run looks ahead with this optimizer, and may move its weights between two steps."""
    is_from_settings = isinstance(
        vars(_unwrap_optimizer(optimizer)).get(_LOOK_AHEAD_ATTRIBUTE), _LookAheadFromSettings
    )
    # A ZeroRedundancyOptimizer, which has this method, knows only the offsets of its own shard.
    return is_from_settings and not hasattr(optimizer, "consolidate_state_dict")


@_disable_dynamo
def zero_pending_offsets(optimizer: Optimizer) -> None:
    """Keep the next training pass at the real weights, if the model holds those now. It is not collective."""
    inner = _unwrap_optimizer(optimizer)
    look_ahead = vars(inner).get(_LOOK_AHEAD_ATTRIBUTE)
    if look_ahead is None or look_ahead._are_pending_offsets_zero:
        return
    look_ahead._are_pending_offsets_zero = True
    # The entries stay, since the processes of a ZeRO node move their weights together if they have any.
    for p in _list_params_with_state_key(inner, PENDING):
        to_local(inner.state[p][PENDING]).zero_()


@contextmanager
def use_real_weights(optimizer: Optimizer) -> Iterator[None]:
    """Return a context in which this process's parameters lack their offsets. No pass may run in it."""
    inner = _unwrap_optimizer(optimizer)
    params = _list_params_with_state_key(inner, OFFSET)
    _shift_weights(inner, params, ahead=False)
    try:
        yield
    finally:
        _shift_weights(inner, params, ahead=True)


@_disable_dynamo
def shift_model_weights(
    optimizer: Optimizer,
    model: nn.Module,
    ahead: bool,
    keeps_offsets_between_steps: bool,
    weight_edit_context: Callable[[], AbstractContextManager[object]],
) -> None:
    """Add the offsets to the weights if ``ahead``, or else subtract them, if the optimizer trains ``model``.

    Neither direction changes the training. Under ZeRO, a move is collective inside the node.
    """
    # The script may have attached its own LookAhead since the optimizer was prepared.
    if not can_shift_weights_between_steps(optimizer):
        return

    inner = _unwrap_optimizer(optimizer)
    look_ahead = vars(inner)[_LOOK_AHEAD_ATTRIBUTE]
    params = _list_params_with_state_key(inner, PENDING if ahead else OFFSET)
    if any(map(is_dtensor, params)):
        # An evaluation leaves some FSDP modules gathered, and those would keep their old weights.
        reshard_fsdp_modules(find_fsdp_modules(model))
    if not (params or ahead) or not find_trained_models(optimizer, [model]):
        return

    if ahead:
        look_ahead._sees_forward_passes = True
        look_ahead._ends_step_at_real_weights = not keeps_offsets_between_steps
    if params:
        with weight_edit_context(), getattr(optimizer, "edit_master_weights", nullcontext)():
            look_ahead._momentum_resets.apply_to_offsets(inner)
            _shift_weights(inner, params, ahead)
        look_ahead._are_pending_offsets_zero = False


def _shift_weights(optimizer: Optimizer, params: list[Tensor], ahead: bool) -> None:
    """Add or subtract these parameters' offsets, and store each under the key of its new state."""
    old_key, new_key = (PENDING, OFFSET) if ahead else (OFFSET, PENDING)
    offsets = {p: _pop_look_ahead_offset(optimizer, p, old_key) for p in dict.fromkeys(params)}
    for weights, values in _group_by_device_and_dtype(offsets):
        # Autograd must not see this write, since the script may have used a weight before forward().
        shift([weight.data for weight in weights], values, 1 if ahead else -1)
    for p, offset in offsets.items():
        optimizer.state[p][new_key] = offset


def _group_by_device_and_dtype(by_param: dict[Tensor, Tensor]) -> list[tuple[list[Tensor], list[Tensor]]]:
    """Return this process's parameters and buffers by device and dtype, as foreach kernels need them."""
    groups: dict[object, tuple[list[Tensor], list[Tensor]]] = {}
    for p, buffer in by_param.items():
        params, buffers = groups.setdefault((p.device, p.dtype), ([], []))
        # This runs several times in a step, so ordinary tensors skip the calls of to_local().
        is_plain = type(p) is nn.Parameter
        params.append(p.detach() if is_plain else to_local(p.detach()))
        buffers.append(buffer if is_plain else to_local(buffer))
    return list(groups.values())


def _trains_adapter(optimizer: Optimizer, models: Iterable[nn.Module]) -> bool:
    # The import is local, since only runs that quantize need this module.
    from hf_decentral.sync.codecs.gradients.adapters import find_adapter_rank

    names = {id(p): name for model in models for name, p in model.named_parameters()}
    trained = (p for p in get_params(optimizer) if p.requires_grad and not is_lazy(p))
    return find_adapter_rank({names.get(id(p), str(id(p))): get_full_shape(p) for p in trained}) > 0


def list_formats(handler: SyncHandlerProtocol) -> list[str]:
    """Return the format of each model: the chosen one, or else the configured one."""
    return [chosen or handler.config.averaging for chosen in handler.state.chosen_formats or [""]]


def is_adam(optimizer_class: type) -> bool:
    """Return whether a class is torch's or DeepSpeed's Adam or AdamW. A subclass may take another step.

    Those of torch gain from looking ahead in every seed of benchmarks/look_ahead_gain.py.
    """
    if optimizer_class in (Adam, AdamW):
        return True
    return f"{optimizer_class.__module__}.{optimizer_class.__name__}" in _ADAM_OF_DEEPSPEED


def _is_benchmarked_adam_variant(optimizer: Optimizer) -> bool:
    # The import is local, since only runs that quantize need this module.
    from hf_decentral.sync.allreduce.low_bit_rule import are_known_optimizers

    return are_known_optimizers([type(optimizer)])


def _list_states_with_offsets(optimizer: Optimizer) -> list[dict[str, Tensor]]:
    # On a DDP node, values() would fetch the other processes' moments.
    list_states = getattr(optimizer.state, "list_held_values", optimizer.state.values)
    return [
        state for state in list_states() if isinstance(state, dict) and (OFFSET in state or PENDING in state)
    ]


def _list_params_with_state_key(optimizer: Optimizer, key: str) -> list[Tensor]:
    if not any(key in state for state in _list_states_with_offsets(optimizer)):
        return []
    # The parameters come from the state, since ZeRO-3 leaves the groups empty between two steps.
    return [p for p, state in optimizer.state.items() if isinstance(state, dict) and key in state]


def zero_look_ahead_offsets(optimizers: list[Optimizer], params: list[Tensor]) -> bool:
    """Zero these parameters' offsets, and return whether they had any.

    Replicas whose weights were made equal would otherwise diverge again in the next step.
    """
    had_offsets = False
    for optimizer in map(_unwrap_optimizer, optimizers):
        for p in params:
            state = optimizer.state.get(p, {})
            for key in OFFSET_KEYS:
                if key in state:
                    to_local(state[key]).zero_()
                    had_offsets = True
    return had_offsets


def _unwrap_optimizer(optimizer: Any) -> Optimizer:
    """Return the optimizer inside the wrapper of Accelerate, ZeRO or a ZeroRedundancyOptimizer."""
    while not hasattr(optimizer, "_optimizer_step_pre_hooks") and hasattr(optimizer, "optimizer"):
        optimizer = optimizer.optimizer
    local = getattr(optimizer, "optim", None) if hasattr(optimizer, "consolidate_state_dict") else None
    return local if isinstance(local, Optimizer) else get_script_optimizer(optimizer)


def _register_hook_before(
    last_hook_id: int, optimizer_ref: weakref.ref[Any], hook: Callable[..., Any]
) -> RemovableHandle:
    """Register a step pre-hook that runs before the one with the id ``last_hook_id``."""
    optimizer: Any = optimizer_ref()
    handle: RemovableHandle = type(optimizer).register_step_pre_hook(optimizer, hook)
    if last_hook_id in optimizer._optimizer_step_pre_hooks:
        optimizer._optimizer_step_pre_hooks.move_to_end(last_hook_id)
    return handle


def is_stepping_in_no_sync(optimizer: Optimizer, models: list[nn.Module]) -> bool:
    """Return whether the optimizer steps inside DDP's ``no_sync()``, as under ``accelerate.LocalSGD``."""
    unsynced = [model for model in models if not getattr(model, "require_backward_grad_sync", True)]
    return bool(unsynced and find_trained_models(optimizer, unsynced))


def _find_unsupported_reason(optimizer: Optimizer, has_closure: bool) -> str | None:
    """Return why an optimizer cannot look ahead, or None if it can."""
    if isinstance(optimizer, LBFGS):
        return "it evaluates the model at points of its own"
    if hasattr(optimizer, "train") and hasattr(optimizer, "eval"):
        return "a schedule-free optimizer takes its gradients at a point of its own"
    if has_closure and not type(optimizer).step.__module__.startswith(_KNOWN_PACKAGES):
        return "it may call the closure of step() at points of its own"
    return None


def _find_closure(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Callable[[], Any] | None:
    """Return the closure among the arguments of ``step()``, of which the first is the optimizer."""
    closure: Callable[[], Any] | None = kwargs.get("closure")
    if closure:
        return closure
    return args[1] if len(args) > 1 and callable(args[1]) else None


def _evaluate_closure(
    closure: Callable[[], Any], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> _StepArguments:
    """Call a closure while the weights are ahead; return arguments for ``step()`` that replay its loss."""
    with torch.enable_grad():
        loss = closure()
    if kwargs.get("closure") is closure:
        return args, kwargs | {"closure": lambda: loss}
    return (args[0], lambda: loss, *args[2:]), kwargs


def _pop_look_ahead_offset(optimizer: Optimizer, p: Tensor, key: str = OFFSET) -> Tensor:
    """Take a parameter's offset out of the state, since optimizers initialize a state only if it is empty."""
    offset: Tensor | None = optimizer.state.get(p, {}).pop(key, None)
    if offset is None or offset.shape != p.shape or is_dtensor(offset) != is_dtensor(p):
        return torch.zeros_like(p.detach())
    return offset if (offset.device, offset.dtype) == (p.device, p.dtype) else offset.to(p.device, p.dtype)
