"""Access the parameters and gradients of an optimizer, whether or not FSDP2 has sharded them."""

from __future__ import annotations

from cmath import isfinite  # unlike math.isfinite, it accepts complex numbers
from collections.abc import Iterable, Sequence
from itertools import compress
from math import prod
from operator import attrgetter, not_
from typing import TYPE_CHECKING, Any, TypeGuard, cast

import torch
from torch import Tensor, nn
from torch._utils import _flatten_dense_tensors
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from hf_decentral.sync.replicas import IGNORED_MARK, RULE_MARK

if TYPE_CHECKING:
    from torch.distributed.fsdp import FSDPModule
    from torch.distributed.tensor import DTensor

    from hf_decentral.sync.transport import Transport

if TYPE_CHECKING:
    from torch import Tensor


_IS_SLICE_ATTRIBUTE = "_hf_decentral_is_slice"
# all_finite() sums each tensor. For CPU tensors up to this size, it is faster to concatenate them and sum
# once.
_MAX_ELEMENTS_TO_CONCATENATE = 1 << 12
_get_dtype_and_layout = attrgetter("dtype", "layout")
_get_gradient = attrgetter("grad")

MIN_PRUNED_SHARE = 0.01
"""The share of a matrix's elements that must be zero for it to count as pruned or masked."""


def is_dtensor(tensor: Any) -> TypeGuard[DTensor]:
    """Return whether a tensor is a DTensor, of which this process may hold only a shard."""
    # An isinstance check would import DTensor, which takes most of a second.
    return hasattr(tensor, "device_mesh")


def mark_as_sharded(tensor: Tensor) -> Tensor:
    """Mark a plain tensor as a part of the weights that no other process of its worker sends; return it."""
    setattr(tensor, _IS_SLICE_ATTRIBUTE, True)
    return tensor


def is_sharded(tensor: Tensor) -> bool:
    """Return whether each process of a worker may hold a different part of this tensor."""
    return is_dtensor(tensor) or hasattr(tensor, _IS_SLICE_ATTRIBUTE)


def to_local(tensor: Tensor) -> Tensor:
    """Return the local shard of a DTensor without copying it, and any other tensor unchanged."""
    if is_dtensor(tensor):
        with torch.no_grad():
            return tensor.to_local()
    return tensor


def get_full_shape(tensor: Tensor) -> torch.Size:
    """Return a tensor's shape, also if it is a parameter that ZeRO-3 has emptied."""
    return getattr(tensor, "ds_shape", tensor.shape)


def count_ranks_holding_same_shard(p: Tensor, shard_count: int) -> int:
    """Return how many processes of a sharded worker hold identical data of a parameter: 1 if it is fully
    sharded, ``shard_count`` (the processes per worker) if it is replicated.
    """
    if not is_dtensor(p):
        return 1 if is_sharded(p) else shard_count
    sharded_axes = [axis for axis, placement in enumerate(p.placements) if not placement.is_replicate()]
    return shard_count // prod(map(p.device_mesh.size, sharded_axes))


def is_non_overlapping_and_dense(p: Tensor) -> bool:
    """Return whether a tensor fills its memory without gaps, in any order of axes."""
    axes = [(stride, size) for stride, size in zip(p.stride(), p.shape, strict=True) if size > 1]
    expected_stride = 1
    for stride, size in sorted(axes):
        if stride != expected_stride:
            return False
        expected_stride *= size
    return True


def find_fsdp_modules(model: nn.Module | None) -> list[FSDPModule]:
    """Return the submodules that FSDP2 has sharded."""
    if model is None:
        return []
    # An isinstance check would import FSDPModule, which takes most of a second.
    return [
        cast("FSDPModule", module)
        for module in model.modules()
        if hasattr(module, "set_reshard_after_forward")
    ]


def reshard_fsdp_modules(modules: Iterable[FSDPModule]) -> None:
    """Free the parameters that FSDP2 left gathered after an evaluation; call it before writing to shards."""
    for module in modules:
        module.reshard()


