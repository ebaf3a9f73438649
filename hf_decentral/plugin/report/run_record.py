"""Measure a run's steps and traffic, and summarize them for its report. No call is collective."""

from __future__ import annotations

import json
import logging
import time
import weakref
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from statistics import median
from typing import TYPE_CHECKING, Any

import torch

from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import AUTO, OFF
from hf_decentral.plugin.global_batch import explain_unused_balance
from hf_decentral.plugin.report.fastest import compute_pass_share
from hf_decentral.sync.chooser.step_ratios import is_ratio_assumed
from hf_decentral.sync.codecs.gradients.formats import PLAIN
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.job_clock import JobClock, JobTimes
from hf_decentral.sync.handlers.tally import TrainingTotals
from hf_decentral.sync.replicas.parameters import get_trainable_shards
from hf_decentral.sync.transport.script_totals import script_collectives
from hf_decentral.utils.launched import is_under_our_launcher

if TYPE_CHECKING:
    from hf_decentral.job.planner.job import Job
    from hf_decentral.plugin.report.auto_advice import AutoOffer
    from hf_decentral.plugin.report.format_bits import FormatBits
    from hf_decentral.plugin.report.summary import RunSummary
    from hf_decentral.sync.chooser.ranking import Choice

logger = logging.getLogger(__name__)
# The run's speed is first compared with one machine's at this step. By then the gradient format is chosen,
# and the workers' shares of the batch have settled.
EARLY_STEP = 15
EARLY_SAMPLES = 6
# At these step counts the other ranks write their byte and time totals to the distributed store, so that
# rank 0 has them at EARLY_STEP. The smaller count serves runs that restart counting after choosing a
# topology.
_EARLY_PUBLISH_STEPS = (EARLY_SAMPLES - 2, EARLY_STEP - 3)
_PATIENCE_SECONDS = 5.0  # how long rank 0 waits for the final totals


