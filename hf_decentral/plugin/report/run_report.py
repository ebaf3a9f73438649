"""Follow a run's steps, and print its startup message, its early comparison and its final report.

Under ``method=auto`` it prints only the choice and the time saved, and writes the rest to a file.

The report only reads the ``RunState``, and no call is collective. So it survives workers that have failed.
"""

from __future__ import annotations

import atexit
import logging
import os
import sys
import weakref
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any

import torch
from accelerate import Accelerator
from torch import nn
from torch.nn.parameter import is_lazy

from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import AUTO, OFF
from hf_decentral.plugin.global_batch import describe_loop_batch, explain_unused_balance
from hf_decentral.plugin.report.fastest import compute_pass_share
from hf_decentral.plugin.report.rank_totals import (
    publish_totals,
    read_totals_of_other_ranks,
    warn_if_step_counts_differ,
)
from hf_decentral.plugin.report.start_line import describe_loop_optimizer, describe_run
from hf_decentral.sync.chooser.step_ratios import is_ratio_assumed
from hf_decentral.sync.codecs.gradients.formats import AUTO_FORMAT, PLAIN, list_choices
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.tally import TrainingTotals
from hf_decentral.sync.replicas.parameters import get_trainable_shards
from hf_decentral.sync.replicas.progress import transfer_totals
from hf_decentral.sync.transport.script_totals import script_collectives
from hf_decentral.utils.launched import declare_output_file, is_under_our_launcher
from hf_decentral.utils.log import PREFIX, format_seconds, join_lines, print_startup_message, print_status

if TYPE_CHECKING:
    from hf_decentral.job.planner.job import Job
    from hf_decentral.plugin.report.auto_advice import AutoOffer
    from hf_decentral.plugin.report.format_bits import FormatBits
    from hf_decentral.plugin.report.summary import RunSummary
    from hf_decentral.sync.chooser.ranking import Choice
    from hf_decentral.sync.handlers.job_clock import JobTimes

logger = logging.getLogger(__name__)
Figures = dict[str, float]
# A Trainer pushes no file to the Hub whose name begins with an underscore. This one has host names.
FILE_NAME = "_decentral_report.txt"
# The run's speed is first compared with one machine's at this step. By then the gradient format is chosen,
# and the workers' shares of the batch have settled.
_EARLY_STEP = 15
_EARLY_SAMPLES = 6
# At these step counts the other ranks write their byte and time totals to the distributed store, so that
# rank 0 has them at _EARLY_STEP. The smaller count serves runs that restart counting after choosing a
# topology.
_EARLY_PUBLISH_STEPS = (_EARLY_SAMPLES - 2, _EARLY_STEP - 3)
_unfinished_reports: dict[RunReport, None] = {}  # the dict serves as an ordered set