def get_script_optimizer(optimizer: Optimizer) -> Optimizer:
    """Return the optimizer that the script has built. Under ZeRO, the package sees a stand-in for it."""
    return cast(Optimizer, vars(optimizer).get("flat_optimizer", optimizer))


def list_nested_optimizers(optimizer: Any) -> list[Any]:
    """Return an optimizer and those inside it, outermost first. Accelerate's wrapper is one example."""
    inner = getattr(optimizer, "optimizer", None)
    return [optimizer] if inner is None or inner is optimizer else [optimizer, *list_nested_optimizers(inner)]


def get_optimizer_class_name(optimizer: Any) -> str:
    """Return the class name of the optimizer that does the update, however it is wrapped."""
    name = type(list_nested_optimizers(get_script_optimizer(optimizer))[-1]).__name__
    return "the one in DeepSpeed's config" if name == "DummyOptim" else name


def has_pretrained_weights(model: nn.Module) -> bool:
    """Return whether ``from_pretrained`` has loaded weights. A new model may have a ``name_or_path`` too."""
    return any("_weight_conversions" in vars(module) for module in model.modules())


def has_pruned_weights(p: Tensor) -> bool:
    """Return whether this process's part of a matrix has many exact zeros. It waits for the device.

    Whole rows of zeros do not count, as those of padding tokens, or of a matrix that starts at zero.
    """
    if is_lazy(p) or p.dim() < 2:
        return False
    rows = to_local(p.detach()).flatten(1)
    nonzero = rows.count_nonzero(1)
    return bool(nonzero.sum() < (1 - MIN_PRUNED_SHARE) * rows.shape[1] * nonzero.count_nonzero())


