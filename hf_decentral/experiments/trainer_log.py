"""A Trainer callback that writes ``metrics.jsonl``, which ``hf-decentral report`` reads."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hf_decentral.experiments.run_folder import append_metrics, mark_unfinished, truncate_metrics
from hf_decentral.trainer.consensus import StepTimer

_COLUMNS = {
    "loss": "train_loss",
    "eval_loss": "val_loss",
    "learning_rate": "learning_rate",
    "consensus_distance": "consensus_distance",
}


class MetricsLogCallback(StepTimer):
    """A Trainer callback that times steps and appends a line to metrics.jsonl for every log entry, validation
    and checkpoint.
    """

    def begin(self, args: Any, state: Any) -> None:
        """Start metrics.jsonl; a resumed run keeps the lines and totals up to its checkpoint."""
        if state.is_world_process_zero:
            mark_unfinished(Path(args.output_dir))
            self.meter.restore_totals(truncate_metrics(Path(args.output_dir), state.global_step))

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Create metrics.jsonl, or truncate it to the checkpoint from which the run resumes."""
        self.begin(args, state)

    def on_log(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Append the logged training or validation loss to metrics.jsonl."""
        values = {_COLUMNS[name]: value for name, value in kwargs["logs"].items() if name in _COLUMNS}
        if values:
            self._append_metrics_line(args, state, values)

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Append the elapsed time and sent bytes to metrics.jsonl, so that a resumed run continues counting
        from them.
        """
        self._append_metrics_line(args, state, {})

    def _append_metrics_line(self, args: Any, state: Any, values: Mapping[str, Any]) -> None:
        if state.is_world_process_zero:
            line = {"step": state.global_step, **self.meter.get_time_and_byte_totals(), **values}
            append_metrics(Path(args.output_dir), line)