class RunReport:
    """Prints how the workers synchronize when a run starts, and the bytes and time spent when it ends.

    If :meth:`finish` is never called, the report is printed when the process exits. This object holds no
    reference that keeps a model alive.

    Args:
        trackers: an Accelerator's list of experiment trackers, which receive the final metrics on rank 0.

    Attributes:
        optimizer: the description of the run's optimizer in the startup message.
        can_gossip: whether the script could run with gossip, so that the advice may count on it.
        output_dir: the folder for the file with the details of ``method=auto``; empty if there is none.
        on_end: called before a process publishes its final totals, and on rank 0 after it has read them.
    """

    def __init__(self, handler: SyncHandler, settings: Settings, trackers: Iterable[Any] = ()) -> None:
        self._handler = weakref.ref(handler)
        self._tally = handler.tally
        self._state = handler.state
        self._settings = settings
        self._trackers = trackers
        self._is_ddp = handler.uses_stock_all_reduce
        self._replicas_differ = handler.replicas_differ
        self._pid = os.getpid()
        self.can_gossip = True
        self.output_dir = ""
        self.on_end: Callable[[], None] = lambda: None

        # These attributes make up the startup message.
        self.optimizer = ""
        self._batch_description = ""
        self._format_bits: FormatBits | None = None
        self._has_estimated_step_ratio = False

        # These attributes serve method=auto.
        self._is_automatic = settings.method == AUTO
        self._is_sharded = handler.config.mesh is not None
        self._details: list[str] = []
        self._announced_choice: Choice | None = None
        self._model_bytes = 0  # which stock DDP sends at its start
        self._timed_steps: deque[JobTimes] = deque(maxlen=_EARLY_SAMPLES)

        # The report compares "units": the machines, or the workers if there is only one machine.
        self._unit = "machine"
        self._unit_of_rank: list[int] = []  # the list is empty until the startup message is printed
        self._unit_names: dict[int, str] = {}

        # These attributes are updated after each step.
        self._steps = 0
        self._chosen_format = ""
        self._has_switched = False  # to another method, since the last step
        self._waited_seconds = 0.0
        self._weight_itemsize = 4
        self._pass_shares: deque[float] = deque(maxlen=_EARLY_SAMPLES)
        self._has_printed_early_line = False
        self._has_advised = False

        # These settings and times are copies, since the optimizers may be freed before the report.
        self._offer: AutoOffer | None = None
        self._gossip_method: tuple[Job, str, str] | None = None  # the strings name topology and averaging
        self._stream_period = 0
        self._stream_late_seconds = 0.0

        # Each final report has its own keys in the store, since a script may train several times.
        self._store: Any = None
        self._report_number = 0
        self._metrics_and_text: tuple[Figures, str] | None = None

    @property
    def _is_reporting_rank(self) -> bool:
        return self._state.machines.is_reporter

    @property
    def _has_stock_job(self) -> bool:
        # A user who launches each node by hand could run the same job without this package. There is no such
        # job under our launcher, or for a one-GPU script (same_batch).
        return not (is_under_our_launcher() or self._settings.same_batch)

    def _print_detail(self, text: str) -> None:
        """Print a message, or under ``method=auto`` keep it for the file."""
        if self._is_automatic:
            self._details.append(text)
        else:
            print_status(text)

    def follow_method(self, settings: Settings) -> None:
        """Follow a handler that has turned into the stock job or into gossip. The job's clock keeps running.

        Args:
            settings: those of the new method.
        """
        self._settings = settings
        self._format_bits = None
        self._has_switched = True
        handler = self._handler()
        if handler is not None:
            self._is_ddp = handler.uses_stock_all_reduce
            self._replicas_differ = handler.replicas_differ
            if self._tally.clock is not None:
                self._copy_gossip_state_for_report(handler, has_new_method=True)

    # ---- the startup message ----

    def announce_run(self, model: nn.Module, device: torch.device, sharding: str = "") -> None:
        """Print the startup message once the machines are known, and decide whose traffic counts.

        Args:
            sharding: the name of the library, such as FSDP, that shards one model over all processes.
                Its traffic cannot be counted, so such a run gets no final report.
        """
        machines = self._state.machines
        workers = len(machines.hosts)
        hosts = machines.num_hosts
        if self._is_reporting_rank:
            line = self._describe_run(
                len(self._state.nodes) or workers, len(machines.places), hosts, sharding
            )
            optimizer = f"Optimizer: {self.optimizer}." if self.optimizer else ""
            bits = ""
            with _log_errors_as_warnings():
                if self._is_automatic and self._state.stock.library == "DDP":
                    tensors = (t for t in (*model.parameters(), *model.buffers()) if not is_lazy(t))
                    self._model_bytes = sum(tensor.numel() * tensor.itemsize for tensor in tensors)
                bits = "" if sharding else self._describe_bits_per_parameter(model, workers, hosts, device)
            if self._is_automatic:
                self._details.append(join_lines(line, optimizer))
                self._print_batch(self._batch_description)
            else:
                print_startup_message(join_lines(line, optimizer, bits, self._batch_description))
        self._start_traffic_accounting(device, count_traffic=workers > 1 and not sharding)

    def announce_batch(self, sentence: str) -> None:
        """Add a sentence on the global batch to the startup message, or print it if it has changed since."""
        if self._unit_of_rank and self._is_reporting_rank and sentence != self._batch_description:
            self._print_batch(sentence)
        self._batch_description = sentence

    def _print_batch(self, sentence: str) -> None:
        if not sentence:
            return
        if self._is_automatic and self._state.spans_machines and not self._has_stock_job:
            # The user has never run this job on all machines, so its global batch is news.
            print_status(f"{PREFIX} {' '.join(sentence.split())}")
        self._print_detail(f"{PREFIX} {sentence}")

    def announce_loop_batch(self, accelerator: Accelerator, prepared: Iterable[object]) -> None:
        """Announce a loop's global batch, once the script prepares its first loader."""
        if self._state.has_trainer or self._batch_description:
            return
        handler = self._handler()
        if handler is not None:
            self.announce_batch(
                describe_loop_batch(accelerator, self._settings, prepared, handler.config.workers)
            )

    def announce_optimizer(self, description: str) -> None:
        """Put the optimizer into the startup message, or on a line of its own if that is already out."""
        if self._unit_of_rank and self._is_reporting_rank and description != self.optimizer:
            self._print_detail(f"{PREFIX} Optimizer: {description}.")
        self.optimizer = description

    def announce_loop_optimizers(self, *optimizers: torch.optim.Optimizer) -> None:
        """Name the optimizers that a loop has prepared so far."""
        if optimizers and not self._state.has_trainer:
            descriptions = dict.fromkeys(describe_loop_optimizer(optimizer) for optimizer in optimizers)
            self.announce_optimizer(" and ".join(descriptions))

    def warn_if_slower_to_converge_than_ddp(self, steps: int) -> None:
        """Warn once if the run's method needs many more steps than All-Reduce to reach the same loss.

        Args:
            steps: the planned length of the run, or 0 if it is unknown.
        """
        if self._is_automatic:  # its choice gives the further steps
            self._announce_choice()
            return
        handler = self._handler()
        if (
            self._has_estimated_step_ratio
            or not self._unit_of_rank
            or handler is None
            or not handler.optimizers
        ):
            return
        self._has_estimated_step_ratio = True
        if self._is_reporting_rank and self._settings.strategy.switch_step is None:
            with _log_errors_as_warnings():
                warning = self._describe_extra_steps_to_same_loss(handler, steps)
                if warning:
                    print_status(warning)

    def _describe_run(self, workers: int, processes: int, hosts: int, sharding: str) -> str:
        return describe_run(self._settings, workers, processes, hosts, sharding, self._state.nodes)

    def _describe_bits_per_parameter(
        self, model: nn.Module, workers: int, hosts: int, device: torch.device
    ) -> str:
        """Return a sentence on the gradient format's bits per parameter, and keep them for the report."""
        strategy = self._settings.strategy
        if hosts == 1 or not strategy.quantizes_gradients:
            return ""
        from hf_decentral.plugin.report.format_bits import FormatBits
        from hf_decentral.sync.allreduce.buckets import get_trainable_shapes

        # The shapes are reversed to match the order in which backward produces the gradients.
        shapes = dict(reversed(list(get_trainable_shapes(model).items())))
        bits = FormatBits(shapes, workers, hosts, device.type == "cpu", self._state.is_fine_tuning)
        self._format_bits = bits if shapes else None
        return self._format_bits.describe(self._get_gradient_format()) if self._format_bits else ""

    def _describe_extra_steps_to_same_loss(self, handler: SyncHandler, steps: int) -> str:
        has_neighbours = len(self._state.machines.hosts) > 1 or self._state.has_other_launches
        gossips = self._settings.strategy.uses_gossip and has_neighbours
        if not gossips and self._format_bits is None:
            return ""
        from hf_decentral.plugin.report import further_steps  # imported late, since it loads the planner

        if gossips:
            return further_steps.describe_gossip_steps(handler, self._settings, steps)
        if self._settings.strategy.gradient_format == AUTO_FORMAT:
            return ""  # the extra steps are printed later, when the gradient format is chosen
        if self._format_bits is None or not self._knows_ratios_of_formats():
            return ""
        return further_steps.describe_format_steps(self._format_bits, self._get_gradient_format(), steps)

    def _knows_ratios_of_formats(self) -> bool:
        """Return whether the gradient formats' step ratios hold for the run's optimizer."""
        conditions = self._state.get_run_conditions()
        return conditions.has_known_optimizer or conditions.has_adam

    def _announce_choice(self, is_end: bool = False) -> None:
        """Print what ``method=auto`` has chosen, if that is new."""
        choice = self._state.choice
        if choice is None or choice == self._announced_choice:
            return
        if not (self._is_automatic and self._unit_of_rank and self._is_reporting_rank):
            return
        if choice.step_seconds and self._tally.clock and not (self._timed_steps or is_end):
            return  # the time on one machine needs a usual step
        self._announced_choice = choice
        with _log_errors_as_warnings():
            from hf_decentral.plugin.report.auto_lines import describe_choice

            alone_seconds = self._estimate_step_on_one_machine(choice)
            is_assumed = self._is_ratio_assumed()
            for line in describe_choice(choice, self._state, alone_seconds, is_assumed, self._is_sharded):
                print_status(line)
                self._details.append(line)
            if choice.step_seconds:
                computing = format_seconds(choice.compute_seconds)
                self._details.append(
                    f"{PREFIX} That is averaging={choice.averaging}, with a step ratio of "
                    f"{choice.step_ratio:g}. The slowest step computes for {computing}."
                )

    def _estimate_step_on_one_machine(self, choice: Choice) -> float:
        """Return the seconds of the same global batch on this machine, or 0 if they are unknown."""
        steps = self._timed_steps
        if not steps or self._tally.get_totals().waited_seconds is None:
            return 0.0
        growth = median(step.alone["computing"] / step.spent["computing"] for step in steps)
        # The choice's figures rest on the slowest machine's step, and this machine may be faster.
        busy = median(step.spent["computing"] + step.spent["exchange"] for step in steps)
        return growth * min(busy, choice.compute_seconds)

    def _is_ratio_assumed(self) -> bool:
        """Return whether the step ratio of the run's method was not measured for such a job."""
        if self._gossip_method is not None:
            job, topology, averaging = self._gossip_method
            return is_ratio_assumed(job.training, topology, averaging)
        return bool(self._format_bits and self._format_bits.is_ratio_assumed(self._get_gradient_format()))

    def _get_gradient_format(self) -> str:
        for chosen_format in self._state.chosen_formats:
            if chosen_format:
                return chosen_format
        return self._settings.strategy.gradient_format or PLAIN

    # ---- measuring the steps ----

    def start_measuring_steps(self, began: float, device: torch.device) -> None:
        """Start counting the steps of a run that began at this ``time.perf_counter()``."""
        if self._tally.remote_workers is not None:
            atexit.unregister(_print_pending_reports_at_exit)
            atexit.register(_print_pending_reports_at_exit)
            if self not in _unfinished_reports and self._state.spans_machines:
                self._start_timing_steps(began, device)
            _unfinished_reports[self] = None
        if self._tally.clock is not None and not self._steps:
            self._tally.clock.end_lap("start")
        self._announce_choice()

    @contextmanager
    def time_part(self, part: str) -> Iterator[None]:
        """Count a block or a function as "evaluation", "checkpoints" or "logging" instead of compute."""
        with self._tally.time_part(part):
            yield

    def record_single_machine_eval_seconds(self, alone_seconds: float) -> None:
        """Note how long this machine alone would take for the evaluation that has just ended."""
        if self._tally.clock is not None:
            self._tally.clock.end_evaluation_lap(alone_seconds)

    def _start_traffic_accounting(self, device: torch.device, count_traffic: bool) -> None:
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
        self._unit_of_rank = [unit for unit in unit_of_worker for _ in range(processes_per_worker)]
        if not count_traffic:
            return

        names = {unit: name for unit, (name, _) in zip(self._unit_of_rank, places, strict=True)}
        are_distinct = len(set(names.values())) == len(names)
        for unit, name in names.items():
            host = name if are_distinct else f"machine {unit} ({name})"
            self._unit_names[unit] = host if self._unit == "machine" else f"worker {unit}"

        self._store = machines.open_store()
        local_unit = self._unit_of_rank[machines.rank]
        self._tally.remote_workers = frozenset(
            worker for worker, unit in enumerate(unit_of_worker) if unit != local_unit
        )
        next_worker = (machines.rank // processes_per_worker + 1) % workers
        self._tally.ring_successor_is_remote = next_worker in self._tally.remote_workers
        handler = self._handler()
        if handler is not None:
            handler.traffic.stopwatch.on_gpu = device.type == "cuda"

    def _start_timing_steps(self, began: float, device: torch.device) -> None:
        from hf_decentral.sync.handlers.job_clock import JobClock

        self._steps = 0
        self._has_printed_early_line = False
        self._tally.on_step = self._record_step_and_print_estimate
        if self._is_reporting_rank and device.type in ("cpu", "cuda"):
            self._tally.clock = JobClock(began, device, self._read_sync_and_script_wait_seconds)

    def _read_sync_and_script_wait_seconds(self) -> tuple[float, float]:
        """Return the seconds spent waiting for other workers, and those in the script's own collectives."""
        handler = self._handler()
        if handler is not None:
            self._waited_seconds = handler.traffic.read_waited_seconds() or self._waited_seconds
        return self._waited_seconds, script_collectives.seconds

    def _record_step_and_print_estimate(self) -> None:
        """Estimate the step on this machine alone, and print the comparison once. It waits for no worker."""
        tally = self._tally
        self._steps += 1
        if not self._is_reporting_rank and tally.get_step_count() in _EARLY_PUBLISH_STEPS:
            with _log_errors_as_warnings():
                self._write_totals_to_store("early")
        clock = tally.clock
        handler = self._handler()
        if clock is None or handler is None:
            self._announce_choice()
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
            self._timed_steps.append(clock.latest)

        if has_new_method:
            self._record_weight_itemsize(handler)
        self._copy_gossip_state_for_report(handler, has_new_method)
        self._announce_choice()

        if self._has_printed_early_line:
            return
        if len(clock.recent) == 1 and not self._has_advised:
            with _log_errors_as_warnings():
                self._advise_at_once(clock.latest)
        if self._steps >= _EARLY_STEP and len(clock.recent) >= _EARLY_SAMPLES:
            self._has_printed_early_line = True
            with _log_errors_as_warnings():
                self._print_early_speed_comparison(clock.recent)

    def _get_machine_speed_and_world_size(self, handler: SyncHandler) -> tuple[float, int]:
        """Return this machine's speed as a multiple of this process's, and the run's number of processes."""
        reporting_unit = self._unit_of_rank[0]
        local_ranks = [rank for rank, unit in enumerate(self._unit_of_rank) if unit == reporting_unit]
        num_processes = len(self._unit_of_rank)
        seconds = self._state.shares.equal_share_seconds
        if not seconds:
            return len(local_ranks), num_processes
        return sum(seconds[0] / seconds[rank] for rank in local_ranks), num_processes

    def _record_weight_itemsize(self, handler: SyncHandler) -> None:
        shards = [shard for optimizer in handler.optimizers for shard in get_trainable_shards(optimizer)]
        if shards:
            self._weight_itemsize = max(shards, key=torch.numel).itemsize

    def _copy_gossip_state_for_report(self, handler: SyncHandler, has_new_method: bool) -> None:
        """Copy what the report needs to know of gossip, since the optimizers may be freed before it."""
        has_new_period = False
        if self._stream_period and handler.handles:
            has_new_period = handler.streams.lag_steps != self._stream_period
        if has_new_method or has_new_period:
            with _log_errors_as_warnings():
                self._record_gossip_method_and_advice(handler)
        if self._stream_period:
            self._stream_late_seconds = handler.streams.late_seconds

    def _record_gossip_method_and_advice(self, handler: SyncHandler) -> None:
        # The imports are local, since they load the planner, which a run on a fast link does not need.
        self._offer = None
        if self._settings.method not in (AUTO, OFF):
            from hf_decentral.plugin.report.auto_advice import find_auto_offer

            self._offer = find_auto_offer(handler, self._settings, self.can_gossip)
        if handler.handles and self._settings.strategy.switch_step is None:
            from hf_decentral.plugin.running_job import read_gossiping_job

            handle = handler.handles[0]
            job = read_gossiping_job(self._state, handler.optimizers)
            self._gossip_method = (job, handle.topology.name, handle.plan.averaging)
            self._stream_period = handler.streams.lag_steps

    def _advise_at_once(self, step: JobTimes) -> None:
        """Advise ``method=auto`` after one usual step of the run's method, since a step may take minutes."""
        is_choosing_topology = (
            self._settings.has_auto_topology and self._tally.get_step_count() == self._steps
        )
        if self._offer is None or is_choosing_topology or list_choices(self._get_gradient_format()):
            return
        from hf_decentral.plugin.report.advice import advise_on_method

        summary = self._build_run_summary("early")
        advice = advise_on_method(summary, step) if summary.times is not None else ""
        if advice:
            self._has_advised = True
            print_status(f"{PREFIX} {advice}.")

    def _print_early_speed_comparison(self, recent_steps: Sequence[JobTimes]) -> None:
        from hf_decentral.plugin.report.early_line import format_early_line

        summary = self._build_run_summary("early")
        if summary.times is not None:
            self._print_detail(format_early_line(summary, recent_steps, self._has_advised))

    # ---- the final report ----

    def finish(self, log: bool = True) -> Figures:
        """On rank 0, print and return the time and traffic metrics of the steps since the last report.

        All processes should call it, but it is not collective, and it never raises.
        """
        self._announce_choice(is_end=True)
        figures = self.compute_metrics()
        with _log_errors_as_warnings():
            if self._metrics_and_text is not None and self._metrics_and_text[1]:
                print_status(self._metrics_and_text[1])
            if figures and log:
                for tracker in self._trackers:
                    tracker.log(figures, step=None)
        self.discard_statistics()
        return figures

    def compute_metrics(self) -> Figures:
        """Return the run's time and traffic metrics on rank 0, cached for :meth:`finish` to report."""
        if self not in _unfinished_reports or os.getpid() != self._pid:
            return {}
        if self._metrics_and_text is None:
            self._metrics_and_text = {}, ""
            with _log_errors_as_warnings():
                from hf_decentral.plugin.report.figures import compute_run_metrics
                from hf_decentral.plugin.report.final_report import format_report

                if not self._tally.get_totals().steps:
                    return {}
                self._report_number += 1
                if not self._is_reporting_rank:
                    self.on_end()
                    self._write_totals_to_store("end")
                else:
                    summary = self._build_run_summary("end")
                    figures = compute_run_metrics(summary)
                    text = format_report(summary, figures)
                    if self._is_automatic:
                        text = self._end_automatic_run(summary, text)
                    self._metrics_and_text = figures, text
        return self._metrics_and_text[0]

    def _end_automatic_run(self, summary: RunSummary, report: str) -> str:
        """Write the details to their file, and return the line on the time saved. A stock job has neither."""
        from hf_decentral.plugin.report.auto_lines import is_stock_job
        from hf_decentral.plugin.report.saving import describe_saving

        choice = self._state.choice
        if choice is not None and is_stock_job(choice, self._is_sharded):
            return ""
        line = describe_saving(summary, choice, self._model_bytes)
        self._model_bytes = 0  # a further training has no new start
        self._details += [report, line]
        # The folder is not created, since the script may still do that, and expect it to be absent.
        if not os.path.isdir(self.output_dir):
            return line
        path = Path(self.output_dir, FILE_NAME)
        try:
            path.write_text("\n".join(self._details) + "\n", encoding="utf-8")
        except OSError as error:
            return f"{line} The details could not be written to {path} ({error.strerror})."
        declare_output_file(path)
        return f"{line} Details: {path}"

    def discard_statistics(self) -> None:
        """Drop the steps counted so far without reporting them, as after an error."""
        # If no step has run yet, the totals of the initial copy of the weights are kept for the next report.
        if self._tally.get_totals().steps:
            transfer_totals.nbytes = 0
            transfer_totals.seconds = 0.0
        self._tally.reset()
        self._metrics_and_text = None
        self._tally.clock = None
        self._tally.on_step = lambda: None
        _unfinished_reports.pop(self, None)
        if not _unfinished_reports:
            atexit.unregister(_print_pending_reports_at_exit)

    # ---- the summary of all processes ----

    def _write_totals_to_store(self, stage: str) -> None:
        prefix = self._get_store_prefix(stage)
        publish_totals(self._store, prefix, self._state.machines.rank, self._tally.get_totals())

    def _get_store_prefix(self, stage: str) -> str:
        return f"report/{self._report_number}/{stage}"

    def _build_run_summary(self, stage: str) -> RunSummary:
        """Return what rank 0 knows of the run at the stage "early" or "end"."""
        tally = self._tally
        state = self._state
        are_waits_timed = tally.get_totals().waited_seconds is not None
        times = tally.clock.read_job_times() if tally.clock and are_waits_timed else None
        summary = replace(
            self._summarize_totals_of_all_ranks(stage),
            times=times,
            job_steps=self._steps,
            reads=list(self._tally.reads.values()),
            offer=self._offer,
            is_ratio_assumed=self._is_ratio_assumed(),
            pass_share=median(self._pass_shares or [1.0]),
            tokens=tally.tokens,
            is_trainer=state.has_trainer,
            differences=state.differences,
            chosen_format=", ".join(filter(None, state.chosen_formats)),
            stock_job=state.stock,
            weight_itemsize=self._weight_itemsize,
            recent_steps=list(tally.clock.recent) if tally.clock else [],
            compares_with_stock=self._has_stock_job,
        )
        if self._are_machines_on_one_computer():
            summary = replace(summary, is_one_computer=True, compares_with_stock=True)
        if self._format_bits is not None and self._knows_ratios_of_formats():
            ratio = self._format_bits.get_step_ratio(self._get_gradient_format(), state.planned_steps)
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

        totals_by_rank = {0: self._tally.get_totals()}
        totals_by_rank |= read_totals_of_other_ranks(
            self._store, self._get_store_prefix(stage), len(self._unit_of_rank), wait=stage == "end"
        )
        if stage == "end":
            self.on_end()
            if not self._replicas_differ:
                warn_if_step_counts_differ(totals_by_rank)

        missing = sorted({unit for rank, unit in enumerate(self._unit_of_rank) if rank not in totals_by_rank})
        by_unit: dict[int, list[TrainingTotals]] = {}
        for rank, totals in totals_by_rank.items():
            by_unit.setdefault(self._unit_of_rank[rank], []).append(totals)
        seconds = {unit: max(t.compute_seconds for t in totals) for unit, totals in by_unit.items()}
        link = self._state.link
        if link and self._settings.strategy.uses_one_connection:
            link = get_one_connection_bandwidth(link)
        summary = RunSummary(
            self._unit, list(by_unit.values()), seconds, self._unit_names, link, is_ddp=self._is_ddp
        )
        summary = replace(
            summary, reporting_unit=self._unit_of_rank[0], processes=Counter(self._unit_of_rank)
        )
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
        from hf_decentral.plugin.report.stream_gain import StreamCosts

        if self._gossip_method is None:
            return summary
        job, topology, averaging = self._gossip_method
        if stage == "end" and not job.steps:
            job = replace(job, steps=self._steps)
        waited = self._stream_late_seconds / max(1, self._tally.get_step_count())
        stream = StreamCosts(job, self._stream_period, waited) if self._stream_period else None
        return replace(summary, stream=stream, step_ratio=job.estimate_step_ratio(topology, averaging))

    def _add_batch_shares_to_summary(self, summary: RunSummary) -> RunSummary:
        """Add each machine's share of the samples to a summary, or the reason why the shares are equal."""
        shares = self._state.shares
        equal_reason = shares.equal_reason or explain_unused_balance(self._settings, self._state)
        if equal_reason or not self._tally.recent_batch_shares:
            return replace(summary, equal_reason=equal_reason)
        from hf_decentral.plugin.report.summary import add_measured_speeds, add_row_shares

        summary = replace(summary, shares_count_tokens=shares.by_tokens)
        units = shares.worker_hosts if summary.unit == "machine" else self._unit_of_rank
        summary = add_row_shares(summary, self._tally.recent_batch_shares, units)
        return add_measured_speeds(summary, shares, units)


@contextmanager
def _log_errors_as_warnings() -> Iterator[None]:
    try:
        yield
    except Exception as error:  # a fault in the report must not end the training
        logger.warning("The report of this run is incomplete (%s: %s).", type(error).__name__, error)


def finish_reports() -> None:
    """Print the end-of-run report of every run in this process that has not printed it yet."""
    for report in list(_unfinished_reports):
        report.finish()


def _print_pending_reports_at_exit() -> None:
    """Print the pending end-of-run reports when the process exits, unless an error ended it."""
    if not hasattr(sys, "last_value"):
        finish_reports()
