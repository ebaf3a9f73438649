"""Make ``accelerator.clip_grad_norm_`` clip by the estimated norm, also where it does not call torch's."""

from __future__ import annotations

import math
from collections import defaultdict
from typing import TYPE_CHECKING, Any

from accelerate import Accelerator
from accelerate.utils import DistributedType
from torch import Tensor, nn

from hf_decentral.job.checkpoint.clipping import record_gradient_clipping
from hf_decentral.plugin.lifecycle import RunLifecycle
from hf_decentral.sync.gossip.clipping import estimate_norm, shares_estimates, use_own_norm
from hf_decentral.utils.patching import AcceleratorLayer, Method, wraps_method

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.handle import Gossip

_NO_LIMIT = 1e30  # infinity would turn the gradients into NaN if their norm overflows


@wraps_method(AcceleratorLayer.PLUGIN, "clip_grad_norm_")
def clip_and_record_norm(
    accelerator: Accelerator,
    lifecycle: RunLifecycle,
    original: Method,
    parameters: Any,
    max_norm: Any,
    norm_type: float = 2,
) -> Any:
    """Clip, and keep the norm for a later change of the method."""
    handles = list(filter(shares_estimates, lifecycle.handler.handles))
    norm = clip_gradients(accelerator, handles, original, parameters, max_norm, norm_type)
    record_gradient_clipping(accelerator, max_norm, norm)
    return norm


def clip_gradients(
    accelerator: Accelerator,
    handles: list[Gossip],
    original: Method,
    parameters: Any,
    max_norm: Any,
    norm_type: float = 2,
) -> Any:
    """Clip in place of ``original``, which is ``accelerator.clip_grad_norm_``; return this worker's norm."""
    clips_in_engine = accelerator.distributed_type == DistributedType.DEEPSPEED
    if not handles:
        return original(parameters, max_norm, norm_type)
    if max_norm == math.inf or clips_in_engine or not accelerator.sync_gradients:
        with use_own_norm():
            return original(parameters, max_norm, norm_type)

    params = [parameters] if isinstance(parameters, Tensor) else list(parameters)
    with use_own_norm():
        result = norm = original(params, _NO_LIMIT, norm_type)
    if not isinstance(norm, Tensor):  # a script's patch of the method may return anything
        norm = nn.utils.get_total_norm([p.grad for p in params if p.grad is not None], norm_type)
    shared_norm = estimate_norm(handles, params, norm)
    by_mesh = defaultdict(list)  # one kernel cannot take sharded and plain gradients together
    for p in params:
        by_mesh[getattr(p.grad, "device_mesh", None)].append(p)
    for group in by_mesh.values():
        nn.utils.clip_grads_with_norm_(group, max_norm, shared_norm)
    return result
