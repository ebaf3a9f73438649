"""Synchronization by gossip: every optimizer averages its parameters with neighbours."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from hf_decentral.sync.gossip import consensus, registry, stopping
from hf_decentral.sync.gossip.attach import decentralize
from hf_decentral.sync.gossip.averaging import rules
from hf_decentral.sync.gossip.handle import Gossip
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.handlers.earlier_trainings import free_earlier_trainings
from hf_decentral.sync.handlers.gathered_loss import watch_for_gathered_loss
from hf_decentral.sync.handlers.skipped_steps import skipped_steps
from hf_decentral.sync.replicas.initial_weights import get_named_tensors, synchronize_over_transport
from hf_decentral.sync.replicas.local_tensors import is_worker_local
from hf_decentral.sync.replicas.parameters import find_trained_models
from hf_decentral.utils.log import warn_once

# These may be prepared again; an optimizer that the script has decentralized itself is refused.
_decentralized: weakref.WeakSet[Optimizer] = weakref.WeakSet()


class GossipHandler(SyncHandler):
    """Synchronizes workers by gossip: every prepared optimizer averages its parameters with neighbouring
    workers in each step.

    Args:
        options: returns the arguments of ``decentralize()`` beyond ``config``, such as the topology.

    Attributes:
        around_mean: returns the context of each mean of all workers, for ``topology="auto"``.
    """

    replicas_differ = True

    def __init__(self, config: SyncConfig, options: Callable[[], dict[str, Any]]) -> None:
        super().__init__(config)
        self._options = options
        self.around_mean: Callable[[], AbstractContextManager[None]] = nullcontext

    def prepare_optimizer(self, optimizer: Optimizer, models: Sequence[nn.Module]) -> None:
        """Make an optimizer gossip with its neighbours; do nothing if it trains none of the prepared
        ``models`` yet.
        """
        if optimizer not in _decentralized:
            if not (trained := find_trained_models(optimizer, models)):
                return
            model = trained[0] if len(trained) == 1 else nn.ModuleList(trained)
            options = vars(self.config) | self._options()
            del options["workers"], options["look_ahead"]
            options["averaging"] = rules.drop_rules_meant_for_other_models(
                options["averaging"], model, models
            )
            free_earlier_trainings(models)
            self._decentralize_optimizer(optimizer, model, options)
            _decentralized.add(optimizer)
        super().prepare_optimizer(optimizer, models)
        if not self.state.has_trainer and self.separate_workers > 1:  # a Trainer skips no step
            trained = find_trained_models(optimizer, models)
            if trained and (handle := registry.find_gossip_handle(optimizer)):
                skipped_steps.watch(handle, trained[0], self.gather, self.config.comm_timeout)
        watch_for_gathered_loss(self)

    def _decentralize_optimizer(
        self, optimizer: Optimizer, model: nn.Module, options: dict[str, Any]
    ) -> None:
        decentralize(optimizer, model=model, **options)

    def prepare_model(self, model: nn.Module) -> None:
        """Register a model for gossip training. If no decentralized optimizer trains it yet, broadcast worker
        0's parameters and buffers, so that all workers start equal.
        """
        super().prepare_model(model)
        if self.config.workers == 1 or self.exchanges_parameters(model):
            return
        # The model's optimizer may be prepared later.
        rules.assign_averaging_rules_to_tensors(
            model, (), rules.parse_per_parameter_rules(self.config.averaging)[1]
        )
        registry.notify_averaging_rules_changed()
        tensors = {name: t for name, t in get_named_tensors(model).items() if not is_worker_local(t)}
        synchronize_over_transport(tensors, self.messages.transport, model)

    def release_models_and_optimizers(self) -> None:
        """Drop the references to models and optimizers, and stop following their skipped steps."""
        skipped_steps.forget(self.handles)
        super().release_models_and_optimizers()

    def close(self) -> None:
        """Stop gossip: finish the pending parameter exchanges, remove the gossip hooks from the optimizers,
        and free the process groups.
        """
        self.traffic.keep_totals()
        skipped_steps.forget(self.handles)
        for handle in self.handles:
            handle.remove()
            handle.transport.release()
            _decentralized.discard(handle.optimizer)
        super().close()

    def before_backward(self, loss: Tensor, scaler: GradScaler | None) -> None:
        """Record the loss for the averaging methods that weight workers by it, such as AL-DSGD."""
        super().before_backward(loss, scaler)
        for handle in self.handles:
            if handle.plan.method.informed:
                handle.loss = loss.detach().mean().reshape(1)

    def keeps_replicas_equal(self, optimizer: Optimizer) -> bool:
        """Return whether the parameters are equal on all workers, which under gossip holds only for a single
        worker.
        """
        return self.config.workers == 1

    @contextmanager
    def averaged(self, model: nn.Module) -> Iterator[nn.Module]:
        """Return a context in which the model holds the mean of all workers. Collective."""
        self._meet()
        with self.around_mean():
            self._catch_up_if_ended()
            with consensus.averaged(model) if self.config.workers > 1 else nullcontext():
                yield model

    def try_swap_in_common_model(self, may_be_last: bool) -> bool:
        """Swap in a lagging common model until the next step; False without one, or a step. Collective."""
        if not all(handle.exchange.can_swap_in_until_step for handle in self._list_lagging_handles()):
            return False
        if not self.catch_up_if_ended(may_be_last):
            return False
        with torch.inference_mode(False), torch.no_grad():
            for handle in self.handles:
                handle.exchange.swap_in_until_step()
            self._average_untrained_tensors()
        return True

    def _average_untrained_tensors(self) -> None:
        """Average the buffers of the trained models. Other models would take too long to send."""
        trained = nn.ModuleList(filter(self.exchanges_parameters, self.models))
        included = {id(tensor) for tensor in (*trained.parameters(), *trained.buffers())}
        for tensor in self.find_diverged_tensors(nn.ModuleList(self.models)):
            if id(tensor) in included:
                consensus.average_over_workers_(tensor, self.handles[0].replica_transport)
            else:
                warn_once(consensus.COPY_STAYS_LOCAL)

    def catch_up_if_ended(self, may_be_last: bool = False) -> bool:
        """Catch up a lagging common model if no step is left, or a copy of it if none may be. Collective."""
        with self.around_mean():
            return self._catch_up_if_ended(may_be_last)

    def _catch_up_if_ended(self, may_be_last: bool = False) -> bool:
        if not (handles := self._list_lagging_handles()):
            return False
        has_ended = self.has_training_ended()
        is_signalled = stopping.is_stop_requested() or stopping.is_saving_after_signal()
        views = self.gather((has_ended, may_be_last and has_ended is None, is_signalled))
        has_ended, may_be_last, is_signalled = map(any, zip(*views, strict=True))
        if is_signalled:  # no time is left, and a resume follows
            return True
        for handle in handles:
            if has_ended:
                handle.catch_up()
            elif may_be_last:
                handle.exchange.preview_catch_up()
        return not has_ended

    def _list_lagging_handles(self) -> list[Gossip]:
        return [handle for handle in self.handles if handle.exchange.lag_steps and not handle.is_suspended]

    def average_parameters(self, model: nn.Module) -> None:
        """Give every worker the mean of all workers' values of a model, permanently. Collective."""
        self._meet()
        with self.around_mean():
            super().average_parameters(model)

    def find_diverged_tensors(self, model: nn.Module, whole: bool = False) -> list[Tensor]:
        """Return a model's tensors that differ between workers, after any skipped steps. Collective."""
        self._meet()
        return super().find_diverged_tensors(model, whole)

    def gather(self, value: Any) -> list[Any]:
        """Gather a value from every process, after any skipped steps. Collective."""
        skipped_steps.meet(is_scripts=True)
        return super().gather(value)

    def _meet(self) -> None:
        if self.handles:  # else the caller sends nothing, and one worker may call it alone
            skipped_steps.meet()

    @property
    def handles(self) -> list[Gossip]:
        """The :class:`Gossip` objects of this handler's optimizers, oldest first."""
        return [handle for handle in registry.list_gossip_handles() if handle.optimizer in self.optimizers]
