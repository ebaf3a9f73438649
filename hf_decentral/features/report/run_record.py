"""Measure a run's steps and traffic, and summarize them for its report. No call is collective."""

from __future__ import annotations

import json
import logging
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any

import torch

from hf_decentral.features.report.gain import Gain, StepSums, is_stock_job
from hf_decentral.features.report.job_clock import JobClock, JobTimes
from hf_decentral.job.config.methods import label_method
from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.sources import list_gossip_choices
from hf_decentral.job.config.strategy import ALLREDUCE, AUTO, OFF
from hf_decentral.plugin.global_batch import explain_unused_balance
from hf_decentral.sync.codecs.gradients.formats import AUTO_FORMAT, PLAIN
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.tally import TrainingTotals
from hf_decentral.sync.replicas.parameters import get_trainable_shards
from hf_decentral.sync.transport.link_test import LinkBandwidth
from hf_decentral.sync.transport.processes import compute_ring_traffic_factor
from hf_decentral.sync.transport.script_totals import script_collectives
from hf_decentral.utils.launched import is_under_our_launcher, read_launch_info

if TYPE_CHECKING:
    from hf_decentral.features.report.format_bits import FormatBits
    from hf_decentral.features.report.further_steps import GossipMethod
    from hf_decentral.features.report.summary import RunSummary

