"""Start a run: find its machines, measure their link, and check that they can train together."""

from __future__ import annotations

import sys
import time
import timeit
import uuid
from functools import partial

import torch
import torch.distributed as dist
from accelerate import Accelerator
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from hf_decentral import features
from hf_decentral.errors import MismatchError
from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import AUTO
from hf_decentral.plugin.devices import name_device
from hf_decentral.plugin.global_batch import explain_unused_balance, refuse_same_batch_in_loop
from hf_decentral.plugin.report import Report
from hf_decentral.sync.codecs.gradients.formats import AUTO_FORMAT
from hf_decentral.sync.handlers.base import CurrentHandler, SyncHandler
from hf_decentral.sync.handlers.state import Machines
from hf_decentral.sync.replicas.configs import Description, describe_models
from hf_decentral.sync.replicas.machines import get_machine
from hf_decentral.sync.replicas.parameters import get_full_shape, has_pretrained_weights, to_local
from hf_decentral.sync.transport.link_test import measure_link_bandwidth, ring_all_reduce_mean_
from hf_decentral.sync.transport.places import assign_host_numbers
from hf_decentral.sync.transport.processes import get_comm_device
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.utils.combinations import GOSSIP, make_refusal
from hf_decentral.utils.launched import find_output_dir

# A link has low latency if a small All-Reduce takes less than this.
_LOW_LATENCY_SECONDS = 0.005
_ROUND_TRIP_SAMPLES = 2


