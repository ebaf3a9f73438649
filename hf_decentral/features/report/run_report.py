"""Print a run's startup message, a line on its first steps, and its final report.

Under ``method=auto`` it prints only its choices and the time saved, and writes the rest to a file.

The report only reads the ``RunState``, and no call is collective. So it survives workers that have failed.
"""

from __future__ import annotations

import atexit
import os
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from accelerate import Accelerator
from torch import nn

from hf_decentral.features.report.gain import is_stock_job
from hf_decentral.features.report.run_record import (
    EARLY_SAMPLES,
    EARLY_STEP,
    RunRecord,
    log_errors_as_warnings,
)
from hf_decentral.features.report.start_line import describe_loop_optimizer, describe_run
from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import AUTO
from hf_decentral.plugin.global_batch import describe_loop_batch
from hf_decentral.plugin.report import Report
from hf_decentral.sync.codecs.gradients.formats import AUTO_FORMAT, list_choices
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.replicas.progress import transfer_totals
from hf_decentral.utils.launched import declare_output_file
from hf_decentral.utils.log import PREFIX, join_lines, print_startup_message, print_status

if TYPE_CHECKING:
    from hf_decentral.features.report.job_clock import JobTimes
    from hf_decentral.features.report.summary import RunSummary
    from hf_decentral.sync.handlers.state import Choice

Figures = dict[str, float]
# A Trainer pushes no file to the Hub whose name begins with an underscore. This one has host names.
FILE_NAME = "_decentral_report.txt"
_KEY_PREFIX = "sync_"  # of the metrics in experiment trackers
_FIRST_ADVICE_STEPS = 2  # buffers and overlap may hide in one step what each later one will wait for
_unfinished_reports: dict[RunReport, None] = {}  # the dict serves as an ordered set


