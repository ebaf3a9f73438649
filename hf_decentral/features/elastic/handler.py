"""The base of the lighthouse's handlers: join a run, take its steps, and leave it."""

from __future__ import annotations

import atexit
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import Any, Protocol, cast

import torch
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from hf_decentral.errors import LeftBehind, ParameterError, PeerLost
from hf_decentral.features.elastic.config import ElasticConfig
from hf_decentral.features.elastic.host import LocalProcessGroup
from hf_decentral.features.elastic.membership import HostFinishedBeforeMajority, HostMembership, RunFinished
from hf_decentral.features.elastic.names import describe_host
from hf_decentral.features.elastic.notices import announce
from hf_decentral.features.elastic.quorum import NextGroupPlan
from hf_decentral.features.elastic.state import TrainingState
from hf_decentral.job.checkpoint.preemption import Preempted
from hf_decentral.sync.codecs.gradients.formats import is_quantized
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.handlers.tally import HostFaultCounts, Traffic, TrafficCounters
from hf_decentral.sync.replicas.parameters import get_params, is_worker_local
from hf_decentral.sync.transport.processes import compute_ring_traffic_factor
from hf_decentral.utils.combinations import make_loop_not_fault_tolerant_error
from hf_decentral.utils.launched import get_elastic_flag
from hf_decentral.utils.log import print_status
from hf_decentral.utils.wrappers import unwrap_compiled_and_ddp

logger = logging.getLogger(__name__)
_PROTOCOL = "16"  # raise it when messages between hosts change, the quantized ones included


class HostComparison(Protocol):
    """Compares the code, data and arguments of the hosts whenever some join."""

    def encode_fingerprints(self) -> str:
        """Return the fingerprints of this host's data, for its status."""

    def encode_program(self, model: nn.Module, stateful: Sequence[object]) -> str:
        """Return the checksums of this host's local modules and its hyperparameters, for its status."""

    def compare_joiners(self, plan: NextGroupPlan) -> bool:
        """Return whether a joiner has other data than the donor, and warn if so."""