class RunRecord:
    """What this process has measured of a run. It holds no reference that keeps a model alive.

    Attributes:
        settings: those of the run's current method.
        on_end: called before a process publishes its final totals, and on rank 0 after it has read them.
        unit_of_rank: each process's *unit*, which is its machine, or its worker if there is only one machine.
            The list is empty until the run has started.
        timed_steps: the latest usual steps.
        offer: what ``method=auto`` would do instead of the run's method.
        advises_auto: whether to make that offer. A comparison of methods has chosen each one on purpose.
    """

    def __init__(self, handler: SyncHandler, settings: Settings) -> None:
        self._handler = weakref.ref(handler)
        self._tally = handler.tally
        self._state = handler.state
        self._is_ddp = handler.uses_stock_all_reduce
        self._replicas_differ = handler.replicas_differ
        self._is_automatic = settings.method == AUTO
        self.settings = settings
        self.on_end: Callable[[], None] = lambda: None
        self.format_bits: FormatBits | None = None
        self.advises_auto = True

        self._unit = "machine"
        self.unit_of_rank: list[int] = []
        self._unit_names: dict[int, str] = {}

        # These attributes are updated after each step.
        self.steps = 0
        self.timed_steps: deque[JobTimes] = deque(maxlen=EARLY_SAMPLES)
        self._chosen_format = ""
        self._has_switched = False  # to another method, since the last step
        self._waited_seconds = 0.0
        self._weight_itemsize = 4
        self._pass_shares: deque[float] = deque(maxlen=EARLY_SAMPLES)

        # These settings and times are copies, since the optimizers may be freed before the report.
        self.offer: AutoOffer | None = None
        self._gossip_method: tuple[Job, str, str] | None = None  # the strings name topology and averaging
        self._stream_period = 0
        self._stream_late_seconds = 0.0

        # Each final report has its own keys in the store, since a script may train several times.
        self._store: Any = None
        self._report_number = 0

    @property
    def has_stock_job(self) -> bool:
        """Whether the user could run the same job without this package, by launching each node by hand."""
        # There is no such job under our launcher, or for a one-GPU script (same_batch).
        return not (is_under_our_launcher() or self.settings.same_batch)

    @property
    def handler(self) -> SyncHandler | None:
        """The run's handler, unless it has been freed."""
        return self._handler()

    def follow_handler(self, handler: SyncHandler) -> None:
        """Read the handler that has replaced the run's first one."""
        self._handler = weakref.ref(handler)

    def follow_method(self, settings: Settings) -> None:
        """Follow a handler that has turned into the stock job or into gossip. The job's clock keeps running.

        Args:
            settings: those of the new method.
        """
        self.settings = settings
        self.format_bits = None
        self._has_switched = True
        handler = self.handler
        if handler is not None:
            self._is_ddp = handler.uses_stock_all_reduce
            self._replicas_differ = handler.replicas_differ
            if self._tally.clock is not None:
                self._copy_gossip_state_for_report(handler, has_new_method=True)

    def get_gradient_format(self) -> str:
        """Return the format that the run has chosen, or else that of its settings."""
        for chosen_format in self._state.chosen_formats:
            if chosen_format:
                return chosen_format
        return self.settings.strategy.gradient_format or PLAIN

    def knows_ratios_of_formats(self) -> bool:
        """Return whether the gradient formats' step ratios hold for the run's optimizer."""
        conditions = self._state.get_run_conditions()
        return conditions.has_known_optimizer or conditions.has_adam

    def is_ratio_assumed(self) -> bool:
        """Return whether the step ratio of the run's method was not measured for such a job."""
        if self._gossip_method is not None:
            job, topology, averaging = self._gossip_method
            return is_ratio_assumed(job.training, topology, averaging)
        return bool(self.format_bits and self.format_bits.is_ratio_assumed(self.get_gradient_format()))

    # ---- measuring the steps ----

    def start_traffic_accounting(self, device: torch.device, count_traffic: bool) -> None:
        """Find each process's unit, and the workers whose traffic counts."""
        machines = self._state.machines
        places = machines.places
        hosts = machines.hosts
        workers = len(hosts)
        processes_per_worker = len(places) // len(hosts)
        if len(set(hosts)) > 1:
            self._unit = "machine"
            unit_of_worker = hosts
        else:
            self._unit = "worker"
            unit_of_worker = range(workers)
        self.unit_of_rank = [unit for unit in unit_of_worker for _ in range(processes_per_worker)]
        if not count_traffic:
            return

        names = {unit: name for unit, (name, _) in zip(self.unit_of_rank, places, strict=True)}
        are_distinct = len(set(names.values())) == len(names)
        for unit, name in names.items():
            host = name if are_distinct else f"machine {unit} ({name})"
            self._unit_names[unit] = host if self._unit == "machine" else f"worker {unit}"

        self._store = machines.open_store()
        local_unit = self.unit_of_rank[machines.rank]
        self._tally.remote_workers = frozenset(
            worker for worker, unit in enumerate(unit_of_worker) if unit != local_unit
        )
        next_worker = (machines.rank // processes_per_worker + 1) % workers
        self._tally.ring_successor_is_remote = next_worker in self._tally.remote_workers
        handler = self.handler
        if handler is not None:
            handler.traffic.stopwatch.on_gpu = device.type == "cuda"

    def start_timing_steps(self, began: float, device: torch.device) -> None:
        """Count the steps from zero, for a run that began at this ``time.perf_counter()``."""
        self.steps = 0
        if self._state.machines.is_reporter and device.type in ("cpu", "cuda"):
            self._tally.clock = JobClock(began, device, self._read_sync_and_script_wait_seconds)

    def _read_sync_and_script_wait_seconds(self) -> tuple[float, float]:
        """Return the seconds spent waiting for other workers, and those in the script's own collectives."""
        handler = self.handler
        if handler is not None:
            self._waited_seconds = handler.traffic.read_waited_seconds() or self._waited_seconds
        return self._waited_seconds, script_collectives.seconds

    def end_step(self) -> None:
        """Count a step, and estimate it on this machine alone. It waits for no worker."""
        tally = self._tally
        self.steps += 1
        if not self._state.machines.is_reporter and tally.get_step_count() in _EARLY_PUBLISH_STEPS:
            with log_errors_as_warnings():
                self._write_totals_to_store("early")
        clock = tally.clock
        handler = self.handler
        if clock is None or handler is None:
            return

        previous_format = self._chosen_format
        self._chosen_format = "".join(self._state.chosen_formats)
        # Choosing a topology resets the step count, so a count of 1 also means a new way to synchronize.
        has_new_method = previous_format != self._chosen_format or tally.get_step_count() == 1
        has_new_method = has_new_method or self._has_switched
        self._has_switched = False

        # If this machine trained alone, its forward and backward passes would take `scale` times as long.
        machine_workers, workers = self._get_machine_speed_and_world_size(handler)
        pass_sizes = self._state.shares.pass_sizes if self._state.shares.is_balanced else ()
        scale = (1 / sum(pass_sizes) if any(pass_sizes) else workers) / machine_workers
        clock.end_step(scale, pass_sizes, has_new_method, tally.tokens.latest)
        if clock.recent and scale > 1:
            self._pass_shares.append(compute_pass_share(clock.recent[-1], scale))
        if clock.steps > 1 and clock.recent and clock.latest.spent["computing"] > 0:
            self.timed_steps.append(clock.latest)

        if has_new_method:
            shards = [shard for optimizer in handler.optimizers for shard in get_trainable_shards(optimizer)]
            if shards:
                self._weight_itemsize = max(shards, key=torch.numel).itemsize
        self._copy_gossip_state_for_report(handler, has_new_method)

    def _get_machine_speed_and_world_size(self, handler: SyncHandler) -> tuple[float, int]:
        """Return this machine's speed as a multiple of this process's, and the run's number of processes."""
        reporting_unit = self.unit_of_rank[0]
        local_ranks = [rank for rank, unit in enumerate(self.unit_of_rank) if unit == reporting_unit]
        num_processes = len(self.unit_of_rank)
        seconds = self._state.shares.equal_share_seconds
        if not seconds:
            return len(local_ranks), num_processes
        return sum(seconds[0] / seconds[rank] for rank in local_ranks), num_processes

    def _copy_gossip_state_for_report(self, handler: SyncHandler, has_new_method: bool) -> None:
        """Copy what the report needs to know of gossip, since the optimizers may be freed before it."""
        has_new_period = False
        if self._stream_period and handler.handles:
            has_new_period = handler.streams.lag_steps != self._stream_period
        if has_new_method or has_new_period:
            with log_errors_as_warnings():
                self._record_gossip_method_and_advice(handler)
        if self._stream_period:
            self._stream_late_seconds = handler.streams.late_seconds

    def _record_gossip_method_and_advice(self, handler: SyncHandler) -> None:
        # The imports are local, since they load the planner, which a run on a fast link does not need.
        self.offer = None
        if self.advises_auto and self.settings.method not in (AUTO, OFF):
            from hf_decentral.plugin.report.auto_advice import find_auto_offer

            self.offer = find_auto_offer(handler, self.settings)
        if handler.handles and self.settings.strategy.switch_step is None:
            from hf_decentral.plugin.running_job import read_gossiping_job

            handle = handler.handles[0]
            job = read_gossiping_job(self._state, handler.optimizers)
            self._gossip_method = (job, handle.topology.name, handle.plan.averaging)
            self._stream_period = handler.streams.lag_steps

    def estimate_step_on_one_machine(self, choice: Choice) -> float:
        """Return the seconds of the same global batch on this machine, or 0 if they are unknown."""
        steps = self.timed_steps
        if not steps or self._tally.get_totals().waited_seconds is None:
            return 0.0
        step = JobTimes.add_up(*steps).scaled(1 / len(steps))
        # The choice is made for an average step, and these few may be longer, or may have compiled.
        busy = step.spent["computing"] + step.spent["exchange"]
        step = step.scaled(min(1.0, choice.compute_seconds / busy))
        return sum(step.alone.values())

    # ---- the summary of all processes ----

    def end_run(self) -> RunSummary | None:
        """Return the final summary on rank 0. The other ranks publish their totals for it."""
        self._report_number += 1
        if self._state.machines.is_reporter:
            return self.build_run_summary("end")
        self.on_end()
        self._write_totals_to_store("end")
        return None

    def _write_totals_to_store(self, stage: str) -> None:
        """Pass this process's totals to rank 0 through the launcher's store, which needs no collective."""
        key = self._get_store_key(stage, self._state.machines.rank)
        self._store.set(key, json.dumps(asdict(self._tally.get_totals())))

    def _read_totals_by_rank(self, stage: str) -> dict[int, TrainingTotals]:
        """Return the totals of rank 0, and those that the other ranks have published."""
        totals_by_rank = {0: self._tally.get_totals()}
        keys = {rank: self._get_store_key(stage, rank) for rank in range(1, len(self.unit_of_rank))}
        deadline = time.monotonic() + (_PATIENCE_SECONDS if stage == "end" else 0.0)
        while not self._store.check(list(keys.values())) and time.monotonic() < deadline:
            time.sleep(0.01)
        for rank, key in keys.items():
            if self._store.check([key]):
                totals_by_rank[rank] = TrainingTotals(**json.loads(self._store.get(key)))
        return totals_by_rank

    def _get_store_key(self, stage: str, rank: int) -> str:
        return f"report/{self._report_number}/{stage}/{rank}"

    def build_run_summary(self, stage: str) -> RunSummary:
        """Return what rank 0 knows of the run at the stage "early" or "end"."""
        tally = self._tally
        state = self._state
        are_waits_timed = tally.get_totals().waited_seconds is not None
        times = tally.clock.read_job_times() if tally.clock and are_waits_timed else None
        summary = replace(
            self._summarize_totals_of_all_ranks(stage),
            times=times,
            job_steps=self.steps,
            reads=list(self._tally.reads.values()),
            offer=self.offer,
            is_ratio_assumed=self.is_ratio_assumed(),
            pass_share=median(self._pass_shares or [1.0]),
            tokens=tally.tokens,
            is_trainer=state.has_trainer,
            differences=state.differences,
            chosen_format=", ".join(filter(None, state.chosen_formats)),
            stock_job=state.stock,
            weight_itemsize=self._weight_itemsize,
            mean_step=tally.clock.read_mean_step() if tally.clock and are_waits_timed else None,
            compares_with_stock=self.has_stock_job,
            devices=state.devices,
        )
        if state.script_hook and summary.chosen_format == PLAIN:  # its gain is not this package's
            summary = replace(summary, chosen_format=state.script_hook, is_ddp=True)
        handler = self.handler
        handles = [] if handler is None else handler.handles
        transports = [handle.transport for handle in handles if handle.stream is None]
        if tally.clock and any(getattr(transport, "uses_nccl", False) for transport in transports):
            summary = replace(summary, first_passes=list(tally.clock.first_passes))
        if self._are_machines_on_one_computer():
            summary = replace(summary, is_one_computer=True, compares_with_stock=True)
        if self.format_bits is not None and self.knows_ratios_of_formats():
            ratio = self.format_bits.get_step_ratio(self.get_gradient_format(), state.planned_steps)
            summary = replace(summary, step_ratio=ratio)
        summary = self._add_gossip_costs(summary, stage)
        if self._is_automatic and state.choice is not None:
            # A longer period or a shorter run than the choice has expected needs more steps.
            summary = replace(summary, step_ratio=max(summary.step_ratio, state.choice.step_ratio))
        return self._add_batch_shares_to_summary(summary)

    def _summarize_totals_of_all_ranks(self, stage: str) -> RunSummary:
        """Return a summary with the totals of all processes that have published theirs."""
        from hf_decentral.plugin.report.figures import get_one_connection_bandwidth
        from hf_decentral.plugin.report.summary import RunSummary

        totals_by_rank = self._read_totals_by_rank(stage)
        if stage == "end":
            self.on_end()
            if not self._replicas_differ:
                _warn_if_step_counts_differ(totals_by_rank)

        missing = sorted({unit for rank, unit in enumerate(self.unit_of_rank) if rank not in totals_by_rank})
        by_unit: dict[int, list[TrainingTotals]] = {}
        for rank, totals in totals_by_rank.items():
            by_unit.setdefault(self.unit_of_rank[rank], []).append(totals)
        seconds = {unit: max(t.compute_seconds for t in totals) for unit, totals in by_unit.items()}
        link = self._state.link
        if link and self.settings.strategy.uses_one_connection:
            link = get_one_connection_bandwidth(link)
        summary = RunSummary(
            self._unit, list(by_unit.values()), seconds, self._unit_names, link, is_ddp=self._is_ddp
        )
        summary = replace(summary, reporting_unit=self.unit_of_rank[0], processes=Counter(self.unit_of_rank))
        if not missing:
            return summary
        note = f"; no figures came from {', '.join(self._unit_names[unit] for unit in missing)}"
        return replace(summary, note=note, is_complete=False)

    def _are_machines_on_one_computer(self) -> bool:
        """Return whether the run's machines seem to share one computer, with no measurable link between."""
        machines = self._state.machines
        link = self._state.link
        # Separate rented machines often have the same host name. So under our launcher, which reaches its
        # machines by ssh, equal names are not taken to mean one computer.
        if machines.num_hosts == 1 or is_under_our_launcher():
            return False
        return len({name for name, _ in machines.places}) == 1 and (link is None or link.is_lower_bound)

    def _add_gossip_costs(self, summary: RunSummary, stage: str) -> RunSummary:
        """Add gossip's step ratio to a summary, and the further costs of streamed gossip."""
        from hf_decentral.plugin.report.summary import StreamCosts

        if self._gossip_method is None:
            return summary
        job, topology, averaging = self._gossip_method
        if stage == "end" and not job.steps:
            job = replace(job, steps=self.steps)
        waited = self._stream_late_seconds / max(1, self._tally.get_step_count())
        stream = StreamCosts(job, self._stream_period, waited) if self._stream_period else None
        return replace(summary, stream=stream, step_ratio=job.estimate_step_ratio(topology, averaging))

    def _add_batch_shares_to_summary(self, summary: RunSummary) -> RunSummary:
        """Add each machine's share of the samples to a summary, or the reason why the shares are equal."""
        shares = self._state.shares
        equal_reason = shares.equal_reason or explain_unused_balance(self.settings, self._state)
        if equal_reason or not self._tally.recent_batch_shares:
            return replace(summary, equal_reason=equal_reason)
        from hf_decentral.plugin.report.summary import add_measured_speeds, add_row_shares

        summary = replace(summary, shares_count_tokens=shares.by_tokens)
        units = shares.worker_hosts if summary.unit == "machine" else self.unit_of_rank
        summary = add_row_shares(summary, self._tally.recent_batch_shares, units)
        return add_measured_speeds(summary, shares, units)


def _warn_if_step_counts_differ(totals_by_rank: dict[int, TrainingTotals]) -> None:
    """Warn if All-Reduce processes took different numbers of optimizer steps, so their weights differ."""
    steps = totals_by_rank[0].steps
    others = [
        f"process {rank} took {totals.steps}"
        for rank, totals in totals_by_rank.items()
        if totals.steps != steps
    ]
    if others:
        logger.warning(
            "Process 0 took %d optimizer steps, but %s. Outside join_uneven_inputs, their weights then "
            "differ. Let all workers skip a step together.",
            steps,
            ", ".join(others),
        )


@contextmanager
def log_errors_as_warnings() -> Iterator[None]:
    """Return a context in which an error becomes a warning."""
    try:
        yield
    except Exception as error:  # a fault in the report must not end the training
        logger.warning("The report of this run is incomplete (%s: %s).", type(error).__name__, error)