logger = logging.getLogger(__name__)
# The run first says where its time goes at this step. By then the workers' shares of the batch have settled.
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
        advises_auto: whether to advise ``method=auto``. A comparison of methods has chosen each on purpose.
        is_sharded: whether the model is sharded inside each machine.
        has_tried: whether the run has taken a step with another method than the stock job's.
    """

    def __init__(self, handler: SyncHandler, settings: Settings) -> None:
        self._handler = weakref.ref(handler)
        self._tally = handler.tally
        self._state = handler.state
        self._is_ddp = handler.uses_stock_all_reduce
        self._replicas_differ = handler.replicas_differ
        self._is_automatic = settings.method == AUTO
        self._has_given_hosts = bool(settings.hosts)
        self.is_sharded = handler.config.mesh is not None
        self.settings = settings
        self.on_end: Callable[[], None] = lambda: None
        self.format_bits: FormatBits | None = None
        self.advises_auto = True

        self._unit = "machine"
        self.unit_of_rank: list[int] = []
        self._unit_names: dict[int, str] = {}

        # These attributes are updated after each step.
        self.steps = 0
        self.has_tried = False
        self._sums = StepSums()
        self._chosen_format = ""
        self._has_switched = False  # to another method, since the last step
        self._waited_seconds = 0.0
        self._weight_itemsize = 4

        # These facts of the method are copies, since the optimizers may be freed before the report.
        self._gossip: GossipMethod | None = None
        self._step_ratio = 1.0
        self._is_ratio_assumed = False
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
    def is_one_machine(self) -> bool:
        """Whether the run's hosts are only the processes of one machine, as ``method=auto`` treats them."""
        machines = self._state.machines
        return machines.num_hosts > 1 and len(set(machines.places)) == 1 and not self._has_given_hosts

    @property
    def handler(self) -> SyncHandler | None:
        """The run's handler, unless it has been freed."""
        return self._handler()

    def follow_handler(self, handler: SyncHandler) -> None:
        """Read the handler that has replaced the run's earlier one."""
        self._handler = weakref.ref(handler)
        self._has_switched = True
        self._tally.follow_new_counters()

    def follow_method(self, settings: Settings) -> None:
        """Follow a run that has changed its method. The job's clock keeps running.

        Args:
            settings: those of the new method.
        """
        self.settings = settings
        self._has_switched = True
        handler = self.handler
        if handler is not None:
            self._is_ddp = handler.uses_stock_all_reduce
            self._replicas_differ = handler.replicas_differ
            if self._tally.clock is not None:
                self._read_method(handler)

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

    def get_method(self) -> tuple[str, str]:
        """Return the averaging and the topology of the run's latest step."""
        if self._gossip is not None:
            return self._gossip.averaging, self._gossip.topology
        gradient_format = self.get_gradient_format()
        return PLAIN if gradient_format == AUTO_FORMAT else gradient_format, ALLREDUCE

    def is_ratio_assumed(self, averaging: str, topology: str) -> bool:
        """Return whether a method's step ratio was not measured for such a job."""
        if self._gossip is not None and self._gossip.averaging == averaging:
            return self._gossip.is_ratio_assumed(self._state.planned_steps)
        if topology != ALLREDUCE or is_stream(averaging):
            return True  # the run does not gossip yet, so nothing shows that its ratio was measured
        return self.format_bits is not None and self.format_bits.is_ratio_assumed(averaging)

    # ---- measuring the steps ----

    def start_traffic_accounting(self, device: torch.device, count_traffic: bool) -> None:
        """Find each process's unit, and the workers whose traffic counts."""
        machines = self._state.machines
        places = machines.places
        hosts = machines.hosts
        workers = len(hosts)
        processes_per_worker = len(places) // len(hosts)
        if machines.num_hosts > 1 and not self.is_one_machine:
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
        self._sums = StepSums()
        self._tally.reads.clear()
        if self._state.machines.is_reporter and device.type in ("cpu", "cuda"):
            self._tally.clock = JobClock(began, device, self._read_sync_and_script_wait_seconds)

    def _read_sync_and_script_wait_seconds(self) -> tuple[float, float]:
        """Return the seconds spent waiting for other workers, and those in the script's own collectives."""
        handler = self.handler
        if handler is not None:
            self._waited_seconds = handler.traffic.read_waited_seconds() or self._waited_seconds
        return self._waited_seconds, script_collectives.seconds

    def end_step(self) -> None:
        """Count a step. It waits for no worker."""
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

        seconds = clock.end_step(has_new_method)
        has_new_period = bool(handler.handles) and handler.streams.lag_steps != self._stream_period
        if has_new_method or has_new_period:
            self._read_method(handler)
        if self._stream_period:
            self._stream_late_seconds = handler.streams.late_seconds

        if self.steps == 1:
            return  # it warms up and may compile, as the stock job's first step would
        self._sums.add_step(seconds, self._state.link)
        if self._is_automatic:
            self._add_stock_step(seconds)

    def _add_stock_step(self, seconds: float) -> None:
        choice = self._state.choice
        if choice is None or not choice.is_final:
            self._sums.add_stock_step(None, 0.0, False)
        elif is_stock_job(choice, self.is_sharded):
            self._sums.add_stock_step(choice, seconds, False)
        else:
            # A longer period than the choice has expected needs more steps.
            choice = choice._replace(step_ratio=max(choice.step_ratio, self._step_ratio))
            self._sums.add_stock_step(choice, 0.0, self._is_ratio_assumed)

    def _read_method(self, handler: SyncHandler) -> None:
        """Copy what the report needs to know of the method, since the optimizers may be freed before it."""
        with log_errors_as_warnings():
            shards = [shard for optimizer in handler.optimizers for shard in get_trainable_shards(optimizer)]
            if shards:
                self._weight_itemsize = max(shards, key=torch.numel).itemsize
            self._gossip = None
            self._stream_period = handler.streams.lag_steps
            if handler.replicas_differ and self.settings.strategy.switch_step is None:
                # It loads AccumAdam.
                from hf_decentral.features.report.further_steps import read_gossip_method

                self._gossip = read_gossip_method(handler, self.settings)
            self._step_ratio = self._estimate_step_ratio(self._state.planned_steps)
            self._is_ratio_assumed = self.is_ratio_assumed(*self.get_method())
            if self.get_method() != (PLAIN, ALLREDUCE):
                self.has_tried = True

    def _estimate_step_ratio(self, steps: int) -> float:
        if self._gossip is not None:
            return self._gossip.estimate_ratio(steps)
        if self.format_bits is not None and self.knows_ratios_of_formats():
            return self.format_bits.get_step_ratio(self.get_gradient_format(), steps)
        return 1.0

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
        times = tally.clock.read_job_times() if tally.clock else None
        length = state.planned_steps
        if stage == "end" and not length and self._gossip is not None:
            length = self.steps
        implied = label_method(self.settings.method or "")
        sources = dict(self.settings.sources)
        summary = replace(
            self._summarize_totals_of_all_ranks(stage),
            times=times if are_waits_timed else None,
            job_steps=self.steps,
            reads=list(tally.reads.values()),
            is_automatic=self._is_automatic,
            can_take_auto=self._can_take_auto(),
            auto_overrides=[name for name in list_gossip_choices(self.settings) if sources[name] != implied],
            step_ratio=self._estimate_step_ratio(length),
            is_ratio_assumed=self._is_ratio_assumed,
            saved_padding=tally.tokens.saved_share,
            is_trainer=state.has_trainer,
            differences=state.differences,
            chosen_format="" if self._gossip else ", ".join(filter(None, state.chosen_formats)),
            devices=state.devices,
        )
        if state.script_hook and summary.chosen_format == PLAIN:  # its gain is not this package's
            summary = replace(summary, chosen_format=state.script_hook, is_ddp=True)
        handler = self.handler
        handles = [] if handler is None else handler.handles
        transports = [handle.transport for handle in handles if handle.stream is None]
        if tally.clock and any(getattr(transport, "uses_nccl", False) for transport in transports):
            summary = replace(summary, first_passes=list(tally.clock.first_passes))
        if self._gossip is not None:
            summary = replace(summary, ratio_cause=self._gossip.explain_ratio(length))
        if self._stream_period:
            late = self._stream_late_seconds / max(1, tally.get_step_count())
            summary = replace(summary, stream_late_seconds=late)
        if state.stock.library != "DDP":
            summary = replace(summary, rival=f"stock {state.stock.library}")
        if times is not None:
            summary = replace(summary, gain=self._compute_gain(summary, times))
        return self._add_batch_shares_to_summary(summary)

    def _can_take_auto(self) -> bool:
        """Return whether ``method=auto`` has a method that may send less than the run's."""
        settings = self.settings
        if not self.advises_auto or self._is_automatic or settings.method == OFF:
            return False
        if settings.lighthouse or settings.algorithm or self._stream_period:
            return False
        # Gradient compression has chosen its format as `auto` would, which only adds gossip in a known loop.
        return settings.strategy.gradient_format != AUTO_FORMAT or not self._state.unknown_code

    def _compute_gain(self, summary: RunSummary, times: JobTimes) -> Gain | None:
        """Return the run's steps beside the stock job's, which ``auto`` has timed or bytes bound."""
        # Evaluations and checkpoints count on neither side, except for gossip's waits for the mean.
        further_seconds = times["last_wait"] + sum(summary.reads)
        if self._is_automatic:
            return self._sums.compute_gain(further_seconds)
        if summary.is_ddp or self._state.script_hook:  # a hook's bytes are not counted
            return None
        if self._gossip is not None and not self._gossip.has_known_ratio:
            return None
        stock_seconds = self._count_least_stock_bytes(summary) * self._sums.seconds_per_byte
        seconds = self._sums.seconds + further_seconds
        return Gain(seconds, stock_seconds, True, summary.step_ratio, summary.is_ratio_assumed)

    def _count_least_stock_bytes(self, summary: RunSummary) -> float:
        """Return the fewest bytes that a machine of the stock job can send in a step."""
        machines = self._state.machines
        processes = [totals for unit in summary.totals for totals in unit if totals.steps > 1]
        if not processes or machines.num_hosts == 1:  # as in a fault-tolerant run, which has no stock job
            return 0.0
        sent = sum(t.ddp_bytes / (t.steps - 1) for t in processes) / machines.num_hosts
        # The totals count a ring over all workers. NCCL may average inside each machine first.
        sent *= compute_ring_traffic_factor(machines.num_hosts)
        sent /= compute_ring_traffic_factor(len(machines.hosts))
        if self._state.stock.library == "DDP":
            return sent
        # At best, a library that shards averages its gradients once a step, and in 16 bits.
        passes = max(1, processes[0].averaged_passes / (processes[0].steps - 1))
        return sent / passes * min(1, 2 / self._weight_itemsize)

    def _summarize_totals_of_all_ranks(self, stage: str) -> RunSummary:
        """Return a summary with the totals of all processes that have published theirs."""
        from hf_decentral.features.report.summary import RunSummary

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
        one_connection = read_launch_info().one_connection
        if link and self.settings.strategy.uses_one_connection and 0 < one_connection < link.bits_per_second:
            link = LinkBandwidth(one_connection, False)
        summary = RunSummary(
            self._unit, list(by_unit.values()), seconds, self._unit_names, link, is_ddp=self._is_ddp
        )
        if not missing:
            return summary
        note = f"; no figures came from {', '.join(self._unit_names[unit] for unit in missing)}"
        return replace(summary, note=note, is_complete=False)

    def _add_batch_shares_to_summary(self, summary: RunSummary) -> RunSummary:
        """Add each machine's share of the samples to a summary, or the reason why the shares are equal."""
        shares = self._state.shares
        equal_reason = shares.equal_reason or explain_unused_balance(self.settings, self._state)
        if equal_reason or not self._tally.recent_batch_shares:
            return replace(summary, equal_reason=equal_reason)
        from hf_decentral.features.report.summary import add_measured_speeds, add_row_shares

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
