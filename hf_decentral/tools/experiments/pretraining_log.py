"""Record a pretraining run: its progress bar, metrics.jsonl, checkpoints and summary.json."""

from __future__ import annotations

import logging
import math
import statistics
import sys
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from fractions import Fraction
from functools import partial
from pathlib import Path
from typing import Any

import torch
from tqdm import tqdm

from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.tools.experiments.compare import add_time_to_baseline_loss, describe_methods_vs_baseline
from hf_decentral.tools.experiments.meter import ThroughputMeter
from hf_decentral.tools.experiments.results import MethodRuns, read_run
from hf_decentral.tools.experiments.run_folder import RunFolder, check_loss, mark_unfinished
from hf_decentral.tools.experiments.run_length import TrainingDuration
from hf_decentral.tools.experiments.script_process import describe_averaging, describe_optimizer
from hf_decentral.trainer.consensus import estimate_consensus_distance

logger = logging.getLogger(__name__)

Validation = Callable[[], Mapping[str, float]]


@dataclass
class Run:
    """How far a run has come. Checkpoints store this class's name, so it must not change."""

    duration: TrainingDuration
    batches: Any
    meter: ThroughputMeter
    step: int = 0
    other_hosts_steps: int = 0  # with a lighthouse, the sum of the steps that the other live hosts took

    def state_dict(self) -> dict[str, Any]:
        """Return the step, data position and timings, which each worker saves in a checkpoint."""
        return {
            "step": self.step,
            "other_steps": self.other_hosts_steps,
            "length": self.duration.state_dict(),
            "batches": self.batches.state_dict(),
            **self.meter.get_time_and_byte_totals(),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from what :meth:`state_dict` returned."""
        self.step = state["step"]
        self.other_hosts_steps = state.get("other_steps", 0)
        self.duration.load_state_dict(state.get("length", {}), self.step)
        self.meter.restore_totals(state)
        self.meter.start(self.step)
        self.batches.load_state_dict(state["batches"])


class PretrainingLog:
    """Counts a run's steps, tokens and seconds, and logs, validates and saves at the steps that are due.

    All workers must call its methods, since they gather the workers' figures.

    Args:
        batches: this worker's training batches, whose position a checkpoint stores.
        step_tokens: the tokens in a step of all processes that were launched together.
    """

    def __init__(
        self,
        settings: Any,
        folder: RunFolder,
        duration: TrainingDuration,
        batches: Any,
        scheduler: Any,
        step_tokens: Fraction,
    ) -> None:
        self._settings = settings
        self._folder = folder
        self._plugin: DecentralizedPlugin = folder.plugin
        self._duration = duration
        self._scheduler = scheduler
        self._step_tokens = step_tokens
        self.meter = ThroughputMeter(self._plugin)
        self.run = Run(duration, batches, self.meter)
        self._unlogged_losses: list[torch.Tensor] = []
        self._last_line: dict[str, Any] = {}

    def open(self) -> None:
        """Start the clock and the progress bar, and continue metrics.jsonl from the current step."""
        is_main_process = self._plugin.accelerator.is_main_process
        self._last_line = self._folder.start_metrics_log(self.run.step)
        if is_main_process and not self.is_finished:
            mark_unfinished(self._folder.output)
        self._bar = _create_progress_bar(self._duration.total, self.run.step, visible=is_main_process)
        self._unlogged_losses.clear()
        self.meter.start(self.run.step)

    def close(self) -> None:
        """Close the progress bar."""
        self._bar.close()

    @property
    def is_finished(self) -> bool:
        """Whether the run has taken all its steps."""
        return self.run.step >= self._duration.total

    @property
    def is_checkpoint_step(self) -> bool:
        """Whether ``--save_every`` asks for a checkpoint of the current step."""
        interval: int = self._settings.save_every
        return interval > 0 and self.run.step % interval == 0

    def count_step(self, step: int, loss: torch.Tensor) -> None:
        """Record that ``step`` steps are done. The loss stays on its device until a line is logged."""
        self.run.step = step
        self._unlogged_losses.append(loss)
        self.run.other_hosts_steps += self._count_live_hosts() - 1
        self._duration.update_total_steps(step, self.meter, self._plugin.handler.gather)
        self._bar.total = self._duration.total
        self._bar.update(step - self._bar.n)

    def log_and_save(self, validate: Validation) -> None:
        """Log, validate and save if the current step is due. The clock stops for the last two."""
        should_validate = self._duration.should_validate(self.run.step)
        should_log = should_validate or self.run.step % self._settings.log_every == 0
        pauses_clock = should_validate or self.is_checkpoint_step
        if pauses_clock and self._plugin.gossips and not self.is_finished:
            # Averaging the weights on a slow link could outlast the grace period of a signal.
            self._plugin.exit_if_preempted(partial(self._save_before_exit, should_log))
        if pauses_clock:
            self.meter.stop(self.run.step)
        elif should_log:
            self.meter.update_totals(self.run.step)
        if should_log:
            line = self._collect_metrics()
            # One batch may overflow without harm, so the validation decides whether the run has diverged.
            # An elastic run repairs a host's weights, and is judged only at its end.
            may_stop = self.is_finished or not self._plugin.elastic
            if should_validate or (may_stop and not math.isfinite(line["train_loss"])):
                line.update(validate())
            self._write_line(line)
            if may_stop and "val_loss" in line:
                check_loss(line["val_loss"], self.run.step, "--lr")
        if self.is_checkpoint_step:
            self._save_checkpoint()
        if pauses_clock:
            self.meter.start(self.run.step)

    def exit_if_preempted(self) -> None:
        """Save and exit if a worker has received SIGTERM or Ctrl-C. Call it after :meth:`log_and_save`."""
        if self.is_finished:
            return
        if self.is_checkpoint_step:
            self._plugin.exit_if_preempted(self._find_checkpoint_before_exit)
        else:
            self._plugin.exit_if_preempted(partial(self._save_before_exit, should_log=False))

    def _save_before_exit(self, should_log: bool) -> Path:
        self.close()
        self.meter.stop(self.run.step)
        if should_log and self._unlogged_losses:
            self._write_line(self._collect_metrics())
        return self._save_checkpoint()

    def _find_checkpoint_before_exit(self) -> Path:
        self.close()
        return self._folder.list_checkpoints()[-1]

    def _save_checkpoint(self) -> Path:
        self.meter.gather()  # the saved totals count the bytes of all workers
        return self._folder.save_checkpoint(self.run.step)

    def _count_live_hosts(self) -> int:
        """Return the number of separately launched hosts that are training: 1 without a lighthouse."""
        return len(self._plugin.elastic.slots) if self._plugin.elastic else 1

    def _collect_metrics(self) -> dict[str, Any]:
        """Return a line of metrics.jsonl for the steps since the last one."""
        loss = torch.stack(self._unlogged_losses).mean().item()
        all_losses = self.meter.gather(loss)  # this also adds up the bytes between machines
        live_step_tokens = float(self._step_tokens * self._count_live_hosts())
        line = {
            "step": self.run.step,
            "tokens": int((self.run.step + self.run.other_hosts_steps) * self._step_tokens),
            **self.meter.get_time_and_byte_totals(),
            "train_loss_worker": loss,
            "train_loss": statistics.fmean(all_losses),
            "learning_rate": self._scheduler.get_last_lr()[0],
            "tokens_per_second": live_step_tokens * self.meter.steps_per_second,
            "consensus_distance": estimate_consensus_distance(self._plugin),
        }
        if self._settings.max_seconds:
            line["planned_steps"] = self._duration.total
        return line

    def _write_line(self, line: dict[str, Any]) -> None:
        self._folder.log_metrics(line)
        self._bar.set_postfix({name: line[name] for name in line if name.endswith("loss")}, refresh=False)
        self._unlogged_losses.clear()
        self._last_line = line

    def write_summary(
        self, identity: Mapping[str, str], parameters: int, hyperparameters: Mapping[str, Any]
    ) -> None:
        """Write summary.json, and print the result. Only the main process calls this method."""
        plugin = self._plugin
        summary = dict(self._last_line)
        if "val_loss" not in summary:
            logger.warning("There is no summary.json, because step %d has no val_loss.", self.run.step)
            return
        if not plugin.gossips and not summary.get("waited_seconds"):
            summary["waited_seconds"] = None  # torch's own All-Reduce does not measure it
        summary.update(
            task="gpt2",
            identity=identity,
            topology=plugin.topology,
            averaging=describe_averaging(plugin, self._settings.powersgd_rank),
            optim=describe_optimizer(plugin, self._settings.optim),
            workers=plugin.workers * self._count_live_hosts(),
            device=plugin.handler.state.devices,
            steps=self.run.step,
            step_seconds=self.meter.step_seconds or summary.get("seconds", 0) / self.run.step,
            parameters=parameters,
            settings=asdict(self._settings),
            hyperparameters=hyperparameters,
        )
        self._folder.write_json("summary.json", summary)

        baseline = self._settings.baseline
        paths = [Path(baseline or self._folder.output), self._folder.output]
        methods = [MethodRuns([read_run(path, str(path))]) for path in paths]
        add_time_to_baseline_loss(methods)
        summary = methods[-1].runs[0].summary
        self._folder.write_json("summary.json", summary)
        loss = summary["val_loss"] or math.nan  # not finite: null in JSON
        seconds = summary["seconds"]
        lines = [
            f"Validation loss {loss:.4f} after {summary['steps']} steps, {seconds:.0f} s of training.",
            *(describe_methods_vs_baseline(methods) if baseline else ()),
            f"Next: hf-decentral report {' '.join(map(str, dict.fromkeys(paths)))}",
        ]
        print("\n".join(lines))  # noqa: T201


def _create_progress_bar(total: int, step: int, visible: bool) -> tqdm[Any]:
    """Return a progress bar of steps. In a log file it prints a short line now and then instead."""
    line = "{n_fmt} of {total_fmt} steps, {remaining} left{postfix}\n"
    style: dict[str, Any] = (
        {} if sys.stderr.isatty() else {"bar_format": line, "mininterval": 20, "maxinterval": 60}
    )
    return tqdm(total=total, initial=step, disable=not visible, unit="step", **style)
