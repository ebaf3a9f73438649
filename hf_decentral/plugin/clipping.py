"""Make ``accelerator.clip_grad_norm_`` clip by the estimated norm, also where it does not call torch's."""

from __future__ import annotations

import math
from collections import defaultdict
from typing import TYPE_CHECKING, Any

from accelerate import Accelerator
from accelerate.utils import DistributedType
from torch import Tensor, nn

from hf_decentral.sync.gossip.clipping import estimate_norm, use_own_norm
from hf_decentral.utils.method_wrappers import Method

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.handle import Gossip

_NO_LIMIT = 1e30  # infinity would turn the gradients into NaN if their norm overflows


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
