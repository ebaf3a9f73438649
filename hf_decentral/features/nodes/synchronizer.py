"""Average gradients inside a node that gossips, and allow what gossip between single GPUs allows.

Unlike under DDP, a process may evaluate with gradients by itself or run more backward passes than the others,
and an optimizer may step during the backward pass.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import compress

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from hf_decentral.sync.allreduce.reducer.arrivals import Arrivals
from hf_decentral.sync.allreduce.reducer.interface import Run
from hf_decentral.sync.allreduce.reducer.join import CLIPPING, STEP, STEP_IN_BACKWARD, NodeJoin
from hf_decentral.sync.allreduce.reducer.synchronizer import GradientSynchronizer, PassKind
from hf_decentral.sync.replicas.listeners import run_callbacks_at_end
from hf_decentral.sync.replicas.parameters import get_params
from hf_decentral.utils.patching import temporarily_set_attributes


class NodeSynchronizer(GradientSynchronizer):
    """Keeps the gradients of one DDP model equal on the processes of a node."""

    def __init__(self, model: DistributedDataParallel, run: Run, join: NodeJoin) -> None:
        super().__init__(model, run)
        self._join = join
        self._number = join.add_model(self)
        self._steps_in_training_mode = self.module.training
        self._steps_during_backward = False
        self._is_pass_running = False

    def record_forward(self) -> None:
        """Record a forward pass with gradients, unless it is an evaluation that one process may run alone."""
        if self.module.training or not self._steps_in_training_mode:
            super().record_forward()

    # ---- different numbers of backward passes ----

    def average_local_gradients(self, is_for_step: bool = False) -> bool:
        """Average the gradients that are still local, and those of the other processes' further passes."""
        has_averaged = super().average_local_gradients(is_for_step)
        is_active = self.is_enabled and not self.is_retired and self._run.averages_gradients(self.module)
        # Between two steps, one process alone may clip other weights.
        if is_active and (is_for_step or not self.averager.is_applied):
            self._announce(STEP if is_for_step else CLIPPING)
        return has_averaged

    def _finish_pass(self, arrivals: Arrivals, is_presumed: bool) -> None:
        self._announce(self._number)
        # An optimizer that steps during the pass drops gradients that have arrived.
        super()._finish_pass(Arrivals() if self._steps_during_backward else arrivals, is_presumed)

    def _announce(self, action: int) -> None:
        with self._run.translate_errors():
            self._join.announce(action)

    def join_exchange(self) -> None:
        """Take part in the exchange that follows another process's backward pass."""
        # A collective may lie between this process's forward and backward pass.
        pending = {"_follows_forward": self._follows_forward, "_has_accumulated": self._has_accumulated}
        with temporarily_set_attributes(self, **pending), torch.inference_mode(False), run_callbacks_at_end():
            self.averager.free_first_buckets()
            super()._finish_pass(Arrivals(), is_presumed=False)

    def broadcast_gradients(self, source: int) -> None:
        """Give all processes the gradients of the one at place ``source`` in the node. Collective."""
        params = self.averager.parameters.list_trainable()
        group = self.averager.group
        used = self._run.gather([p.grad is not None for p in params])[source]
        for p, is_used in zip(params, used, strict=True):
            if not is_used:
                p.grad = None
                continue
            if p.grad is None:
                p.grad = torch.empty_like(p)
            message = p.grad.detach().contiguous()
            dist.broadcast(message, dist.get_global_rank(group, source), group)
            p.grad.detach().copy_(message)

    # ---- optimizers that step during the backward pass ----

    @contextmanager
    def watch_backward(self, losses: Sequence[Tensor]) -> Iterator[None]:
        """Return a context for a backward pass, inside which an optimizer may step."""
        with super().watch_backward(losses), temporarily_set_attributes(self, _is_pass_running=True):
            yield

    def _classify_pass(self) -> PassKind:
        return PassKind.LOCAL if self._steps_during_backward else super()._classify_pass()

    def _check_step(self, optimizer: Optimizer) -> None:
        self._steps_in_training_mode = self.module.training
        if self._is_pass_running and self.is_enabled:
            if self._is_in_backward and self.averager.has_averaged and not self._steps_during_backward:
                # Buckets in flight would race with the update. An early mean leaves the node's sum as it is.
                self._finish_pass(self.averager.stop_watching(), is_presumed=False)
            self._steps_during_backward = True
            self._average_gradients_of(optimizer)
        else:
            super()._check_step(optimizer)

    @torch.no_grad()
    def _average_gradients_of(self, optimizer: Optimizer) -> None:
        group = self.averager.group
        params = dict.fromkeys(get_params(optimizer))
        names = [name for name, p in self.averager.parameters.agreed.items() if p in params]
        self._announce(STEP_IN_BACKWARD + zlib.crc32(repr(names).encode()))
        with self._run.translate_errors():
            used = zip(*self._run.gather([p.grad is not None for p in params]), strict=True)
            for p in compress(params, map(any, used)):
                gradient = p.grad = torch.zeros_like(p) if p.grad is None else p.grad
                share = gradient.contiguous() / group.size()
                dist.all_reduce(share, group=group)
                gradient.copy_(share)
