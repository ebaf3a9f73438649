"""Print a run's startup message, its early comparison with the stock job, and the report at its end.

It only reads the ``RunState``, and no call is collective. At the end each process leaves its totals in the
launcher's store, and the first one waits a few seconds for them. So a report survives workers that have gone.
"""

from __future__ import annotations

import atexit
import json
import logging
import os
import sys
import time
import weakref
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from statistics import median
from typing import TYPE_CHECKING, Any

import torch
from accelerate import Accelerator
from torch import nn

from hf_decentral.job.config.settings import Settings
from hf_decentral.plugin.global_batch import describe_loop_batch, explain_unused_balance
from hf_decentral.plugin.report.fastest import compute_pass_share
from hf_decentral.plugin.report.start_line import describe_loop_optimizer, describe_run
from hf_decentral.sync.codecs.gradients.formats import AUTO_FORMAT, PLAIN, is_quantized
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.tally import TrainingTotals
from hf_decentral.sync.replicas.parameters import get_trainable_shards, is_pretrained
from hf_decentral.sync.replicas.progress import transfer_totals
from hf_decentral.sync.transport.script_totals import script_collectives
from hf_decentral.utils.launched import is_under_our_launcher
from hf_decentral.utils.log import PREFIX, join_lines, print_startup_message, print_status

if TYPE_CHECKING:
    from hf_decentral.job.planner.job import Job
    from hf_decentral.plugin.report.figures import RunSummary
    from hf_decentral.plugin.report.format_bits import FormatBits
    from hf_decentral.plugin.report.gossip_advice import GossipOffer
    from hf_decentral.sync.handlers.job_clock import JobTimes

logger = logging.getLogger(__name__)
Figures = dict[str, float]
_PATIENCE_SECONDS = 5.0
# By that step the format is chosen, and the shares have settled.
_EARLY_STEP = 15
_EARLY_SAMPLES = 6
_unfinished: dict[RunReport, None] = {}


