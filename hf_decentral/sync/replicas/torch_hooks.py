"""Recognize torch's own compression hooks in a script. They are the job that ``auto`` has to beat."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

from hf_decentral.sync.replicas.ddp import average_bucket, comm_hook
from hf_decentral.sync.transport.interception import leave_collectives_to_torch
from hf_decentral.utils.log import warn_once

# average_bucket() replaces these with equal results.
WIRE_DTYPES = {
    default_hooks.allreduce_hook: None,
    default_hooks.fp16_compress_hook: torch.float16,
    default_hooks.bf16_compress_hook: torch.bfloat16,
}
_NAMES: dict[Any, str] = {
    default_hooks.fp16_compress_hook: "fp16",
    default_hooks.bf16_compress_hook: "bf16",
    powerSGD_hook.powerSGD_hook: "PowerSGD",
    powerSGD_hook.batched_powerSGD_hook: "PowerSGD",
}


@dataclass(frozen=True)
class TorchHook:
    """A compression hook of torch, with the state that the script has registered.

    Attributes:
        inner: the hook inside torch's fp16 or bf16 wrapper, or else ``hook`` itself.
    """

    hook: Callable[[Any, Any], torch.futures.Future[Tensor]]
    inner: Callable[..., Any]
    state: Any

    @property
    def name(self) -> str:
        """What messages call it."""
        return f"the script's {_NAMES[self.inner]} hook"

    @property
    def _is_power_sgd(self) -> bool:
        return self.inner not in WIRE_DTYPES

    def __call__(self, bucket: Any) -> torch.futures.Future[Tensor]:
        """Start averaging a bucket as the script would, and return a future for the result."""
        if self.hook in WIRE_DTYPES:
            return average_bucket(self.state, bucket, WIRE_DTYPES[self.hook])
        bucket.buffer()  # filled now, since the hook may read it on another thread
        with leave_collectives_to_torch():
            return self.hook(self.state, bucket)

    def warn_of_replacement(self) -> None:
        """Say that this hook will not run."""
        warn_once(f"This run's gradient averaging replaces {self.name}.")

    def estimate_bytes(self, shapes: Sequence[Sequence[int]], itemsize: int, steps: int) -> float:
        """Return the mean size of such gradients in the next steps, or after any warm-up if those are 0."""
        if self.hook is not self.inner or not self._is_power_sgd:
            itemsize = torch.float16.itemsize
        numel = sum(map(math.prod, shapes))
        if not self._is_power_sgd:
            return numel * itemsize
        warm_up_steps = max(0, self.state.start_powerSGD_iter - self.state.iter)
        whole = min(1.0, warm_up_steps / steps) if steps else 0.0
        return itemsize * (whole * numel + (1 - whole) * self._count_factor_elements(shapes))

    def _count_factor_elements(self, shapes: Sequence[Sequence[int]]) -> int:
        rank: int = self.state.matrix_approximation_rank
        if self.inner is powerSGD_hook.batched_powerSGD_hook:
            return 2 * rank * math.ceil(math.sqrt(sum(map(math.prod, shapes))))
        count = 0
        for rows, *others in (shape or [1] for shape in shapes):
            columns = math.prod(others)
            factors = (rows + columns) * min(rows, columns, rank)
            count += factors if factors * self.state.min_compression_rate < rows * columns else rows * columns
        return count


def find_torch_hook(state: Any, hook: Any) -> TorchHook | None:
    """Return the arguments of ``register_comm_hook`` as a compression over all processes, if they are one."""
    if not inspect.isfunction(hook):
        return None
    inner = hook
    if hook.__module__ == default_hooks.__name__:
        inner = inspect.getclosurevars(hook).nonlocals.get("hook", hook)
    if not inspect.isfunction(inner) or inner not in _NAMES:
        return None
    group = getattr(state, "process_group", state)
    if group is not None and group.size() != dist.get_world_size():
        return None
    return TorchHook(hook, inner, state)


def absorb_torch_hook(ours: Sequence[tuple[Any, Any]], state: Any, hook: Any) -> bool:
    """Take a script's hook in beside this package's, since DDP has room for one. Return whether it was taken.

    ``auto`` runs it unless another format is faster. A format that the user has named replaces it.

    Args:
        ours: the model's hooks so far, each with its state.
    """
    torch_hook = find_torch_hook(state, hook)
    if torch_hook is None or not ours or ours[0][0] is not comm_hook:
        return False
    _, our_state = ours[0]
    if hasattr(our_state, "take_torch_hook"):
        our_state.take_torch_hook(torch_hook)
    else:  # a fault-tolerant run has an exchange of its own
        torch_hook.warn_of_replacement()
    return True
