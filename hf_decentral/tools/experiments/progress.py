"""Follow a running training script through its metrics.jsonl."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator
from contextlib import contextmanager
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
        steps = run_state.settings.get("max_steps", "")
        name = TextColumn(
            f"run {len(self._durations) + 1} of {self._runs}: {{task.description:<22}}", markup=False
        )
        trains = catalog.get_variant(run_state.job.variant).requires_training
        count = MofNCompleteColumn() if trains else TextColumn("evaluating")
        ended = Event()

        def poll() -> None:
            line = read_last_metrics(run_state.job.folder)
            # A run with a time limit logs its estimated number of steps. None keeps the total.
            progress.update(task, completed=line.get("step", 0), total=line.get("planned_steps"))

        def watch() -> None:
            while not ended.wait(POLL_SECONDS):
                poll()

        with Progress(name, BarColumn(), count, TimeElapsedColumn(), self, console=self._console) as progress:
            task = progress.add_task(title, total=int(steps) if steps.isdigit() and trains else None)
            watcher = Thread(target=watch, daemon=True)
            watcher.start()
            try:
                yield
            finally:
                ended.set()
                watcher.join()
            poll()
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
