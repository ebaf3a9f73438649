"""Follow a running training script through its metrics.jsonl."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from threading import Event, Thread

from rich.console import Console
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    ProgressColumn,
    Task,
    TextColumn,
    TimeElapsedColumn,
)
from rich.text import Text

from hf_decentral.tools.experiments import catalog
from hf_decentral.tools.experiments.results import read_last_metrics
from hf_decentral.tools.experiments.resume import RunFolderState

POLL_SECONDS = 0.5


class ExperimentProgress(ProgressColumn):
    """Shows a progress bar for each of an experiment's runs, and is the bars' column of the time left."""

    def __init__(self, console: Console, runs: int) -> None:
        super().__init__()
        self._console = console
        self._runs = runs
        self._durations: list[float] = []  # of the finished runs, in seconds

    @contextmanager
    def follow(self, run_state: RunFolderState, title: str) -> Iterator[None]:
        """Show the next run's bar, which follows its metrics.jsonl."""
        folder = run_state.job.folder
        steps = run_state.settings.get("max_steps", "")
        name = TextColumn(
            f"run {len(self._durations) + 1} of {self._runs}: {{task.description:<22}}", markup=False
        )
        trains = catalog.get_variant(run_state.job.variant).requires_training
        count = MofNCompleteColumn() if trains else TextColumn("evaluating")
        with Progress(name, BarColumn(), count, TimeElapsedColumn(), self, console=self._console) as progress:
            task = progress.add_task(title, total=int(steps) if steps.isdigit() and trains else None)
            with poll_training_progress(folder, partial(progress.update, task)):
                yield
        self._durations.append(progress.tasks[0].elapsed or 0)

    def render(self, task: Task) -> Text:
        """Return the time that this run and the later ones still need, once the run's speed is known."""
        if task.elapsed is None or task.time_remaining is None:
            return Text()
        mean_duration = statistics.fmean([*self._durations, task.elapsed + task.time_remaining])
        seconds = task.time_remaining + (self._runs - len(self._durations) - 1) * mean_duration
        if not seconds:
            return Text()
        minutes = math.ceil(seconds / 60)
        return Text(f"about {minutes} min left" if minutes < 120 else f"about {minutes / 60:,.0f} h left")


@contextmanager
def poll_training_progress(folder: Path, on_progress: Callable[..., None]) -> Iterator[None]:
    """Return a context that polls the metrics.jsonl in ``folder`` and calls ``on_progress(completed=steps)``,
    regularly and once on exit.

    For a run with a time limit it also passes ``total``, the estimated number of steps.
    """
    ended = Event()

    def poll() -> None:
        line = read_last_metrics(folder)
        total = {"total": line["planned_steps"]} if "planned_steps" in line else {}
        on_progress(completed=line.get("step", 0), **total)

    def watch() -> None:
        while not ended.wait(POLL_SECONDS):
            poll()

    watcher = Thread(target=watch, daemon=True)
    watcher.start()
    try:
        yield
    finally:
        ended.set()
        watcher.join()
    poll()