class ElasticHandler(SyncHandler):
    """Synchronizes hosts in fault-tolerant training, where they may fail or join at any time. A training loop
    calls ``join`` once, ``begin_step`` before each step, and ``finish`` at the end.

    Inherited methods, such as ``gather`` and checkpointing, involve only this host's processes, which hold
    equal weights.

    Attributes:
        joined: whether this host takes part in the run now.
        slots: the indices of the hosts that take part in the run, or did when it ended.
        started_run: whether the last ``join`` found no live run, and so started it.
        save_on_lost_majority: saves the last complete step with this host's processes.
    """

    reduces_gradients = True
    comparison: HostComparison  # set by the run's lifecycle
    _membership: HostMembership  # on the first process, between join() and leave()

    def __init__(self, config: SyncConfig, elastic: ElasticConfig, topology: str) -> None:
        super().__init__(config)
        self.elastic = elastic
        self.topology = topology
        self.joined = self.started_run = False
        self.slots = [elastic.slot]
        self.save_on_lost_majority: Callable[[], None] | None = None
        self._state: TrainingState | None = None
        self._params: dict[str, Tensor] = {}
        self._hooks: list[RemovableHandle] = []
        self.traffic = _HostTraffic(self)
        self.tally.faults = HostFaultCounts()
        self.state.has_other_launches = elastic.slots > 1

    @cached_property
    def _local_group(self) -> LocalProcessGroup:
        return LocalProcessGroup(self.config.workers, self.config.comm_timeout)

    def gather(self, value: Any) -> list[Any]:
        """Gather a Python value from this host's processes. Collective."""
        with self.translate_errors():
            return self._local_group.gather(value)

    @property
    def writes_final_outputs(self) -> bool:
        """Whether this host writes the run's shared results: true on the live host with the lowest slot
        (index).
        """
        return self.slots[:1] == [self.elastic.slot]

    def quantizes_gradients_of(self, optimizer: Optimizer) -> bool:
        """Return whether gradients are quantized between hosts, however many of them are live."""
        return is_quantized(self.config.averaging) and self.elastic.slots > 1

    def iterate_steps(
        self, start: int, total: int, stateful: Mapping[str, Any], shared_settings: Mapping[str, object]
    ) -> Iterator[int]:
        """Join the run, yield each remaining step number below ``total``, and then finish the run.

        ``stateful`` is extra state to transfer, and ``shared_settings`` has values that must be equal on all
        hosts.
        """
        for step in range(
            self.join_run(start, stateful, {"the number of steps": total, **shared_settings}), total
        ):
            if step == total - 1:
                self.request_replica_check()
            self.begin_step(step)
            yield step
        self.finish_training(total)

    def join_run(
        self,
        step: int,
        stateful: Mapping[str, Any],
        shared_settings: Mapping[str, object],
        saved_step: int = 0,
    ) -> int:
        """Wait for the other hosts, take over their state, and return the step to continue from.

        Args:
            step: the number of steps that this host has already trained.
            stateful: further training state to transfer, such as a scheduler, by name.
            shared_settings: further settings that must be equal on all hosts, by their name in error
                messages.
            saved_step: the step of the checkpoint or model on this host's disk. Joining a run at an earlier
                step is refused, since it would overwrite them.
        """
        state = self._state = self._state or self._create_training_state(step, stateful, shared_settings)
        for optimizer in self.optimizers:
            optimizer.zero_grad()
        self.joined = False
        with state.forbid_saving_if_load_fails(), self.tally.time_part("start"):
            step, self.started_run = self._run_on_first_process(
                lambda: self._membership.join(step, saved_step)
            )
            if self._local_group.run_on_first_process(lambda: state.received):
                self._local_group.broadcast_state(state, lambda: self._membership.reset_stall_deadline())
        # Only a difference at the start counts, since a run cannot change its reader half way.
        self.state.machines_have_different_data = self._run_on_first_process(
            lambda: self._membership.status.began_with_other_data
        )
        for held in stateful.values():
            if isinstance(held, GradScaler) and held.is_enabled():
                held._per_optimizer_states.clear()  # of the step in which this host was left behind
        # All hosts were seeded alike, and would draw the same dropout masks.
        torch.manual_seed(hash((torch.initial_seed(), self.elastic.slot, step)) % 2**32)
        self.joined = True
        return step

    def _create_training_state(
        self, step: int, stateful: Mapping[str, Any], shared_settings: Mapping[str, object]
    ) -> TrainingState:
        model = nn.ModuleList(map(unwrap_compiled_and_ddp, self.models))
        trained = self._get_trained_param_ids()
        self._params = {name: p for name, p in model.named_parameters() if id(p) in trained}
        _check_parameters_supported(model, self._params, len(trained))
        state = TrainingState(model, self.optimizers, stateful)
        if self._local_group.leads:
            settings = {
                "the protocol version": _PROTOCOL,
                "--slots": self.elastic.slots,
                **self.config.list_shared_settings(self.topology),
                "the number of processes": self.config.workers,
                **state.describe_for_comparison(),
                "the number of trained weights": sum(p.numel() for p in self._params.values()),
                **shared_settings,
            }
            texts = {subject: str(value) for subject, value in settings.items()}
            fingerprints = self.comparison.encode_fingerprints()  # first, so that others do not wait for it
            size = sum(p.nbytes for p in self._params.values())
            self._membership = HostMembership(
                self.elastic, texts, state, self, size, self.comparison.compare_joiners
            )
            self._membership.status.data = fingerprints
            # After step 0 these hold the values of a checkpoint, which the donor's replace.
            fresh = [] if step else [*self.optimizers, *stateful.values()]
            self._membership.status.code = self.comparison.encode_program(model, fresh)
            self._membership.on_lost_majority = self._interrupt_wait_to_save
        self._hooks = [o.register_step_pre_hook(self._on_optimizer_pre_step) for o in self.optimizers]
        self._register_hooks()
        atexit.register(self.leave)
        return state

    def _get_trained_param_ids(self) -> set[int]:
        return {id(p) for optimizer in self.optimizers for p in get_params(optimizer) if p.requires_grad}

    def _register_hooks(self) -> None:
        """Register a subclass's own hooks when joining, and add their handles to ``_hooks``. Does nothing by
        default.
        """

    @_disable_dynamo
    def _on_optimizer_pre_step(self, *_: object) -> None:
        if self._get_trained_param_ids().difference(map(id, self._params.values())):
            self._check_same_parameters_are_trained("during a step")  # their gradients were not averaged
        self._prepare_optimizer_step()

    def _prepare_optimizer_step(self) -> None:
        """Do a subclass's work just before each optimizer step. Does nothing by default."""

    def _run_on_first_process[T](self, work: Callable[[], T]) -> T:
        """Run ``work``, which communicates with other hosts, on this host's first process; return its result
        on all local processes.
        """

        def attempt() -> tuple[T | None, list[int], object] | None:
            try:
                return work(), self._membership.slots, None
            except Preempted as stop:
                return None, [], stop.code
            except RunFinished:
                print_status(f"The run has finished before {describe_host(self.elastic.slot)} could join it.")
                return None, [], 0

        try:
            while not (outcome := self._local_group.run_on_first_process(attempt)):
                cast(Callable[[], None], self.save_on_lost_majority)()
            result, self.slots, status = outcome
        except LeftBehind:
            self.joined = False
            self.slots = []
            raise
        if status == 0:
            self.joined = False
            raise SystemExit(0)  # the rest of the script would save or upload an unfinished model
        if status:
            save = self.save_on_signal if self.joined else None
            self.joined = False
            folder = save and save()
            if self._local_group.leads:
                advice = f"Resume from {folder or 'the checkpoint'}" if save else "Nothing was saved"
                announce(f"Stopped by a signal while waiting for other hosts. {advice}.")
            raise Preempted(status)
        return cast(T, result)

    def _interrupt_wait_to_save(self) -> None:
        """Save, on the first process. The others wait for its result, and take None as the call to save."""
        if self.joined and self.save_on_lost_majority:
            self._local_group.run_on_first_process(lambda: None)
            with self._membership.extend_stall_deadline():
                self.save_on_lost_majority()

    def begin_step(self, step: int) -> None:
        """Admit hosts that wait to join. Call it before a step reads its data, while the training state is
        consistent.
        """
        self._check_same_parameters_are_trained(f"before step {step}")
        self._run_on_first_process(lambda: self._begin_step_on_first_process(step))

    def _check_same_parameters_are_trained(self, when: str) -> None:
        if self._get_trained_param_ids() != set(map(id, self._params.values())):
            raise ParameterError(
                f"parameters were frozen, unfrozen or added {when}",
                f"with {get_elastic_flag()} the same parameters are trained throughout, for hosts that join",
                "train each phase as a run of its own",
            )

    def _begin_step_on_first_process(self, step: int) -> None:
        self._membership.begin_step(step)

    @contextmanager
    def backward_context(self, sync_gradients: bool) -> Iterator[None]:
        """Return the context for a backward pass; raise if this host has not joined the run and would train
        alone.
        """
        if not self.joined:
            raise make_loop_not_fault_tolerant_error()
        with super().backward_context(sync_gradients):
            yield

    def mean(self, value: float) -> float:
        """Return the mean over the processes of all live hosts, bitwise equal on all. Collective."""
        value = super().mean(value)
        if not self.joined:
            return value

        def attempt() -> float:
            self._membership.average_(own := torch.tensor([value], dtype=torch.float64, device="cpu"))
            return float(own)

        return self._run_on_first_process(lambda: self._membership.run_collective_with_retry(attempt))

    def finish_training(self, total: int | None = None) -> None:
        """End training together with the other hosts, so that all have the final weights and agree on which
        one writes the results.

        Args:
            total: the run's number of steps, if this host has reached it.
        """
        self._run_on_first_process(lambda: self._finish_on_first_process(total))
        self.leave()

    def _finish_on_first_process(self, total: int | None) -> None:
        self._membership.ending = True
        try:
            if total is not None:
                with suppress(PeerLost):  # the finished model is saved here instead
                    self._membership.admit_first_host_at_end(total)
            self._wait_for_others_to_finish()
        except HostFinishedBeforeMajority:
            self._membership.leave_and_mark_state_outdated()
            print_status("This host stops early. The others continue, and save the final model.")
        except LeftBehind:
            print_status("The other hosts have finished without this one, and save the final model.")
        if self.elastic.slot and self._membership.slots[:1] == [self.elastic.slot]:
            logger.warning(
                "The final model is on %s, since %s is gone.", *map(describe_host, (self.elastic.slot, 0))
            )

    def _wait_for_others_to_finish(self) -> None:
        membership = self._membership
        membership.patience = self.elastic.comm_timeout  # the others may have finished and gone
        try:
            membership.wait_for_all_to_finish()
        except PeerLost as error:
            membership.slots = sorted(set(membership.slots) - membership.find_hosts_at_later_step())
            logger.warning("Finished without the other hosts. %s", str(error).splitlines()[0])

    def leave(self) -> None:
        """Disconnect this host from the training run; the other hosts continue without this one."""
        self.joined = False
        self._state = None
        self._params = {}
        self.save_on_signal = None
        self.save_on_lost_majority = None
        while self._hooks:
            self._hooks.pop().remove()
        if hasattr(self, "_membership"):
            self.traffic.store_sent_bytes_and_waited_seconds()
            self._membership.close()
            del self._membership
        atexit.unregister(self.leave)

    def release_models_and_optimizers(self) -> None:
        """Leave the run, and drop the references to models and optimizers."""
        self.leave()
        super().release_models_and_optimizers()