def get_params(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters of all groups of an optimizer."""
    return [p for group in optimizer.param_groups for p in group["params"]]


def is_worker_local(tensor: Tensor) -> bool:
    """Return whether a tensor stays on its worker and is never averaged."""
    return not exclude_worker_local_tensors([tensor])


def exclude_worker_local_tensors(tensors: Iterable[Tensor]) -> list[Tensor]:
    """Return those of the tensors that are averaged between workers."""
    # This runs for all parameters in every step, so it calls no helper for each of them.
    return [t for t in tensors if getattr(t, RULE_MARK, 0) >= 0 and not getattr(t, IGNORED_MARK, False)]


def get_trainable_params(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters that an optimizer trains and averages, in the same order on every worker."""
    return exclude_worker_local_tensors([p for p in get_params(optimizer) if p.requires_grad])


def get_trainable_shards(optimizer: Optimizer) -> list[Tensor]:
    """Return this process's shard of each parameter that an optimizer trains and averages."""
    # Under DeepSpeed ZeRO, the shards belong to the optimizer and not to the model.
    zero_shards = vars(optimizer).get("local_slices")
    if zero_shards is not None:
        return list(zero_shards)
    # This runs in every step, so ordinary parameters skip the call of to_local().
    return [p if type(p) is nn.Parameter else to_local(p) for p in get_trainable_params(optimizer)]


def find_trained_models(optimizer: Optimizer, models: Sequence[nn.Module]) -> list[nn.Module]:
    """Return the models that have parameters of this optimizer."""
    optimized_ids = {id(p) for p in get_params(optimizer)}
    return [model for model in models if any(id(p) in optimized_ids for p in model.parameters())]


def count_trained_bytes(optimizer: Optimizer) -> int:
    """Return the bytes of an optimizer's trainable parameters on this process."""
    params = (p for group in optimizer.param_groups for p in group["params"] if p.requires_grad)
    return sum(get_full_shape(to_local(p)).numel() * p.element_size() for p in params)


def get_gradients(optimizer: Optimizer) -> list[Tensor]:
    """Return the local shards of all gradients that are not None."""
    gradients = [g for g in map(_get_gradient, get_params(optimizer)) if g is not None]
    # This may run in every step, so ordinary tensors skip the call of to_local().
    return [g if type(g) is Tensor else to_local(g) for g in gradients]


@torch.no_grad()
def unscale_gradients(optimizer: Optimizer) -> bool | None:
    """Divide the gradients by GradScaler's scale, or drop them if it found an overflow.

    Returns:
        Whether GradScaler found an overflow, or None if it has not looked. The host waits for the device
        only to read that flag.
    """
    found_inf = getattr(optimizer, "found_inf", None)
    scale = getattr(optimizer, "grad_scale", None)
    overflowed = None if found_inf is None else bool(found_inf)
    if overflowed:
        drop_gradients(optimizer)
    elif scale is not None:
        gradients = get_gradients(optimizer)
        for device in {gradient.device for gradient in gradients}:
            factor = scale.reshape(()).reciprocal().to(device)
            torch._foreach_mul_([gradient for gradient in gradients if gradient.device == device], factor)
    if found_inf is not None or scale is not None:
        # A fused optimizer would unscale the gradients again if these stayed set.
        optimizer.found_inf = None  # type: ignore[attr-defined]
        optimizer.grad_scale = None  # type: ignore[attr-defined]
    return overflowed


def drop_gradients(optimizer: Optimizer) -> None:
    """Set all gradients to None, so that the optimizer's step does nothing."""
    for group in optimizer.param_groups:
        for p in group["params"]:
            p.grad = None


@torch.no_grad()
def all_finite(tensors: list[Tensor]) -> bool:
    """Return whether all elements of these tensors are finite."""
    nonempty = [tensor for tensor in _concatenate_small_tensors(tensors) if tensor.numel()]
    dense = [tensor._values() if tensor.is_sparse else tensor for tensor in nonempty]
    # A NaN or inf makes the sum non-finite, and summing is faster than isfinite(). All sums are queued on the
    # device before the CPU waits for the first.
    sums = [tensor.sum() for tensor in dense]
    for tensor, total in zip(dense, sums, strict=True):
        is_sum_finite = isfinite(total.item()) if type(total) is Tensor else bool(total.isfinite())
        # Finite values can overflow when summed, so a non-finite sum is confirmed element by element.
        if not is_sum_finite and not tensor.isfinite().all():
            return False
    return True


def find_nonzero_rows(matrix: Tensor) -> Tensor:
    """Return a mask of the rows of a contiguous matrix in which any bit is set."""
    # On a CPU, this is several times as fast as any(1).
    return matrix.view(torch.uint8).amax(1) != 0


def _concatenate_small_tensors(tensors: list[Tensor]) -> list[Tensor]:
    """Return the same elements in fewer tensors, by concatenating the small ones on the CPU."""
    is_small = [type(t) is Tensor and t.is_cpu and t.numel() <= _MAX_ELEMENTS_TO_CONCATENATE for t in tensors]
    small = list(compress(tensors, is_small))
    if len(small) < 2 or len(set(map(_get_dtype_and_layout, small))) > 1 or small[0].layout != torch.strided:
        return tensors
    others = compress(tensors, map(not_, is_small))
    return [_flatten_dense_tensors(small), *others]  # type: ignore[no-untyped-call]


def view_with_worker_axis(tensor: Tensor, transport: Transport) -> Tensor:
    """Return a view of a tensor's local shard in the shape that transports expect, ``[local workers,
    *shape]``; the leading axis is added if this process holds one worker.
    """
    tensor = to_local(tensor)
    return tensor.detach() if len(transport.local) > 1 else tensor.detach().unsqueeze(0)


def forward_step_hooks_to_inner_optimizer(optimizer: Any) -> None:
    """Let a wrapper without step hooks, as DeepSpeed's optimizers are, register them on the one inside."""
    inner = optimizer
    while not hasattr(inner, "_optimizer_step_pre_hooks") and hasattr(inner, "optimizer"):
        inner = inner.optimizer
    if inner is not optimizer:
        for when in ("pre", "post"):
            for name in (f"register_step_{when}_hook", f"_optimizer_step_{when}_hooks"):
                setattr(optimizer, name, getattr(inner, name))
