"""Clip a gossiping worker's gradient by all workers' estimated norm; sync/gossip/norms.py says why."""

from __future__ import annotations

import math
from collections import defaultdict
from typing import TYPE_CHECKING, Any

from accelerate import Accelerator
from accelerate.utils import DistributedType
from torch import Tensor, nn

from hf_decentral.sync.replicas.parameters import get_params
from hf_decentral.utils.method_wrappers import Method

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.handle import Gossip
    from hf_decentral.sync.handlers.base import SyncHandler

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
    if not handles or max_norm == math.inf or clips_in_engine or not accelerator.sync_gradients:
        return original(parameters, max_norm, norm_type)

    params = [parameters] if isinstance(parameters, Tensor) else list(parameters)
    given = set(map(id, params))
    for handle in handles:
        trained = [p for p in get_params(handle.optimizer) if p.requires_grad]
        indices = [index for index, p in enumerate(trained) if id(p) in given]
        if indices:
            break
    else:
        return original(params, max_norm, norm_type)
    # The norms of different parts must not be mixed.
    part = "" if len(indices) == len(trained) else f" of {len(indices)} from {indices[0]}"

    result = norm = original(params, _NO_LIMIT, norm_type)
    if not isinstance(norm, Tensor):  # a script's patch of the method may return anything
        norm = nn.utils.get_total_norm([p.grad for p in params if p.grad is not None], norm_type)
    shared_norm = handle.recent_steps.estimate_shared_norm(norm, handle.workers, part, handle.step)
    by_mesh = defaultdict(list)  # one kernel cannot take sharded and plain gradients together
    for p in params:
        by_mesh[getattr(p.grad, "device_mesh", None)].append(p)
    for group in by_mesh.values():
        nn.utils.clip_grads_with_norm_(group, max_norm, shared_norm)
    return result


def shares_estimates(handle: Gossip) -> bool:
    """Return whether a worker's norm and label count stand for those of other workers too."""
    return handle.workers > 1 and handle.recent_steps.is_used


def list_gossiping_handles(handler: SyncHandler) -> list[Gossip]:
    """Return the handles that need the estimated norm. After a switch to All-Reduce, the norms are equal."""
    handles = [handle for handle in handler.handles if shares_estimates(handle)]
    has_switched = any(handler.keeps_replicas_equal(handle.optimizer) for handle in handles)
    return [] if has_switched else handles