class RunReport(Report):
    """Prints how the workers synchronize when a run starts, and the bytes and time spent when it ends.

    If :meth:`finish` is never called, the report is printed when the process exits. This object holds no
    reference that keeps a model alive.

    Attributes:
        optimizer: the description of the run's optimizer in the startup message.
        record: the measurements.
    """

    record_class = RunRecord

    def __init__(self, handler: SyncHandler, settings: Settings, trackers: Iterable[Any] = ()) -> None:
        super().__init__(handler, settings)
        self.record = self.record_class(handler, settings)
        self._state = handler.state
        self._trackers = trackers
        self._pid = os.getpid()

        # These attributes make up the startup message.
        self.optimizer = ""
        self._batch_description = ""
        self._has_estimated_step_ratio = False

        # These attributes serve method=auto.
        self._is_automatic = settings.method == AUTO
        self._details: list[str] = []
        self._announced_choice: Choice | None = None
        self._has_left_stock_job = False
        self._earlier_steps = 0  # before the checkpoint from which a Trainer has resumed

        self._has_printed_early_line = False
        self._has_advised = False
        self._metrics_and_text: tuple[Figures, str] | None = None

    @property
    def _is_reporting_rank(self) -> bool:
        return self._state.machines.is_reporter

    def _print_detail(self, text: str) -> None:
        """Print a message, or under ``method=auto`` keep it for the file."""
        if self._is_automatic:
            self._details.append(text)
        else:
            print_status(text)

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
            with log_errors_as_warnings():
                bits = "" if sharding else self._describe_bits_per_parameter(model, workers, hosts, device)
            if self._is_automatic:
                self._details.append(join_lines(line, optimizer))
                self._print_batch(self._batch_description)
            else:
                devices = f"Device: {self._state.devices}."
                print_startup_message(join_lines(line, optimizer, bits, self._batch_description, devices))
        self.record.start_traffic_accounting(device, count_traffic=workers > 1 and not sharding)

    def announce_batch(self, sentence: str) -> None:
        """Add a sentence on the global batch to the startup message, or print it if it has changed since."""
        if self.record.unit_of_rank and self._is_reporting_rank and sentence != self._batch_description:
            self._print_batch(sentence)
        self._batch_description = sentence

    def _print_batch(self, sentence: str) -> None:
        if not sentence:
            return
        spans_machines = self._state.spans_machines and not self.record.is_one_machine
        if self._is_automatic and spans_machines and not self.record.has_stock_job:
            # The user has never run this job on all machines, so its global batch is news.
            print_status(f"{PREFIX} {' '.join(sentence.split())}")
        self._print_detail(f"{PREFIX} {sentence}")

    def announce_loop_batch(self, accelerator: Accelerator, prepared: Iterable[object]) -> None:
        """Announce a loop's global batch, once the script prepares its first loader."""
        if self._state.has_trainer or self._batch_description:
            return
        handler = self.record.handler
        if handler is not None:
            self.announce_batch(
                describe_loop_batch(accelerator, self.record.settings, prepared, handler.config.workers)
            )

    def announce_optimizer(self, description: str) -> None:
        """Put the optimizer into the startup message, or on a line of its own if that is already out."""
        if self.record.unit_of_rank and self._is_reporting_rank and description != self.optimizer:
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
        handler = self.record.handler
        if (
            self._has_estimated_step_ratio
            or not self.record.unit_of_rank
            or handler is None
            or not handler.optimizers
        ):
            return
        self._has_estimated_step_ratio = True
        if self._is_reporting_rank and self.record.settings.strategy.switch_step is None:
            with log_errors_as_warnings():
                warning = self._describe_extra_steps_to_same_loss(handler, steps)
                if warning:
                    print_status(warning)

    def _describe_run(self, workers: int, processes: int, hosts: int, sharding: str) -> str:
        return describe_run(
            self.record.settings,
            workers,
            processes,
            hosts,
            sharding,
            self._state.nodes,
            self.record.is_one_machine,
        )

    def _describe_bits_per_parameter(
        self, model: nn.Module, workers: int, hosts: int, device: torch.device
    ) -> str:
        """Return a sentence on the gradient format's bits per parameter, and keep them for the report."""
        strategy = self.record.settings.strategy
        if hosts == 1 or not strategy.quantizes_gradients:
            return ""
        from hf_decentral.features.report.format_bits import FormatBits
        from hf_decentral.sync.allreduce.buckets import get_trainable_shapes

        # The shapes are reversed to match the order in which backward produces the gradients.
        shapes = dict(reversed(list(get_trainable_shapes(model).items())))
        if not shapes:
            return ""
        bits = FormatBits(shapes, workers, hosts, device.type == "cpu", self._state.is_fine_tuning)
        self.record.format_bits = bits
        return bits.describe(self.record.get_gradient_format())

    def _describe_extra_steps_to_same_loss(self, handler: SyncHandler, steps: int) -> str:
        has_neighbours = len(self._state.machines.hosts) > 1 or self._state.has_other_launches
        gossips = self.record.settings.strategy.uses_gossip and has_neighbours
        if not gossips and self.record.format_bits is None:
            return ""
        from hf_decentral.features.report import further_steps  # imported late, since it loads AccumAdam

        if gossips:
            return further_steps.describe_gossip_steps(handler, self.record.settings, steps)
        if self.record.settings.strategy.gradient_format == AUTO_FORMAT:
            return ""  # the extra steps are printed later, when the gradient format is chosen
        if self.record.format_bits is None or not self.record.knows_ratios_of_formats():
            return ""
        return further_steps.describe_format_steps(
            self.record.format_bits, self.record.get_gradient_format(), steps
        )

    def _announce_choice(self) -> None:
        """Print what ``method=auto`` has chosen, if that is another method than before."""
        record = self.record
        choice = self._state.choice
        earlier = self._announced_choice
        if not (self._is_automatic and record.unit_of_rank and self._is_reporting_rank):
            return
        if choice is None or not choice.is_final:
            return
        if earlier and (earlier.topology, earlier.averaging) == (choice.topology, choice.averaging):
            return
        self._announced_choice = choice
        if not is_stock_job(choice, record.is_sharded):
            self._has_left_stock_job = True

        with log_errors_as_warnings():
            from hf_decentral.features.report.auto_lines import describe_change, describe_choice

            is_assumed = record.is_ratio_assumed(choice.averaging, choice.topology)
            if earlier is None:
                lines = describe_choice(
                    choice,
                    self._state,
                    is_assumed=is_assumed,
                    is_sharded=record.is_sharded,
                    is_one_machine=record.is_one_machine,
                    has_stock_job=record.has_stock_job,
                    has_tried=record.has_tried,
                )
            else:
                step = self._earlier_steps + record.steps
                link = self._state.link
                lines = [describe_change(earlier, choice, step, link, is_assumed, record.is_sharded)]
            for line in lines:
                print_status(line)
                self._details.append(line)
            self._details.append(
                f"{PREFIX} That is topology={choice.topology} and averaging={choice.averaging}, "
                f"with a step ratio of {choice.step_ratio:g}."
            )

    # ---- measuring the steps ----

    def start_measuring_steps(self, began: float, device: torch.device) -> None:
        """Start counting the steps of a run that began at this ``time.perf_counter()``."""
        if self._tally.remote_workers is not None:
            atexit.unregister(_print_pending_reports_at_exit)
            atexit.register(_print_pending_reports_at_exit)
            if self not in _unfinished_reports and self._state.spans_machines:
                self._has_printed_early_line = False
                self._tally.on_step = self._end_step
                self.record.start_timing_steps(began, device)
            _unfinished_reports[self] = None
        if self._tally.clock is not None and not self.record.steps:
            self._tally.clock.end_lap("start")
        self._announce_choice()

    def follow_handler(self, handler: SyncHandler) -> None:
        """Read the handler that has replaced the run's earlier one."""
        self.record.follow_handler(handler)

    def follow_method(self, settings: Settings) -> None:
        """Follow a run that has changed its method to that of these settings."""
        self.record.follow_method(settings)

    def call_at_end(self, callback: Callable[[], None]) -> None:
        """Call a function before a process publishes its final totals, and on rank 0 once it has them."""
        self.record.on_end = callback

    def record_global_step(self, step: int) -> None:
        """Note a Trainer's count of finished steps, which includes those before its checkpoint."""
        self._earlier_steps = step - self.record.steps

    def _end_step(self) -> None:
        """End a step, and say once where the time of the first steps has gone."""
        self.record.end_step()
        self._announce_choice()
        clock = self._tally.clock
        choice = self._state.choice
        if clock is None or self.record.handler is None or self._is_automatic or self._has_printed_early_line:
            return
        if not clock.recent or (choice is not None and not choice.is_final):
            return
        if len(clock.recent) <= _FIRST_ADVICE_STEPS and not self._has_advised:
            with log_errors_as_warnings():
                self._advise_at_once(clock.recent[-1])
        if self.record.steps >= EARLY_STEP and len(clock.recent) >= EARLY_SAMPLES:
            self._has_printed_early_line = True
            with log_errors_as_warnings():
                from hf_decentral.features.report.final_report import format_early_line

                summary = self.record.build_run_summary("early")
                if summary.times is not None:
                    print_status(format_early_line(summary, clock.recent))

    def _advise_at_once(self, step: JobTimes) -> None:
        """Advise ``method=auto`` after a usual step that waited for the link, since it may take minutes."""
        is_choosing_topology = (
            self.record.settings.has_auto_topology and self._tally.get_step_count() == self.record.steps
        )
        if is_choosing_topology or list_choices(self.record.get_gradient_format()):
            return
        from hf_decentral.features.report.advice import advise_on_link

        advice = advise_on_link(self.record.build_run_summary("early"), step)
        if advice:
            self._has_advised = True
            print_status(f"{PREFIX} {advice}.")

    # ---- the final report ----

    def finish(self, log: bool = True) -> Figures:
        """On rank 0, print and return the time and traffic metrics of the steps since the last report.

        All processes should call it, but it is not collective, and it never raises.
        """
        self._announce_choice()
        figures = self.compute_metrics()
        with log_errors_as_warnings():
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
            with log_errors_as_warnings():
                from hf_decentral.features.report.final_report import format_report
                from hf_decentral.features.report.summary import compute_run_metrics

                if not self._tally.get_totals().steps:
                    return {}
                self._announce_choice()
                summary = self.record.end_run()
                if summary is not None:
                    figures = compute_run_metrics(summary)
                    text = format_report(summary, figures)
                    if self._is_automatic:
                        text = self._end_automatic_run(summary, text, figures)
                    prefixed = {_KEY_PREFIX + name: value for name, value in figures.items()}
                    self._metrics_and_text = prefixed, text
        return self._metrics_and_text[0]

    def _end_automatic_run(self, summary: RunSummary, report: str, figures: Figures) -> str:
        """Write the details to their file, and return the last line. A stock job has neither."""
        from hf_decentral.features.report.auto_lines import describe_saving, name_method

        choice = self._state.choice
        is_trying = choice is None or not choice.is_final
        if not is_trying and not self._has_left_stock_job:
            figures.pop("speedup", None)
            if self.record.has_stock_job:  # the run is the user's own job
                figures["speedup"] = 1.0
            return ""

        sentences = [PREFIX]
        if self._has_left_stock_job and summary.gain is not None:
            sentences.append(describe_saving(summary.gain, self.record.has_stock_job))
        else:
            figures.pop("speedup", None)
        if is_trying:
            method = name_method(*self.record.get_method())
            sentences.append(f"The run ended on {method}, before `auto` had finished trying methods.")
        line = " ".join([*sentences, f"Device: {summary.devices}."])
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
        self._tally.on_step = None
        _unfinished_reports.pop(self, None)
        if not _unfinished_reports:
            atexit.unregister(_print_pending_reports_at_exit)


def finish_reports() -> None:
    """Print the end-of-run report of every run in this process that has not printed it yet."""
    for report in list(_unfinished_reports):
        report.finish()


def _print_pending_reports_at_exit() -> None:
    """Print the pending end-of-run reports when the process exits, unless an error ended it."""
    if not hasattr(sys, "last_value"):
        finish_reports()