class RunReport:
    """Prints how the workers synchronize when a run starts, and the bytes and time spent when it ends.

    If :meth:`finish` is never called, the report is printed when the process exits. This object holds no
    reference that keeps a model alive.

    Args:
        trackers: an Accelerator's list of experiment trackers, which receive the final metrics on rank 0.

    Attributes:
        remark: an extra line of text to print after the run's start message.
        optimizer: the startup message's words on the run's optimizer.
        can_gossip: whether the script could run with gossip, so that the report may suggest it.
        on_end: called before a process leaves its final totals, and on the first one once it has read them.
    """

    remark = optimizer = _batch = ""
    can_gossip = True
    _is_fine_tuning = False
    _has_estimated_steps = False

    def __init__(self, handler: SyncHandler, settings: Settings, trackers: Iterable[Any] = ()) -> None:
        self._handler = weakref.ref(handler)
        self._tally = handler.tally
        self._state = handler.state
        self.on_end: Callable[[], None] = lambda: None
        self._settings = settings
        self._trackers = trackers
        self._is_ddp = handler.uses_stock_all_reduce
        self._replicas_differ = handler.replicas_differ
        self._pid = os.getpid()
        self._round = 0
        self._units: list[int] = []  # of each process: its host, or its worker if there is one host
        self._unit = "machine"
        self._names: dict[int, str] = {}
        self._store: Any = None
        self._result: tuple[Figures, str] | None = None
        self._steps = 0
        self._format = ""
        self._has_compared = False
        self._waited = 0.0
        self._pass_shares: deque[float] = deque(maxlen=_EARLY_SAMPLES)
        self._offer: GossipOffer | None = None
        self._gossip: tuple[Job, str, str] | None = None  # with its topology and averaging
        self._period = 0  # of a stream
        self._late_seconds = 0.0  # of a stream
        self._has_warned = False
        self._weight_width = 4
        self._bits: FormatBits | None = None

    @property
    def _is_reporter(self) -> bool:
        return self._state.machines.is_reporter

    def announce(self, model: nn.Module, device: torch.device, sharding: str = "") -> None:
        """Print the startup message once the machines are known, and decide whose traffic counts.

        Args:
            sharding: the name of the library, such as FSDP, that shards one model over all processes.
                Its traffic cannot be counted, so such a run gets no final report.
        """
        machines = self._state.machines
        workers = len(machines.hosts)
        hosts = machines.num_hosts
        if self._is_reporter:
            line = self._describe_run(
                len(self._state.nodes) or workers, len(machines.places), hosts, sharding
            )
            optimizer = f"Optimizer: {self.optimizer}." if self.optimizer else ""
            bits = ""
            with _suppress_errors():
                self._is_fine_tuning = is_pretrained(model)
                bits = "" if sharding else self._describe_bits(model, workers, hosts, device)
            print_startup_message(join_lines(line, optimizer, bits, self._batch))
            if self.remark:
                print_status(self.remark)
        self._start_traffic_accounting(device, count_traffic=workers > 1 and not sharding)

    def start(self, began: float, device: torch.device) -> None:
        """Start counting the steps of a run that began at this ``time.perf_counter()``."""
        if self._tally.remote is not None:
            atexit.unregister(_finish_reports_at_exit)
            atexit.register(_finish_reports_at_exit)
            if self not in _unfinished and self._state.spans_machines:
                self._start_comparison(began, device)
            _unfinished[self] = None
        if self._tally.clock is not None and not self._steps:
            self._tally.clock.end_lap("start")

    def state_batch(self, sentence: str) -> None:
        """Add a sentence on the global batch to the startup message, or print it if that had another."""
        if self._units and self._is_reporter and sentence != self._batch:
            print_status(f"{PREFIX} {sentence}")
        self._batch = sentence

    def state_loop_batch(self, accelerator: Accelerator, prepared: Iterable[object]) -> None:
        """State a loop's global batch, once the script prepares its first loader."""
        if not self._state.has_trainer and not self._batch and (handler := self._handler()):
            self.state_batch(
                describe_loop_batch(accelerator, self._settings, prepared, handler.config.workers)
            )

    def state_optimizer(self, description: str) -> None:
        """Put the optimizer into the startup message, or on a line of its own if that is already out."""
        if self._units and self._is_reporter and description != self.optimizer:
            print_status(f"{PREFIX} Optimizer: {description}.")
        self.optimizer = description

    def state_loop_optimizer(self, *optimizers: torch.optim.Optimizer) -> None:
        """Name the optimizers that a loop has prepared so far."""
        if optimizers and not self._state.has_trainer:
            self.state_optimizer(" and ".join(dict.fromkeys(map(describe_loop_optimizer, optimizers))))

    def warn_of_further_steps(self, steps: int) -> None:
        """Say once if a run of so many steps (0 if unknown) needs many more than All-Reduce for its loss."""
        handler = self._handler()
        if self._has_estimated_steps or not self._units or handler is None or not handler.optimizers:
            return
        self._has_estimated_steps = True
        if self._is_reporter and self._settings.strategy.switch_step is None:
            with _suppress_errors():
                if warning := self._describe_further_steps(handler, steps):
                    print_status(warning)

    def _describe_further_steps(self, handler: SyncHandler, steps: int) -> str:
        has_neighbours = len(self._state.machines.hosts) > 1 or self._state.has_other_launches
        gossips = self._settings.strategy.uses_gossip and has_neighbours
        if not gossips and self._bits is None:
            return ""
        from hf_decentral.plugin.report import further_steps  # it loads the planner

        if gossips:
            return further_steps.describe_gossip_steps(handler, self._settings, steps, self._is_fine_tuning)
        if self._settings.strategy.gradient_format == AUTO_FORMAT:
            return ""  # the choice of a format states its own steps
        return further_steps.describe_format_steps(self._estimate_format_ratio(steps), self._get_format())

    def _estimate_format_ratio(self, steps: int) -> float:
        """Return the step ratio of the run's gradient format; 1 if none is known for its optimizer."""
        if self._bits is None:
            return 1.0
        conditions = self._state.get_run_conditions()
        is_known = conditions.has_known_optimizer or conditions.has_adam
        return self._bits.get_step_ratio(self._get_format(), steps) if is_known else 1.0

    def _start_comparison(self, began: float, device: torch.device) -> None:
        from hf_decentral.sync.handlers.job_clock import JobClock

        self._steps = 0
        self._has_compared = False
        self._tally.on_step = self._end_step
        if self._is_reporter and device.type in ("cpu", "cuda"):
            self._tally.clock = JobClock(began, device, self._read_waits)

    def _read_waits(self) -> tuple[float, float]:
        if (handler := self._handler()) is not None:
            self._waited = handler.traffic.read_waited_seconds() or self._waited
        return self._waited, script_collectives.seconds

    @contextmanager
    def time_part(self, part: str) -> Iterator[None]:
        """Count a block or a function as "evaluation", "checkpoints" or "logging", and not as passes."""
        with self._tally.time_part(part):
            yield

    def record_evaluation(self, alone_seconds: float) -> None:
        """Note how long this machine alone would take for the evaluation that has just ended."""
        if self._tally.clock is not None:
            self._tally.clock.end_evaluation_lap(alone_seconds)

    def _count_workers(self, handler: SyncHandler) -> tuple[float, int]:
        """Return how many processes as fast as this one its machine is worth, and the run's processes."""
        local_ranks = [rank for rank, unit in enumerate(self._units) if unit == self._units[0]]
        seconds = self._state.shares.equal_share_seconds
        return sum(seconds[0] / seconds[rank] for rank in local_ranks) if seconds else len(local_ranks), len(
            self._units
        )

    def _end_step(self) -> None:
        """Estimate the step on this machine alone, and print the comparison once. It waits for no worker."""
        tally = self._tally
        handler = self._handler()
        self._steps += 1
        # A choice of topology resets the totals, so they are published again a few steps after it.
        if not self._is_reporter and tally.get_steps() in (_EARLY_SAMPLES - 2, _EARLY_STEP - 3):
            with _suppress_errors():
                self._publish_totals("early")
        if (clock := tally.clock) is None or handler is None:
            return
        machine_workers, workers = self._count_workers(handler)
        sizes = self._state.shares.pass_sizes if self._state.shares.is_balanced else ()
        before = self._format
        self._format = "".join(self._state.chosen_formats)
        has_chosen = before != self._format or tally.get_steps() == 1  # a new topology resets them
        scale = (1 / sum(sizes) if any(sizes) else workers) / machine_workers
        clock.end_step(scale, sizes, has_chosen, tally.tokens.latest)
        if clock.recent and scale > 1:
            self._pass_shares.append(compute_pass_share(clock.recent[-1], scale))
        if has_chosen and (shards := [x for each in handler.optimizers for x in get_trainable_shards(each)]):
            self._weight_width = max(shards, key=torch.numel).itemsize
        self._follow_gossip(handler, has_chosen)
        if not (self._has_warned or self._has_compared):
            with _suppress_errors():
                self._warn_of_slow_link(clock.latest, scale)
        if not self._has_compared and self._steps >= _EARLY_STEP and len(clock.recent) >= _EARLY_SAMPLES:
            self._has_compared = True
            with _suppress_errors():
                from hf_decentral.plugin.report.figures import format_early_line

                if (run := self._summarize("early")).times is not None:
                    print_status(format_early_line(run, clock.recent))

    def _follow_gossip(self, handler: SyncHandler, has_chosen: bool) -> None:
        """Keep what the report needs of gossip, since the optimizers may be gone by then."""
        streams = handler.handles[:1] if self._period else ()
        if has_chosen or any(handle.exchange.lag_steps != self._period for handle in streams):
            with _suppress_errors():
                from hf_decentral.plugin.report.gossip_advice import find_gossip_offer
                from hf_decentral.plugin.running_job import read_job

                self._offer = find_gossip_offer(handler, self._settings) if self.can_gossip else None
                if handler.handles and self._settings.strategy.switch_step is None:
                    handle = handler.handles[0]
                    state = self._state
                    hosts = range(len(state.nodes)) or state.machines.hosts
                    job = read_job(state, handler.optimizers, hosts)
                    self._gossip = job, handle.topology.name, handle.plan.averaging
                    self._period = handle.exchange.lag_steps
        if self._period:
            self._late_seconds = sum(handle.exchange.late_seconds for handle in handler.handles)

    def _add_gossip_costs(self, run: RunSummary, stage: str) -> RunSummary:
        """Add gossip's step ratio to a summary, and a stream's further costs."""
        from hf_decentral.plugin.report.stream_gain import StreamCosts

        if self._gossip is None:
            return run
        job, topology, averaging = self._gossip
        job = replace(job, is_fine_tuning=self._is_fine_tuning)
        if stage == "end" and not job.steps:
            job = replace(job, steps=self._steps)
        waited = self._late_seconds / max(1, self._tally.get_steps())
        stream = StreamCosts(job, self._period, waited) if self._period else None
        return replace(run, stream=stream, step_ratio=job.estimate_step_ratio(topology, averaging))

    def _warn_of_slow_link(self, step: JobTimes, scale: float) -> None:
        """Say at once if the bytes alone make the run slower than one machine: a step may take minutes."""
        totals = self._tally.get_totals()
        averaging = self._get_format()
        if self._offer is None or totals.waited_seconds is None:
            return
        if self._bits is not None and not self._settings.strategy.uses_gossip and is_quantized(averaging):
            sent = self._bits.count_least_bytes(averaging, self._state.get_run_conditions().has_adam)
        else:  # the totals begin with the second step
            sent = (totals.sent_bytes - totals.averaged_bytes) / max(1, totals.steps - 1)
        busy = step.spent["computing"]
        if warning := self._offer.warn_of_slow_link(sent, busy, scale * busy):
            self._has_warned = True
            print_status(warning)

    def _describe_bits(self, model: nn.Module, workers: int, hosts: int, device: torch.device) -> str:
        """Return the startup message's words on a format's bits, and keep the shapes for the report."""
        strategy = self._settings.strategy
        if hosts == 1 or not strategy.quantizes_gradients:
            return ""
        from hf_decentral.plugin.report.format_bits import FormatBits
        from hf_decentral.sync.allreduce.buckets import get_trainable_shapes

        shapes = dict(reversed(list(get_trainable_shapes(model).items())))  # as backward produces them
        self._bits = FormatBits(shapes, workers, hosts, device.type == "cpu") if shapes else None
        return self._bits.describe(self._get_format()) if self._bits else ""

    def _get_format(self) -> str:
        return (
            next(filter(None, self._state.chosen_formats), self._settings.strategy.gradient_format) or PLAIN
        )

    def _describe_run(self, workers: int, processes: int, hosts: int, sharding: str) -> str:
        return describe_run(self._settings, workers, processes, hosts, sharding, self._state.nodes)

    def _start_traffic_accounting(self, device: torch.device, count_traffic: bool) -> None:
        machines = self._state.machines
        places = machines.places
        hosts = machines.hosts
        workers = len(hosts)
        devices = len(places) // len(hosts)
        self._unit, units = ("machine", hosts) if len(set(hosts)) > 1 else ("worker", list(range(workers)))
        self._units = [unit for unit in units for _ in range(devices)]
        if not count_traffic:
            return
        names = {unit: name for unit, (name, _) in zip(self._units, places, strict=True)}
        are_distinct = len(set(names.values())) == len(names)
        for unit, name in names.items():
            host = name if are_distinct else f"machine {unit} ({name})"
            self._names[unit] = host if self._unit == "machine" else f"worker {unit}"
        self._store = machines.open_store()
        local = self._units[machines.rank]
        self._tally.remote = frozenset(k for k, unit in enumerate(units) if unit != local)
        self._tally.ring_leaves = (machines.rank // devices + 1) % workers in self._tally.remote
        if (handler := self._handler()) is not None:
            handler.traffic.stopwatch.on_gpu = device.type == "cuda"

    def _add_batch_shares_to_summary(self, run: RunSummary) -> RunSummary:
        """Add each host's share of the rows to a summary, or the reason why the shares are equal."""
        shares = self._state.shares
        equal_reason = shares.equal_reason or explain_unused_balance(self._settings, self._state)
        if equal_reason or not self._tally.rows:
            return replace(run, equal_reason=equal_reason)
        from hf_decentral.plugin.report.figures import add_measured_speeds, add_row_shares

        run = replace(run, shares_tokens=shares.by_tokens)
        units = shares.worker_hosts if run.unit == "machine" else self._units
        return add_measured_speeds(add_row_shares(run, self._tally.rows, units), shares, units)

    def discard_statistics(self) -> None:
        """Drop the steps counted so far without reporting them, as after an error."""
        if self._tally.get_totals().steps:  # else they belong to the steps to come
            transfer_totals.nbytes = 0
            transfer_totals.seconds = 0.0
        self._tally.reset()
        self._result = None
        self._tally.clock = None
        self._tally.on_step = lambda: None
        _unfinished.pop(self, None)
        if not _unfinished:
            atexit.unregister(_finish_reports_at_exit)

    def compute_metrics(self) -> Figures:
        """Return the run's time and traffic metrics on rank 0, cached for :meth:`finish` to report."""
        if self not in _unfinished or os.getpid() != self._pid:
            return {}
        if self._result is None:
            self._result = {}, ""
            with _suppress_errors():
                from hf_decentral.plugin.report.figures import compute_run_metrics, format_report

                if not self._tally.get_totals().steps:
                    return {}
                self._round += 1
                if not self._is_reporter:
                    self.on_end()
                    self._publish_totals("end")
                else:
                    figures = compute_run_metrics(run := self._summarize("end"))
                    self._result = figures, format_report(run, figures)
        return self._result[0]

    def finish(self, log: bool = True) -> Figures:
        """On rank 0, print and return the time and traffic metrics of the steps since the last report.

        All processes should call it, but it is not collective, and it never raises.
        """
        figures = self.compute_metrics()
        with _suppress_errors():
            if self._result is not None and self._result[1]:
                print_status(self._result[1])
            for tracker in self._trackers if figures and log else ():
                tracker.log(figures, step=None)
        self.discard_statistics()
        return figures

    def _publish_totals(self, stage: str) -> None:
        key = f"report/{self._round}/{stage}/{self._state.machines.rank}"
        self._store.set(key, json.dumps(asdict(self._tally.get_totals())))

    def _summarize(self, stage: str) -> RunSummary:
        """Return what rank 0 knows of the run at the stage "early" or "end"."""
        tally = self._tally
        state = self._state
        is_timed = tally.get_totals().waited_seconds is not None
        times = tally.clock.read_job_times() if tally.clock and is_timed else None
        run = replace(self._collect_summary(stage), times=times, job_steps=self._steps, offer=self._offer)
        strategy = self._settings.strategy
        is_automatic = strategy.has_auto_topology and not self._settings.is_explicitly_set("averaging")
        run = replace(run, gossips=strategy.uses_gossip, has_auto_topology=is_automatic)
        run = replace(run, can_halve=tally.faults is not None and strategy.gossip_averaging == PLAIN)
        run = replace(run, pass_share=median(self._pass_shares or [1.0]), tokens=tally.tokens)
        run = replace(run, is_trainer=state.has_trainer, differences=state.differences)
        run = replace(run, chosen_format=", ".join(filter(None, state.chosen_formats)))
        recent = list(tally.clock.recent) if tally.clock else []
        run = replace(run, stock_job=state.stock, weight_width=self._weight_width, recent=recent)
        # Whoever launches each node has a stock job, unless same_batch says that it was made for one GPU.
        run = replace(run, compares_with_stock=not (is_under_our_launcher() or self._settings.same_batch))
        if self._is_one_computer():
            run = replace(run, is_one_computer=True, compares_with_stock=True)
        if (bits := self._bits) is not None:
            run = replace(run, has_smaller_format=bits.has_smaller_format(self._get_format()))
            run = replace(run, step_ratio=self._estimate_format_ratio(state.planned_steps))
        return self._add_batch_shares_to_summary(self._add_gossip_costs(run, stage))

    def _is_one_computer(self) -> bool:
        """Return whether the run's machines seem to share one computer, with no measurable link between."""
        machines = self._state.machines
        link = self._state.link
        # Our launcher reaches its machines by ssh, and rented ones often have the same host name.
        if machines.num_hosts == 1 or is_under_our_launcher():
            return False
        return len({name for name, _ in machines.places}) == 1 and (link is None or link.is_lower_bound)

    def _collect_summary(self, stage: str) -> RunSummary:
        from hf_decentral.plugin.report.figures import RunSummary, get_one_connection_bandwidth

        local_totals = self._tally.get_totals()
        everybody = {0: local_totals} | self._read_totals_of_other_ranks(stage)
        if stage == "end":
            self.on_end()
            self._warn_of_skipped_steps({rank: totals.steps for rank, totals in everybody.items()})
        missing = sorted({unit for rank, unit in enumerate(self._units) if rank not in everybody})
        by_unit: dict[int, list[TrainingTotals]] = {}
        for rank, totals in everybody.items():
            by_unit.setdefault(self._units[rank], []).append(totals)
        seconds = {unit: max(t.compute_seconds for t in totals) for unit, totals in by_unit.items()}
        link = self._state.link
        if link and self._settings.strategy.uses_one_connection:
            link = get_one_connection_bandwidth(link)
        run = RunSummary(self._unit, list(by_unit.values()), seconds, self._names, link, is_ddp=self._is_ddp)
        run = replace(run, own=self._units[0], processes=Counter(self._units))
        if not missing:
            return run
        note = f"; no figures came from {', '.join(self._names[unit] for unit in missing)}"
        return replace(run, note=note, is_complete=False)

    def _warn_of_skipped_steps(self, steps: dict[int, int]) -> None:
        """Warn if All-Reduce processes took different numbers of optimizer steps, so their weights differ."""
        others = {rank: count for rank, count in steps.items() if count != steps[0]}
        if others and not self._replicas_differ:
            logger.warning(
                "Process 0 took %d optimizer steps, but %s. Outside join_uneven_inputs, their weights then "
                "differ. Let all workers skip a step together.",
                *(steps[0], ", ".join(f"process {rank} took {count}" for rank, count in others.items())),
            )

    def _read_totals_of_other_ranks(self, stage: str) -> dict[int, TrainingTotals]:
        keys = {rank: f"report/{self._round}/{stage}/{rank}" for rank in range(1, len(self._units))}
        deadline = time.monotonic() + (_PATIENCE_SECONDS if stage == "end" else 0.0)
        while not self._store.check(list(keys.values())) and time.monotonic() < deadline:
            time.sleep(0.01)
        there = {rank: key for rank, key in keys.items() if self._store.check([key])}
        return {rank: TrainingTotals(**json.loads(self._store.get(key))) for rank, key in there.items()}


@contextmanager
def _suppress_errors() -> Iterator[None]:
    try:
        yield
    except Exception as error:  # a report must not cost a finished training
        logger.warning("The report of this run is incomplete (%s: %s).", type(error).__name__, error)


def finish_reports() -> None:
    """Print the end-of-run report of every run in this process that has not printed it yet."""
    for report in list(_unfinished):
        report.finish()


def _finish_reports_at_exit() -> None:
    """Print the pending end-of-run reports when the process exits, unless an error ended it."""
    if not hasattr(sys, "last_value"):
        finish_reports()
