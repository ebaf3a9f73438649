"""Synchronization by gossip: every optimizer averages its parameters with neighbours."""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any

from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from hf_decentral.sync.gossip import consensus, registry
from hf_decentral.sync.gossip.attach import decentralize
from hf_decentral.sync.gossip.averaging import rules
from hf_decentral.sync.gossip.handle import Gossip
from hf_decentral.sync.gossip.reads.model import OneModel
from hf_decentral.sync.gossip.reads.patches import use_local_weights
from hf_decentral.sync.gossip.reads.rounds import open_read_rounds
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.handlers.earlier_trainings import free_earlier_trainings
from hf_decentral.sync.handlers.gathered_loss import watch_for_gathered_loss
from hf_decentral.sync.handlers.skipped_steps import skipped_steps
from hf_decentral.sync.replicas.initial_weights import get_named_tensors, synchronize_over_transport
from hf_decentral.sync.replicas.parameters import find_trained_models, is_worker_local

# An optimizer in this set already gossips, so preparing it again skips decentralize(). That call refuses any
# other optimizer that already gossips, such as one that the script has set up.
_decentralized_optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()


class GossipHandler(SyncHandler):
    """Synchronizes workers by gossip: every prepared optimizer averages its parameters with neighbouring
    workers in each step.

    Args:
        options: returns the arguments of ``decentralize()`` beyond ``config``, such as the topology.
    """

    replicas_differ = True
    may_average_gradients = False

    def __init__(self, config: SyncConfig, options: Callable[[], dict[str, Any]]) -> None:
        super().__init__(config)
        self._get_extra_options = options
        # FSDP2 shards a model without prepare_model(), and shows other parameters after a forward pass.
        self.sharded_models: list[nn.Module] = []

    def prepare_optimizer(self, optimizer: Optimizer, models: Sequence[nn.Module]) -> None:
        """Make an optimizer gossip with its neighbours; do nothing if it trains none of the prepared
        ``models`` yet.
        """
        if optimizer not in _decentralized_optimizers:
            trained_models = find_trained_models(optimizer, models)
            if not trained_models:
                return
            model = trained_models[0] if len(trained_models) == 1 else nn.ModuleList(trained_models)
            options = vars(self.config) | self._get_extra_options()
            del options["workers"]
            del options["look_ahead"]
            options["averaging"] = rules.drop_rules_meant_for_other_models(
                options["averaging"], model, models
            )
            options["mean_at_barriers"] = False  # OneModel serves the reads
            free_earlier_trainings(models)
            self._decentralize_optimizer(optimizer, model, options)
            _decentralized_optimizers.add(optimizer)
        if not self.has_full_weights:
            self.sharded_models += find_trained_models(optimizer, models)
        super().prepare_optimizer(optimizer, models)
        if self.one_model is None and self.config.workers > 1:
            nodes = self.state.nodes or None
            rounds = open_read_rounds(self.config.comm_timeout, nodes) if self.has_full_weights else None
            self.one_model = OneModel(self, rounds, expects_reads=not self.state.has_trainer)
        self._follow_models()

        # Only a custom loop can skip a step on some workers; a Trainer never does.
        if not self.state.has_trainer and self.num_separate_workers > 1:
            trained_models = find_trained_models(optimizer, models)
            handle = registry.find_gossip_handle(optimizer)
            if trained_models and handle:
                skipped_steps.watch(handle, trained_models[0], self.gather, self.config.comm_timeout)
        watch_for_gathered_loss(self)

    def _follow_models(self) -> None:
        if self.one_model is not None and self.one_model.is_equal:
            self.one_model.mark_equal()
        elif self.one_model is not None:
            self.one_model.follow_models()

    def _decentralize_optimizer(
        self, optimizer: Optimizer, model: nn.Module, options: dict[str, Any]
    ) -> None:
        decentralize(optimizer, model=model, **options)

    def prepare_model(self, model: nn.Module) -> None:
        """Register a model for gossip training. If no decentralized optimizer trains it yet, broadcast worker
        0's parameters and buffers, so that all workers start equal.
        """
        super().prepare_model(model)
        if self.config.workers > 1 and not self.exchanges_parameters(model):
            # The broadcast must skip tensors that the `averaging` setting keeps local to each worker. They
            # are marked here, since the model's optimizer may be prepared only later.
            per_parameter_rules = rules.parse_per_parameter_rules(self.config.averaging)[1]
            rules.assign_averaging_rules_to_tensors(model, (), per_parameter_rules)
            registry.notify_averaging_rules_changed()

            tensors = {name: x for name, x in get_named_tensors(model).items() if not is_worker_local(x)}
            synchronize_over_transport(tensors, self.messages.transport, model)
        self._follow_models()

    def release_models_and_optimizers(self) -> None:
        """Drop the references to models and optimizers, and stop following their skipped steps."""
        skipped_steps.stop_watching(self.handles)
        for handle in self.handles:
            handle.restore_local_weights()
            handle.one_model = None
        super().release_models_and_optimizers()
        self.sharded_models = []
        self._follow_models()

    def close(self) -> None:
        """Stop gossip: finish the pending parameter exchanges, remove the gossip hooks from the optimizers,
        and free the process groups.
        """
        self.remove_from_optimizers()
        super().close()

    def share_loss_scale(self, scaler: Any) -> None:
        """Give all workers the smallest scale of fp16, before they average gradients. Collective."""
        if scaler is not None:
            states = self.gather(scaler.state_dict())
            scaler.load_state_dict(min(states, key=lambda state: state.get("scale", 0)))

    def remove_from_optimizers(self) -> None:
        """Make the optimizers' steps local again, and drop them and the models."""
        self.traffic.store_sent_bytes_and_waited_seconds()
        skipped_steps.stop_watching(self.handles)
        for handle in self.handles:
            handle.remove()
            handle.transport.release()
            _decentralized_optimizers.discard(handle.optimizer)
        self.release_models_and_optimizers()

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
        with nullcontext() if self.one_model is None else self.one_model.averaged(model):
            yield model

    @contextmanager
    def swap_in_mean(self, model: nn.Module) -> Iterator[None]:
        """Do what :meth:`averaged` does, without regard to the script's reads. Collective."""
        self._make_up_for_skipped_steps()
        with self.full_average_context(), ExitStack() as stack:
            with self.time_read():
                stack.enter_context(consensus.averaged(model))
            yield

    @contextmanager
    def time_read(self) -> Iterator[None]:
        """Return the context in which this process waits for the mean, which the report counts."""
        began = time.perf_counter()
        with self.tally.time_part("evaluation"):
            yield
        self.tally.count_read(time.perf_counter() - began)

    @property
    def has_differing_weights(self) -> bool:
        """Whether any optimizer gossips now."""
        return not all(self.keeps_replicas_equal(handle.optimizer) for handle in self.handles)

    def count_dropped_steps(self) -> int:
        """Return how many steps this worker may have skipped, for which it has taken no turn yet."""
        return sum(map(skipped_steps.count_dropped, self.handles))

    def average_parameters(self, model: nn.Module) -> None:
        """Give every worker the mean of all workers' values of a model, permanently. Collective."""
        for handle in self.handles:
            handle.restore_local_weights()
        self._make_up_for_skipped_steps()
        with self.full_average_context():
            super().average_parameters(model)
        if self.one_model is not None and not any(handle.is_suspended for handle in self.handles):
            self.one_model.mark_equal()

    def find_diverged_tensors(self, model: nn.Module, whole: bool = False) -> list[Tensor]:
        """Return a model's tensors that differ between workers, after any skipped steps. Collective."""
        self._make_up_for_skipped_steps()
        with use_local_weights():
            return super().find_diverged_tensors(model, whole)

    def gather(self, value: Any) -> list[Any]:
        """Gather a value from every process, after any skipped steps. Collective."""
        skipped_steps.catch_up_before_collective(is_script_collective=True)
        return super().gather(value)

    def _make_up_for_skipped_steps(self) -> None:
        # Making up for skipped steps needs all workers. Without a gossiping optimizer, a script may average
        # or compare weights on one worker alone, which must not wait for the others.
        if self.handles:
            skipped_steps.catch_up_before_collective()

    @property
    def handles(self) -> list[Gossip]:
        """The :class:`Gossip` objects of this handler's optimizers, oldest first."""
        return [handle for handle in registry.list_gossip_handles() if handle.optimizer in self.optimizers]
