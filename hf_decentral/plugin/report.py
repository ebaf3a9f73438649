"""Print the start line of a run, its early comparison with one machine, and the report at its end.

Only the start is collective. At the end each process leaves its totals in the launcher's store, and the first
one waits a few seconds for them. So a report needs no process group, and survives workers that have gone.
"""

from __future__ import annotations

import atexit
import json
import logging
import os
import sys
import time
import uuid
import weakref
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from functools import partial
from statistics import median
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from accelerate import Accelerator
from torch import Tensor, nn
from torch._C._distributed_c10d import PrefixStore
from torch.nn.parameter import is_lazy

from hf_decentral.codecs.gradients.formats import AUTO_FORMAT, PLAIN
from hf_decentral.config.settings import Settings
from hf_decentral.config.values import EQUAL
from hf_decentral.handlers.base import SyncHandler
from hf_decentral.handlers.tally import TrainingTotals
from hf_decentral.plugin.data_check import DataCheck
from hf_decentral.plugin.fastest import compute_pass_share
from hf_decentral.plugin.global_batch import describe_loop_batch, refuse_same_batch_in_loop
from hf_decentral.plugin.hyperparameter_check import HyperparameterCheck
from hf_decentral.plugin.start_line import describe_run, warn_if_ddp_sends_large_buffers
from hf_decentral.transport.link_test import measure_link_bandwidth, ring_all_reduce_mean_
from hf_decentral.transport.places import assign_host_numbers
from hf_decentral.transport.processes import get_comm_device
from hf_decentral.transport.script_totals import script_collectives
from hf_decentral.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.utils.combinations import BALANCE, FALLS_BACK
from hf_decentral.utils.log import PREFIX, print_status
from hf_decentral.workers.configs import Description, describe_models
from hf_decentral.workers.hyperparameters import describe_loop
from hf_decentral.workers.machines import get_machine
from hf_decentral.workers.parameters import to_local
from hf_decentral.workers.progress import transfer_totals

if TYPE_CHECKING:
    from hf_decentral.plugin.code_check import CodeCheck
    from hf_decentral.plugin.figures import RunSummary
    from hf_decentral.plugin.format_bits import FormatBits
    from hf_decentral.plugin.gossip_advice import SmallerFormat

logger = logging.getLogger(__name__)
Figures = dict[str, float]
_PATIENCE_SECONDS = 5.0
_EARLY_STEP, _EARLY_SAMPLES = 15, 6  # by that step the format is chosen, and the shares have settled
_LOW_LATENCY_SECONDS = 0.005  # of a small All-Reduce
_unfinished: dict[RunReport, None] = {}


