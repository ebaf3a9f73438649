"""Clip a gossiping worker's gradient by all workers' estimated norm; sync/gossip/norms.py says why."""

from __future__ import annotations

import inspect
import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import FunctionType
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.utils import DistributedType
from torch import Tensor, nn
from torch.optim import Optimizer

from hf_decentral.sync.replicas.backward import add_backward_listener
from hf_decentral.sync.replicas.parameters import get_params, is_dtensor
from hf_decentral.sync.replicas.step_listeners import add_step_listener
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
    for handle in filter(shares_estimates, handles):
        trained = [p for p in get_params(handle.optimizer) if p.requires_grad]
        indices = [index for index, p in enumerate(trained) if id(p) in given]
        if indices:
            break
    else:
        return original(params, max_norm, norm_type)
    # The norms of different parts must not be mixed.
    part = "" if len(indices) == len(trained) else f" of {len(indices)} from {indices[0]}"

    by_mesh = defaultdict(list)  # one kernel cannot take sharded and plain gradients together
    for p in params:
        by_mesh[getattr(p.grad, "device_mesh", None)].append(p)
    if accelerator.distributed_type == DistributedType.FSDP or any(by_mesh):
        norm = original(params, _NO_LIMIT, norm_type)
    else:  # This spares a pass over the gradients.
        accelerator.unscale_gradients()
        norm = nn.utils.get_total_norm([p.grad for p in params if p.grad is not None], norm_type)
    full_norm = norm.full_tensor() if is_dtensor(norm) else norm
    shared_norm = handle.recent_steps.estimate_shared_norm(full_norm, handle.workers, part)
    for group in by_mesh.values():
        nn.utils.clip_grads_with_norm_(group, max_norm, shared_norm)
    return norm


def shares_estimates(handle: Gossip) -> bool:
    """Return whether a worker's norm and label count stand for those of other workers too."""
    return handle.workers > 1 and handle.recent_steps.is_used


class TorchClipCorrection:
    """Makes a loop that calls torch's ``clip_grad_norm_`` clip by the estimated norm too.

    Torch divides all gradients by the norm over the threshold, or by 1. That divisor shows in any gradient
    that is measured after the backward pass and again before the step, and can be averaged like a norm.

    Attributes:
        is_needed: whether the script may clip with torch's function; None until its first pass.
    """

    def __init__(self, handler: SyncHandler) -> None:
        self._handler = handler
        self._measured: dict[Optimizer, tuple[Gossip, list[Tensor], Tensor]] = {}
        self.is_needed: bool | None = None
        add_backward_listener(self)
        add_step_listener(self)

    @contextmanager
    def watch_backward(self, losses: Sequence[Tensor]) -> Iterator[None]:
        """Measure each optimizer's first and last gradient after the pass."""
        yield
        self._measured = {}
        if self.is_needed is False:
            return
        for handle in filter(shares_estimates, self._handler.handles):
            if self.is_needed is None:
                # A node's processes would each measure another shard, or a gradient that is not yet averaged.
                self.is_needed = handle.workers == dist.get_world_size() and _do_callers_name_clipping()
            params = [p for p in get_params(handle.optimizer) if p.grad is not None]
            if self.is_needed and params and not any(p.grad.is_sparse for p in params):
                ends = [params[0], params[-1]]
                self._measured[handle.optimizer] = handle, ends, _measure_gradients(ends)

    def before_optimizer_step(self, optimizer: Optimizer) -> None:
        """Scale the gradients as if they had been clipped by the estimated norm."""
        if not self.is_needed or optimizer not in self._measured:
            return
        handle, ends, before = self._measured[optimizer]
        if any(p.grad is None for p in ends):  # as in an exchange without an update
            return
        del self._measured[optimizer]
        first, last = before / _measure_gradients(ends)
        # If the two differ, the script has changed its gradients in another way, which must stay.
        divisor = torch.where((first / last - 1).abs() < 0.02, last, math.nan)
        shared = handle.recent_steps.estimate_shared_norm(divisor, handle.workers, " over the threshold")
        factor = (divisor / shared).nan_to_num(1.0)
        by_device = defaultdict(list)
        for p in get_params(optimizer):
            if p.grad is not None:
                by_device[p.grad.device].append(p.grad)
        with torch.no_grad():
            for device, gradients in by_device.items():
                torch._foreach_mul_(gradients, factor.to(device))


@torch.no_grad()
def _measure_gradients(params: list[Tensor]) -> Tensor:
    norms = [torch.linalg.vector_norm(p.grad).float().to(params[0].device) for p in params]
    return torch.stack(norms)


def _do_callers_name_clipping() -> bool:
    """Return whether a running function, or another of its module, uses ``clip_grad_norm_``."""
    frame = inspect.currentframe()
    while frame is not None:
        if not frame.f_globals.get("__name__", "").startswith(("hf_decentral.", "accelerate.", "torch.")):
            functions = [value for value in list(frame.f_globals.values()) if type(value) is FunctionType]
            codes = [frame.f_code, *(function.__code__ for function in functions)]
            is_imported = nn.utils.clip_grad_norm_ in functions
            if is_imported or any("clip_grad_norm_" in code.co_names for code in codes):
                return True
        frame = frame.f_back
    return False