class _HostTraffic(Traffic):
    """The traffic between hosts. Its counters compare it with DDP's on as many workers as are live."""

    handler: ElasticHandler

    def read_counters(self) -> TrafficCounters:
        hosts = len(self.handler.slots)
        share = compute_ring_traffic_factor(hosts * self.handler.config.workers) if hosts > 1 else 0.0
        return TrafficCounters(self.sent_bytes, self.waited_seconds, share)

    def read_waited_seconds(self) -> float:
        return self.waited_seconds

    def _list_objects_that_count_traffic(self) -> Sequence[object]:
        return [self.handler._membership] if hasattr(self.handler, "_membership") else []


def _check_parameters_supported(model: nn.Module, params: Mapping[str, Tensor], num_trained: int) -> None:
    if not params or len(params) != num_trained:
        raise ParameterError(
            f"prepared optimizers train {num_trained} parameters, "
            f"of which {len(params)} are in prepared models",
            f"with {get_elastic_flag()}, models and optimizers are prepared before the loop",
            "call accelerator.prepare(model, optimizer) first",
        )
    if ignored := [name for name, p in params.items() if is_worker_local(p)]:
        raise ParameterError(
            f"{ignored[0].partition('.')[2]!r} is trained, and listed in _ddp_params_and_buffers_to_ignore",
            f"with {get_elastic_flag()} all hosts train the same parameters, so that one can replace another",
            f"take it off that list, or train without {get_elastic_flag()}",
        )
    device = next(iter(params.values())).device
    unfit = [name for name, module in model.named_modules() if getattr(module, "sparse", False) is True]
    unfit += [name for name, p in params.items() if p.is_complex() or p.itemsize > 4 or p.device != device]
    if unfit:
        raise ParameterError(
            f"{unfit[0].partition('.')[2]!r} is sparse, complex, float64 or not on {device}",
            f"with {get_elastic_flag()}, trained parameters are dense, at most float32, and on one device",
            f"convert the model, or train without {get_elastic_flag()}",
        )