class RunReport:
    """Prints how the workers synchronize when a run starts, and the bytes and time spent when it ends.

    If :meth:`finish` is never called, the report is printed when the process exits. This object holds no
    reference that keeps a model alive.

    Args:
        log: a function that sends the final metrics to experiment trackers; called on rank 0.

    Attributes:
        remark: an extra line of text to print after the run's start message.
        optimizer: the name of this package's optimizer, if the run uses one.
        data: the comparison of the machines' data.
        hyperparameters: the comparison of their arguments, configs, optimizers and schedulers.
    """

    remark = optimizer = _batch = ""

    def __init__(
        self, handler: SyncHandler, settings: Settings, log: Callable[[Figures], object] | None = None
    ) -> None:
        self._handler, self._tally = weakref.ref(handler), handler.tally
        self._state = handler.state
        self._settings, self._log, self._is_ddp = settings, log, handler.uses_stock_all_reduce
        self._replicas_differ = handler.replicas_differ
        self._pid, self._rank, self._round = os.getpid(), 0, 0
        self._units: list[int] = []  # of each process: its host, or its worker if there is one host
        self._unit = "machine"
        self._names: dict[int, str] = {}
        self._store: Any = None
        self._equal_reason = ""
        self.data, self._token, self._starts = DataCheck(), "", 0
        self.hyperparameters = HyperparameterCheck()
        self._result: tuple[Figures, str] | None = None
        self._steps, self._format, self._has_compared = 0, "", False
        self._waited = 0.0
        self._pass_shares: deque[float] = deque(maxlen=_EARLY_SAMPLES)
        self._code: CodeCheck | None = None
        self._smaller: SmallerFormat | None = None
        self._bits: FormatBits | None = None

    def start(self, model: nn.Module, device: torch.device, sharding: str = "") -> None:
        """Start counting steps; the first call also announces the run and measures bandwidth. Collective.

        Args:
            sharding: the name of the library, such as FSDP, that shards one model over all processes.
                Its traffic cannot be counted, so such a run gets no final report.
        """
        self._starts, began = self._starts + 1, time.perf_counter()
        if not self._units and (handler := self._handler()) is not None:
            self._print_start_line(handler, model, device, sharding)
        if self._tally.remote is not None:
            atexit.unregister(_finish_reports_at_exit)
            atexit.register(_finish_reports_at_exit)
            if self not in _unfinished and self.spans_machines:
                self._start_comparison(began, device)
            _unfinished[self] = None
        if self._tally.clock is not None and not self._steps:
            self._tally.clock.end_lap("start")

    def state_batch(self, sentence: str) -> None:
        """Add a sentence on the global batch to the start line, or print it if that line had another."""
        if self._units and not self._rank and sentence != self._batch:
            print_status(f"{PREFIX} {sentence}")
        self._batch = sentence

    def state_loop_batch(self, accelerator: Accelerator, prepared: Iterable[object]) -> None:
        """State a loop's global batch, once the script prepares its first loader."""
        if self.data.follows_loaders and not self._batch:
            self.state_batch(describe_loop_batch(accelerator, self._settings, prepared))

    @property
    def spans_machines(self) -> bool:
        """Whether the run has several machines, and so is compared with one; known once it has started."""
        return self.num_hosts > 1

    def _start_comparison(self, began: float, device: torch.device) -> None:
        from hf_decentral.handlers.job_clock import JobClock

        self._steps, self._has_compared, self._tally.on_step = 0, False, self._end_step
        if self._rank == 0 and device.type in ("cpu", "cuda"):
            self._tally.clock = JobClock(began, device, self._read_waits)

    def _read_waits(self) -> tuple[float, float]:
        if (handler := self._handler()) is not None:
            self._waited = handler.read_traffic_counters().waited_seconds or self._waited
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
        own = [rank for rank, unit in enumerate(self._units) if unit == self._units[0]]
        seconds = self._state.shares.equal_share_seconds
        return sum(seconds[0] / seconds[rank] for rank in own) if seconds else len(own), len(self._units)

    def _end_step(self) -> None:
        """Estimate the step on this machine alone, and print the comparison once. It waits for no worker."""
        tally, handler = self._tally, self._handler()
        self._steps += 1
        if self._rank and self._steps == _EARLY_STEP - 3:
            with _suppress_errors():
                self._publish_totals("early")
        if (clock := tally.clock) is None or handler is None:
            return
        (own, workers), sizes = (
            self._count_workers(handler),
            self._state.shares.pass_sizes if tally.is_balanced else (),
        )
        before, self._format = self._format, "".join(self._state.chosen_formats)
        has_chosen = before != self._format or tally.get_totals().steps == 1  # a new topology resets them
        scale = (1 / sum(sizes) if any(sizes) else workers) / own
        clock.end_step(scale, sizes, has_chosen, tally.tokens.latest)
        if clock.recent and scale > 1:
            self._pass_shares.append(compute_pass_share(clock.recent[-1], scale))
        if has_chosen and self._settings.strategy.uses_gossip:
            with _suppress_errors():
                from hf_decentral.plugin.gossip_advice import find_smaller_format

                self._smaller = find_smaller_format(handler)
        if not self._has_compared and self._steps >= _EARLY_STEP and len(clock.recent) >= _EARLY_SAMPLES:
            self._has_compared = True
            with _suppress_errors():
                from hf_decentral.plugin.figures import format_early_line

                if (run := self._summarize("early")).times is not None:
                    print_status(format_early_line(run, clock.recent))

    def _print_start_line(
        self, handler: SyncHandler, model: nn.Module, device: torch.device, sharding: str
    ) -> None:
        size = sum(to_local(p).nbytes for p in model.parameters() if p.requires_grad and not is_lazy(p))
        everybody = handler.gather((get_machine(), size, uuid.uuid4().hex))
        places = self.data.machines = [own[0] for own in everybody]
        self._token = everybody[0][2]
        workers, devices = handler.config.workers, len(places) // handler.config.workers
        hosts = list(handler.config.hosts or assign_host_numbers(places[::devices]))
        self._rank = dist.get_rank() if len(places) > 1 else 0
        if self._rank == 0:
            line = self._describe_run(workers, len(places), len(set(hosts)), sharding)
            line += f" Optimizer: {self.optimizer}." * bool(self.optimizer)
            with _suppress_errors():
                line += "" if sharding else self._describe_bits(model, workers, len(set(hosts)), device)
            print_status(f"{line} {self._batch}".rstrip())
        if self._rank == 0 and self.remark:
            print_status(self.remark)
        if len(set(places)) > 1 and self._code is None:
            from hf_decentral.plugin.code_check import CodeCheck

            self._code = CodeCheck(places)
            self.hyperparameters.set_machines(places)
            # The model's configs are all that a DDP script shows.
            gather = self.hyperparameters.add_to(handler.gather, partial(describe_models, [model]))
            self._code.compare_ranks(self._rank, gather)
        self._start_traffic_accounting(
            handler, device, hosts, everybody, count_traffic=workers > 1 and not sharding
        )

    def _describe_bits(self, model: nn.Module, workers: int, hosts: int, device: torch.device) -> str:
        """Return the start line's words on a quantized format's bits, and keep the shapes for the report."""
        strategy = self._settings.strategy
        if hosts == 1 or not strategy.quantizes_gradients:
            return ""
        from hf_decentral.allreduce.buckets import get_trainable_shapes
        from hf_decentral.plugin.format_bits import FormatBits

        shapes = dict(reversed(list(get_trainable_shapes(model).items())))  # as backward produces them
        self._bits = FormatBits(shapes, workers, hosts, device.type == "cpu") if shapes else None
        return f" {self._bits.describe(self._get_format())}" if self._bits else ""

    def _get_format(self) -> str:
        return (
            next(filter(None, self._state.chosen_formats), self._settings.strategy.gradient_format) or PLAIN
        )

    def _describe_run(self, workers: int, processes: int, hosts: int, sharding: str) -> str:
        return describe_run(self._settings, workers, processes, hosts, sharding)

    def _start_traffic_accounting(
        self,
        handler: SyncHandler,
        device: torch.device,
        hosts: list[int],
        rank_infos: list[Any],
        count_traffic: bool,
    ) -> None:
        places, sizes, _ = zip(*rank_infos, strict=True)
        workers, devices = len(hosts), len(places) // len(hosts)
        self._unit, units = ("machine", hosts) if len(set(hosts)) > 1 else ("worker", list(range(workers)))
        self._units = [unit for unit in units for _ in range(devices)]
        if not count_traffic:
            return
        names = {unit: name for unit, (name, _) in zip(self._units, places, strict=True)}
        are_distinct = len(set(names.values())) == len(names)
        for unit, name in names.items():
            host = name if are_distinct else f"machine {unit} ({name})"
            self._names[unit] = host if self._unit == "machine" else f"worker {unit}"
        self._store = PrefixStore(
            f"hf_decentral/report/{self._token}", dist.distributed_c10d._get_default_store()
        )
        self._tally.remote = frozenset(k for k, unit in enumerate(units) if unit != self._units[self._rank])
        self._tally.ring_leaves = (self._rank // devices + 1) % workers in self._tally.remote
        handler.stopwatch.on_gpu = device.type == "cuda"
        if self._unit == "machine":
            with handler.translate_errors():
                self._measure_link(len(places), max(sizes), get_comm_device(device))

    def _measure_link(self, processes: int, model_bytes: int, device: torch.device) -> None:
        times = []

        def average_(values: Tensor) -> None:
            began = time.perf_counter()
            ring_all_reduce_mean_(values)
            times.append(read_clock_after_device_sync(device) - began)

        self._tally.link = measure_link_bandwidth(average_, processes, model_bytes, device)
        if times and self._settings.averaging == AUTO_FORMAT:
            ring_all_reduce_mean_(shortest := torch.tensor([min(times)], dtype=torch.float32, device=device))
            self._state.has_low_latency = float(shortest) < _LOW_LATENCY_SECONDS

    def compare_prepared(self, accelerator: Accelerator, handler: SyncHandler) -> None:
        """Compare the machines' data and hyperparameters once a loop has prepared a model. Collective."""
        if handler.reduces_gradients and handler.models:
            self.hyperparameters.check_loss_scaling(accelerator.scaler, handler.gather)
        gather = self.hyperparameters.add_to(handler.gather, partial(self._describe_loop, accelerator))
        self.data.compare_loaders(accelerator._dataloaders, gather)

    def _describe_loop(self, accelerator: Accelerator) -> Description:
        handler = self._handler()
        return describe_loop(accelerator, list(handler.models), handler.optimizers) if handler else {}

    def check_loop(self, accelerator: Accelerator) -> None:
        """Warn of unused settings and of differences before a backward pass. It waits for no worker."""
        if self.data.follows_loaders or not self._tally.is_balanced:  # no Trainer shares out this step
            refuse_same_batch_in_loop(self._settings, accelerator.num_processes)
        self.warn_if_balance_setting_unused()
        key = f"hf_decentral/{self._token}/{self._starts}"
        with suppress(dist.DistError):  # the store ended with its machine, which backward will name
            self.data.poll_loaders(accelerator._dataloaders, key)
            if self.data.follows_loaders:  # a Trainer has compared everything
                prepared = f"{key}/prepared/{len(accelerator._optimizers)},{len(accelerator._schedulers)}"
                self.hyperparameters.publish(prepared, partial(self._describe_loop, accelerator))
                self.hyperparameters.poll()

    def warn_of_large_buffers(self, model: nn.Module) -> None:
        """Warn if DDP sends large buffers between hosts in every step, such as GPTQ's frozen weights."""
        if not self._rank and self.num_hosts != 1:
            warn_if_ddp_sends_large_buffers(model)

    def warn_of_balancing_fallback(self, reason: str) -> None:
        """Say once, and again in the final report, why the workers keep equal shares despite ``balance``."""
        if not self._equal_reason and not self._rank:
            logger.warning("balance: all workers keep equal shares, because %s.", reason)
        self._equal_reason = self._equal_reason or reason

    def warn_if_balance_setting_unused(self) -> None:
        """Warn if several workers train a loop on which the ``balance`` setting has no effect."""
        is_alone = self._settings.has_one_worker(len(self._units))
        if self._settings.balance != EQUAL and not self._tally.is_balanced and not is_alone:
            self.warn_of_balancing_fallback(FALLS_BACK[BALANCE]["an unmodified loop"])

    def _add_batch_shares_to_summary(self, run: RunSummary) -> RunSummary:
        """Add each host's share of the rows to a summary, or the reason why the shares are equal."""
        self.warn_if_balance_setting_unused()
        if self._equal_reason or not self._tally.rows:
            return replace(run, equal_reason=self._equal_reason)
        from hf_decentral.plugin.balance import add_row_shares
        from hf_decentral.plugin.figures import add_measured_speeds

        run = replace(run, shares_tokens=self._state.shares.by_tokens)
        units = self._state.shares.worker_hosts if run.unit == "machine" else self._units
        return add_measured_speeds(add_row_shares(run, self._tally.rows, units), self._state.shares, units)

    @property
    def num_hosts(self) -> int:
        """The number of hosts, once the report has started."""
        return len(set(self._units)) if self._unit == "machine" else 1

    def discard_statistics(self) -> None:
        """Drop the steps counted so far without reporting them, as after an error."""
        if self._tally.get_totals().steps:  # else they belong to the steps to come
            transfer_totals.nbytes, transfer_totals.seconds = 0, 0.0
        self._tally.reset()
        self._result, self._tally.clock, self._tally.on_step = None, None, lambda: None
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
                from hf_decentral.plugin.figures import compute_run_metrics, format_report

                if not self._tally.get_totals().steps:
                    return {}
                self._round += 1
                if self._rank:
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
            if figures and log and self._log is not None:
                self._log(figures)
        self.discard_statistics()
        return figures

    def _publish_totals(self, stage: str) -> None:
        if self._code:  # first, since rank 0 waits only for the totals
            self._code.poll(self._rank, self._store)
        self._store.set(f"{self._round}/{stage}/{self._rank}", json.dumps(asdict(self._tally.get_totals())))

    def _summarize(self, stage: str) -> RunSummary:
        """Return what rank 0 knows of the run at the stage "early" or "end"."""
        tally = self._tally
        is_timed = tally.get_totals().waited_seconds is not None
        times = tally.clock.read_job_times() if tally.clock and is_timed else None
        run = replace(self._collect_summary(stage), times=times, smaller_format=self._smaller)
        run = replace(run, pass_share=median(self._pass_shares or [1.0]), tokens=tally.tokens)
        run = replace(run, is_trainer=not self.data.follows_loaders)
        run = replace(run, data_differences=[*run.data_differences, *self.data.differences])
        run = replace(run, file_differences=self._code.differences if self._code else ())
        run = replace(run, setting_differences=self.hyperparameters.differences)
        run = replace(run, chosen_format=", ".join(filter(None, self._state.chosen_formats)))
        if self._bits is not None:
            run = replace(run, has_smaller_format=self._bits.has_smaller_format(self._get_format()))
        if self._bits is not None and self._state.get_run_conditions().has_known_optimizer:
            run = replace(
                run, step_ratio=self._bits.get_step_ratio(self._get_format(), self._state.planned_steps)
            )
        return self._add_batch_shares_to_summary(run)

    def _collect_summary(self, stage: str) -> RunSummary:
        from hf_decentral.plugin.figures import RunSummary, get_one_connection_bandwidth

        own, tally = self._tally.get_totals(), self._tally
        everybody = {0: own} | self._read_totals_of_other_ranks(stage)
        if self._code:
            self._code.poll(0, self._store)
        self.hyperparameters.poll()
        if stage == "end":
            self._warn_of_skipped_steps({rank: totals.steps for rank, totals in everybody.items()})
        missing = sorted({unit for rank, unit in enumerate(self._units) if rank not in everybody})
        by_unit: dict[int, list[TrainingTotals]] = {}
        for rank, totals in everybody.items():
            by_unit.setdefault(self._units[rank], []).append(totals)
        seconds = {unit: max(t.compute_seconds for t in totals) for unit, totals in by_unit.items()}
        link = tally.link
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
        keys = {rank: f"{self._round}/{stage}/{rank}" for rank in range(1, len(self._units))}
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


def make_tracker_logger(accelerator: Accelerator) -> Callable[[Figures], None]:
    """Return a function that logs metrics to the Accelerator's trackers, without keeping it alive."""
    trackers = accelerator.trackers

    def log(figures: Figures) -> None:
        for tracker in trackers:
            tracker.log(figures, step=None)

    return log


def finish_reports() -> None:
    """Print the end-of-run report of every run in this process that has not printed it yet."""
    for report in list(_unfinished):
        report.finish()


def _finish_reports_at_exit() -> None:
    """Print the pending end-of-run reports when the process exits, unless an error ended it."""
    if not hasattr(sys, "last_value"):
        finish_reports()
