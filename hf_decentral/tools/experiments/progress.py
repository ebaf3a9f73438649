"""Follow a running training script through its metrics.jsonl."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from threading import Event, Thread

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from hf_decentral.tools.experiments import catalog
from hf_decentral.tools.experiments.results import read_last_metrics
from hf_decentral.tools.experiments.resume import RunFolderState

POLL_SECONDS = 0.5


@contextmanager
def show_progress(console: Console, run_state: RunFolderState, title: str) -> Iterator[None]:
    """Show a progress bar that follows the run's metrics.jsonl."""
    folder, steps = run_state.job.folder, run_state.settings.get("max_steps", "")
    name = TextColumn("{task.description:<22}", markup=False)
    count = (
        MofNCompleteColumn()
        if catalog.get_variant(run_state.job.variant).requires_training
        else TextColumn("evaluating")
    )
    with Progress(name, BarColumn(), count, TimeElapsedColumn(), console=console) as progress:
        task = progress.add_task(title, total=int(steps) if steps.isdigit() else None)
        with poll_training_progress(folder, partial(progress.update, task)):
            yield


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
