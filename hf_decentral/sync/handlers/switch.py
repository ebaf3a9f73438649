"""Gossip first, then All-Reduce of gradients: ``then(aer, 500, allreduce)``."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.amp.grad_scaler import GradScaler
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from hf_decentral import topology
from hf_decentral.rounds import Round
from hf_decentral.sync.codecs.gradients.formats import get_gossip_compatible_averaging
from hf_decentral.sync.gossip import consensus, registry
from hf_decentral.sync.gossip.attach import gossip
from hf_decentral.sync.gossip.handle import Gossip
from hf_decentral.sync.handlers.all_reduce import AllReduceHandler
from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.handlers.gossip import GossipHandler
from hf_decentral.sync.handlers.skipped_steps import GRACE_SECONDS, skipped_steps
from hf_decentral.topology.base import Hosts, Topology


class GossipThenAllReduceHandler(GossipHandler, AllReduceHandler):
    """Synchronizes workers by gossip for the first ``switch_step`` steps, then averages their weights and
    optimizer state once and continues with All-Reduce of gradients.

    With several optimizers, All-Reduce starts for all of them when the first reaches ``switch_step``, since
    they share DDP's buckets, the loss scale and the clipping norm. ``options`` gives the topology of the
    gossip phase.
    """

    may_average_gradients = True

    def __init__(self, config: SyncConfig, options: Callable[[], dict[str, Any]], switch_step: int) -> None:
        super().__init__(config, options)
        self._switch_step = switch_step
        self._active: weakref.WeakSet[Gossip] = weakref.WeakSet()
        self._has_switched = weakref.WeakKeyDictionary[nn.Module, Callable[[], bool]]()
        self._scale_is_shared = False

    def prepare_ddp(self, model: DistributedDataParallel) -> None:
        """Register a DDP communication hook that leaves gradients local during gossip, and averages them
        after the switch to All-Reduce.
        """
        model.broadcast_buffers = False  # a gossiping worker must not wait for others in forward
        super().prepare_ddp(model)
        self._has_switched[model.module] = self._make_should_reduce_callback(model)

    def averages_gradients_of(self, module: nn.Module) -> bool:
        """Return whether the model inside a DDP wrapper has switched to All-Reduce."""
        return self._has_switched[module]()

    def _make_should_reduce_callback(self, model: DistributedDataParallel) -> Callable[[], bool]:
        begins = self._switch_step
        active = self._active
        params = {id(p) for p in model.parameters()}
        return lambda: any(
            h.step >= begins and (h in active or h.averages_any_of(params))
            for h in registry.list_gossip_handles()
        )

    def prepare_optimizer(self, optimizer: Optimizer, models: Sequence[nn.Module]) -> None:
        """Make an optimizer gossip until the step at which training switches to All-Reduce."""
        super().prepare_optimizer(optimizer, models)
        self._active.update(self.handles)
        for handle in self.handles:
            handle.recent_steps.end_step = self._switch_step

    def _decentralize_optimizer(
        self, optimizer: Optimizer, model: nn.Module, options: dict[str, Any]
    ) -> None:
        hosts = self.messages.find_worker_hosts()
        rounds = build_gossip_phase(options["topology"], self._switch_step, self.config.workers, hosts)
        phase = {
            "topology": rounds,
            "hosts": hosts,
            "averaging": get_gossip_compatible_averaging(options["averaging"]),
        }
        super()._decentralize_optimizer(optimizer, model, options | phase)
        schedule_global_average(self._switch_step, optimizer, model)

    @_disable_dynamo
    def _count_gradient_bytes(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if gossip(optimizer).step > self._switch_step:
            super()._count_gradient_bytes(optimizer, args, kwargs)

    def release_models_and_optimizers(self) -> None:
        """Drop the models and optimizers, so that those prepared next start with gossip again."""
        self._active.clear()
        self._scale_is_shared = False
        super().release_models_and_optimizers()

    def before_backward(self, loss: Tensor, scaler: GradScaler | None) -> None:
        """Give all workers the smallest GradScaler scale, once, when training switches from gossip to
        All-Reduce.
        """
        super().before_backward(loss, scaler)
        for handle in self.handles:  # a worker that has skipped steps must not switch after the others
            if handle.step < self._switch_step <= handle.step + skipped_steps.count_dropped(handle):
                skipped_steps.catch_up("switch", GRACE_SECONDS)
        if (
            scaler is not None
            and not self._scale_is_shared
            and any(map(self.keeps_replicas_equal, self.optimizers))
        ):
            self.share_loss_scale(scaler)
            self._scale_is_shared = True

    def keeps_replicas_equal(self, optimizer: Optimizer) -> bool:
        """Return whether this optimizer has switched to All-Reduce, so that its parameters are equal on all
        workers.
        """
        return super().keeps_replicas_equal(optimizer) or gossip(optimizer).step >= self._switch_step

    def load_state_dict(self, state: Iterable[dict[str, Tensor]]) -> None:
        """Restore the quantization residuals from a checkpoint, and have the workers agree on one GradScaler
        scale again. The checkpoint may be from the gossip phase, in which each has its own.
        """
        self._scale_is_shared = False
        super().load_state_dict(state)


def build_gossip_phase(first: str, begins: int, workers: int, hosts: Hosts = None) -> Topology:
    """Return a topology that gossips on the topology named ``first`` for ``begins`` steps, and exchanges
    nothing afterwards, when All-Reduce takes over.
    """
    idle = Topology.from_rounds("allreduce", [Round.identity(workers)])
    return topology.then(topology.build(first, workers, hosts), begins, idle)


def schedule_global_average(step: int, optimizer: Optimizer, model: nn.Module) -> None:
    """Register hooks that average a decentralized optimizer's weights and state over all workers once, when
    it has taken ``step`` steps.
    """
    handle = gossip(optimizer)
    due = False

    @_disable_dynamo
    def before_step(*_: Any) -> None:
        nonlocal due
        due = handle.step == step - 1

    @_disable_dynamo
    def after_step(*_: Any) -> None:
        if due and handle.step == step:  # the count advances only after the outermost of nested steps
            handle.apply_pending_exchange()  # the last step of gossip includes its round
            handle.average_parameters(model)
            consensus.average_optimizer_state(optimizer, handle.transport)

    optimizer.register_step_pre_hook(before_step)
    optimizer.register_step_post_hook(after_step)
