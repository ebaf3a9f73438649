"""What the pretraining script prints: its progress, and its result."""

from __future__ import annotations

import math
import sys
from pathlib import Path
from typing import Any

from tqdm import tqdm

from hf_decentral.tools.experiments.compare import add_time_to_baseline_loss, describe_methods_vs_baseline
from hf_decentral.tools.experiments.results import read_run
from hf_decentral.tools.experiments.run_folder import RunFolder


def create_progress_bar(total: int, step: int, visible: bool) -> tqdm[Any]:
    """Return a progress bar of steps. In a log file it prints a short line now and then instead."""
    line = "{n_fmt} of {total_fmt} steps, {remaining} left{postfix}\n"
    style: dict[str, Any] = (
        {} if sys.stderr.isatty() else {"bar_format": line, "mininterval": 20, "maxinterval": 60}
    )
    return tqdm(total=total, initial=step, disable=not visible, unit="step", **style)


def complete_summary(folder: RunFolder, baseline: str | None) -> str:
    """Add the time to the baseline's loss to a finished run's summary.json; return its result as text."""
    paths = [Path(baseline or folder.output), folder.output]
    runs = [read_run(path, str(path)) for path in paths]
    add_time_to_baseline_loss(runs)
    summary = runs[-1].summary
    folder.write_json("summary.json", summary)
    loss = summary["val_loss"] or math.nan  # not finite: null in JSON
    lines = [
        f"Validation loss {loss:.4f} after {summary['steps']} steps, {summary['seconds']:.0f} s of training.",
        *(describe_methods_vs_baseline(runs) if baseline else ()),
        f"Next: hf-decentral report {' '.join(map(str, dict.fromkeys(paths)))}",
    ]
    return "\n".join(lines)


def describe_preparation(data: str, commit: str | None) -> str:
    """Return the last line of ``--prepare_only``, with the flag that makes a run use this very data."""
    line = f"Prepared {data}."
    if commit:
        line += f" To train on this commit, give --dataset_revision {commit}."
    return line
