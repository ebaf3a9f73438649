"""A Trainer callback that writes ``metrics.jsonl``, which ``hf-decentral report`` reads."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from transformers import TrainerCallback

from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.tools.experiments.meter import ThroughputMeter
from hf_decentral.tools.experiments.run_folder import append_metrics, mark_unfinished, truncate_metrics

_COLUMNS = {
    "loss": "train_loss",
    "eval_loss": "val_loss",
    "learning_rate": "learning_rate",
    "consensus_distance": "consensus_distance",
}
_SCORE_PREFIX = "test_"


class StepTimer(TrainerCallback):
    """Times a Trainer's steps, without evaluations and checkpoints."""

    def __init__(self, plugin: DecentralizedPlugin) -> None:
        self.meter = ThroughputMeter(plugin)
        self._is_running = False

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Start timing training steps, unless the timer is already running."""
        if not self._is_running:
            self.meter.start(state.global_step)
            self._is_running = True

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Pause the timer before an evaluation or checkpoint; before a log entry, only update its totals."""
        pauses = control.should_evaluate or control.should_save or control.should_training_stop
        if self._is_running and pauses:
            self.meter.stop(state.global_step)
            self._is_running = False
        elif self._is_running and control.should_log:
            self.meter.update_totals(state.global_step)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Pause the timer before the evaluation or checkpoint at the end of an epoch."""
        self.on_step_end(args, state, control)

    def on_unscheduled_save(self, args: Any, state: Any, control: Any) -> None:
        """Pause the timer before the checkpoint that a signal has asked for."""
        self.on_step_end(args, state, control)


class MetricsLogCallback(StepTimer):
    """A Trainer callback that times steps and appends a line to metrics.jsonl for every log entry, validation
    and checkpoint.

    It adds up ``network_bytes`` over the workers, so all of them must log together.
    """

    def __init__(self, plugin: DecentralizedPlugin) -> None:
        super().__init__(plugin)
        self._gathered_step = 0

    def begin(self, args: Any, state: Any) -> None:
        """Start metrics.jsonl; a resumed run keeps the lines and totals up to its checkpoint."""
        if state.is_world_process_zero:
            mark_unfinished(Path(args.output_dir))
            self.meter.restore_totals(truncate_metrics(Path(args.output_dir), state.global_step))

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Create metrics.jsonl, or truncate it to the checkpoint from which the run resumes."""
        self.begin(args, state)

    def on_log(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Append the logged losses or scores to metrics.jsonl."""
        values = {}
        for name, value in kwargs["logs"].items():
            if name in _COLUMNS:
                values[_COLUMNS[name]] = value
            elif name.startswith(_SCORE_PREFIX):
                values[name.removeprefix(_SCORE_PREFIX)] = value
        if values:
            self._append_metrics_line(args, state, values)

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Append the elapsed time and sent bytes to metrics.jsonl, so that a resumed run continues counting
        from them.
        """
        self._append_metrics_line(args, state, {})

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Add up the bytes between machines, for a summary of the run."""
        self.meter.gather()

    def _append_metrics_line(self, args: Any, state: Any, values: Mapping[str, Any]) -> None:
        if self._gathered_step != state.global_step:
            self._gathered_step = state.global_step
            self.meter.gather()
        if state.is_world_process_zero:
            totals = self.meter.get_time_and_byte_totals()
            append_metrics(Path(args.output_dir), {"step": state.global_step, **totals, **values})