class RunLifecycle:
    """Fills in a handler's ``RunState`` when training starts, runs the checks, and then starts the report.

    Args:
        accelerator: the one whose experiment trackers receive the report's metrics.

    Attributes:
        comparison: compares the machines; None on one machine, unless its workers share a batch.
        has_pending_checks: whether :meth:`check_loop_before_backward` may still have something to do.
    """

    handler = CurrentHandler()

    # This is True if another launch prints for the run, and this launch's output is shown beside it.
    _is_secondary_launch = False

    def __init__(
        self, handler: SyncHandler, settings: Settings, accelerator: Accelerator | None = None
    ) -> None:
        handler.state.began_under_auto = settings.method == AUTO
        self.report = self._choose_report_class()(
            handler, settings, accelerator.trackers if accelerator else ()
        )
        project_dir = accelerator.project_dir if accelerator else None
        self.report.output_dir = str(project_dir or find_output_dir(sys.argv[1:]))
        self.comparison: features.MachineComparison | None = None
        self.has_pending_checks = True
        self.handler = handler
        self._state = handler.state
        self._settings = settings
        self._num_starts = 0
        self._has_measured_link = False
        self._compared_objects: tuple[int, ...] = ()
        self._has_checked_loss_scaling = False

    def _choose_report_class(self) -> type[Report]:
        return features.RunReport if features.is_installed("report") else Report

    def start(self, model: nn.Module, device: torch.device, sharding: str = "") -> None:
        """Start a run with a model; the first call also finds the machines and their link. Collective.

        Args:
            sharding: the name of the library, such as FSDP, that shards one model over all processes.
        """
        # Under auto, a job gossips only if it has no code that would reallocate AdaLoRA's ranks.
        if (
            self.handler.replicas_differ
            and self.handler.config.workers > 1
            and not self._state.began_under_auto
        ):
            _refuse_adalora(model)
        began = time.perf_counter()
        self._num_starts += 1
        self.has_pending_checks = True
        if self._num_starts == 1:
            self.find_machines(model)
            self._state.devices = " and ".join(dict.fromkeys(self.handler.gather(name_device(device))))
            self.handler.group_node_processes_into_one_worker(model)
            self.report.announce_run(model, device, sharding)
            if self.comparison is not None:
                # Only the model's configs are compared here, since a plain DDP script exposes nothing else.
                self.comparison.compare(self.handler.gather, partial(describe_models, [model]))
            if not sharding:
                self.measure_link(device)
        self.report.start_measuring_steps(began, device)

    def find_machines(self, model: nn.Module) -> None:
        """Record the machines and the run's first model, unless they are known. Collective."""
        if self._state.machines.places:
            return
        self._state.is_fine_tuning = has_pretrained_weights(model)
        trained = (to_local(p) for p in model.parameters() if p.requires_grad and not is_lazy(p))
        size = sum(get_full_shape(p).numel() * p.itemsize for p in trained)
        gathered = self.handler.gather((get_machine(), size, uuid.uuid4().hex))
        places, sizes, run_ids = zip(*gathered, strict=True)

        config = self.handler.config
        processes_per_worker = len(places) // config.workers
        hosts = config.hosts or assign_host_numbers(places[::processes_per_worker])
        rank = dist.get_rank() if len(places) > 1 else 0
        is_reporter = rank == 0 and not self._is_secondary_launch
        self._state.machines = Machines(places, hosts, rank, is_reporter, run_ids[0])
        self._state.model_bytes = int(max(sizes))

        needs_comparison = self._state.machines.names_by_first_rank or self._settings.same_batch
        if needs_comparison and self.comparison is None and features.is_installed("comparison"):
            self.comparison = features.MachineComparison(self._state)
            self.report.call_at_end(self.comparison.compare_code)

    def measure_link(self, device: torch.device) -> None:
        """Measure the link between the machines, once, if there is one. Collective."""
        if self._state.machines.num_hosts > 1 and not self._has_measured_link:
            self._has_measured_link = True
            with self.handler.translate_errors():
                self._measure_link(self._state.model_bytes, get_comm_device(device))

    def _measure_link(self, model_bytes: int, device: torch.device) -> None:
        state = self._state
        times = []

        def time_all_reduce(values: Tensor) -> None:
            began = time.perf_counter()
            ring_all_reduce_mean_(values)
            times.append(read_clock_after_device_sync(device) - began)

        if state.link:  # the backend has measured it, to choose how to shard
            state.round_trip = state.round_trip or max(self.handler.gather(self._measure_store_round_trip()))
        else:
            processes = len(state.machines.places)
            state.link = measure_link_bandwidth(time_all_reduce, processes, model_bytes, device)
        if not times:
            return  # no All-Reduce was timed, because the link was known

        gathered = self.handler.gather((min(times), self._measure_store_round_trip()))
        shortest_times, round_trips = zip(*gathered, strict=True)
        state.round_trip = state.round_trip or max(round_trips)
        is_fast = sum(shortest_times) / len(shortest_times) < _LOW_LATENCY_SECONDS
        state.has_low_latency = is_fast and self._settings.averaging == AUTO_FORMAT

    def _measure_store_round_trip(self) -> float:
        """Return the seconds of a round trip to the store, which the first machine serves."""
        store = self._state.machines.open_store()
        return min(timeit.repeat(lambda: store.check(["round trip"]), number=1, repeat=_ROUND_TRIP_SAMPLES))

    def compare_machines_after_prepare(self, accelerator: Accelerator) -> None:
        """Compare the machines' precision, data and arguments once a model is prepared. Collective."""
        if self.handler.reduces_gradients and self.handler.models and not self._has_checked_loss_scaling:
            self._check_loss_scaling(accelerator.scaler is not None and accelerator.scaler.is_enabled())
            self._has_checked_loss_scaling = True
        if self.comparison is not None:
            describe = partial(self._describe_loop, accelerator)
            self.comparison.compare_loaders(accelerator._dataloaders, self.handler.gather, describe)
        self._compared_objects = _count_prepared_objects(accelerator)

    def _check_loss_scaling(self, scales_loss: bool) -> None:
        """Refuse to average scaled gradients with unscaled ones. Collective."""
        scales = self.handler.gather(scales_loss)
        if any(scales) and not all(scales):
            scaled = self._describe_worker(scales.index(True))
            unscaled = self._describe_worker(scales.index(False))
            raise MismatchError(
                f"{scaled} scales its loss for fp16, and {unscaled} does not",
                "expected one precision on all workers, since a scaled gradient would dominate their mean",
                "train in fp16 on all of them if one GPU lacks bf16: give fp16=True and bf16=False, or "
                "mixed_precision='fp16', instead of choosing by is_bf16_supported()",
            )

    def _describe_worker(self, rank: int) -> str:
        machine_names = self._state.machines.names_by_first_rank
        return f"worker {rank} on {machine_names[rank]}" if rank in machine_names else f"worker {rank}"

    def _describe_loop(self, accelerator: Accelerator) -> Description:
        return features.describe_loop(accelerator, list(self.handler.models), self.handler.optimizers)

    def _make_key_of_prepared(self, accelerator: Accelerator) -> str:
        return f"prepared/{self._num_starts},{len(accelerator._optimizers)},{len(accelerator._schedulers)}"

    def publish_prepared(self, accelerator: Accelerator) -> None:
        """Tell the other machines what a loop has prepared without a model. It waits for no worker."""
        if self.comparison is not None and not self._state.has_trainer:
            describe = partial(self._describe_loop, accelerator)
            key = self._make_key_of_prepared(accelerator)
            self.comparison.publish_prepared(key, accelerator._dataloaders, describe)

    def check_loop_before_backward(self, accelerator: Accelerator) -> None:
        """Check an Accelerator's loop before a backward pass. Only the first may wait for other workers."""
        state = self._state
        # same_batch needs a Trainer that divides the step's samples among the workers.
        if not (state.has_trainer and state.shares.is_balanced):
            refuse_same_batch_in_loop(self._settings, accelerator.num_processes)
        # A Trainer has compared the machines already.
        if self.comparison is not None and not state.has_trainer:
            key = self._make_key_of_prepared(accelerator)
            describe = partial(self._describe_loop, accelerator)
            is_new = _count_prepared_objects(accelerator) != self._compared_objects
            self.comparison.compare_prepared(key, accelerator._dataloaders, describe, is_new)
        self.print_pending_warnings()
        # A loop may prepare more, machines may import more code, and auto has yet to announce its choice.
        self.has_pending_checks = (
            not state.has_trainer or self.comparison is not None or state.began_under_auto
        )

    def print_pending_warnings(self) -> None:
        """Warn of unused settings, a high step ratio and differing machines. It waits for no worker."""
        reason = explain_unused_balance(self._settings, self._state)
        if reason:
            self._state.warn_of_equal_shares(reason)
        self.report.warn_if_slower_to_converge_than_ddp(self._state.planned_steps)
        if self.comparison is not None:
            self.comparison.poll()


def _count_prepared_objects(accelerator: Accelerator) -> tuple[int, ...]:
    return len(accelerator._dataloaders), len(accelerator._optimizers), len(accelerator._schedulers)


def _refuse_adalora(model: nn.Module) -> None:
    """Refuse an adapter that is certain to differ, long before its first mask would stop the run."""
    for module in model.modules():
        for config in vars(module).get("peft_config", {}).values():
            if getattr(config, "peft_type", None) == "ADALORA" and not config.inference_mode:
                raise make_refusal(GOSSIP, "AdaLoRA")
