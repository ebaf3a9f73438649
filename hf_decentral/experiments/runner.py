"""Run an experiment job by job, and report it: the code behind ``reproduce`` and ``demo``."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from threading import Event, Thread

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from hf_decentral import files
from hf_decentral.bench.launch import ended_in_order
from hf_decentral.errors import LaunchError
from hf_decentral.experiments import catalog, launchers, report
from hf_decentral.experiments.experiment import Experiment
from hf_decentral.experiments.launchers import LocalLauncher
from hf_decentral.experiments.results import last_metrics, read_run
from hf_decentral.experiments.resume import LOG, RunState
from hf_decentral.text.metrics import wordnet_warning

COMMANDS = "commands.sh"
POLL_SECONDS = 0.5
_OPTIMIZERS = {name.lower(): name for name in ("Adam", "AdamW", "AccumAdam", "AccumAdamW")}


@dataclass(frozen=True)
class Runner:
    """Trains the unfinished runs of an experiment, and writes its table, plot and JSON.

    Attributes:
        reuse: keep finished runs that have the same settings. If False, every run is trained again.
        overwrite: replace runs that have other settings, instead of refusing them.
        with_paper: show the published figures too.
    """

    experiment: Experiment
    console: Console
    png: Path
    json: Path | None
    reuse: bool = True
    overwrite: bool = False
    with_paper: bool = True

    def run(self) -> None:
        """Train and report; for several hosts, write the commands until all runs are finished."""
        for path in filter(None, (self.png, self.json)):
            files.check_writable(path)
        self._note_edited_copies()
        if self.experiment.hosts > 1:
            self._run_on_cluster()
            return
        link = self.experiment.link
        with ended_in_order(), ExitStack() as stack:
            launcher = self._launcher(stack)
            computed = self._is_computed(launcher)
            about = self._about(launcher.platform) + (f", times computed for {link}" if computed else "")
            self._say(about)
            pending = self._pending(launcher.platform, computed)
            self._warn_of_wordnet(pending)
            self._preflight(pending, offline=launcher.emulated is not None)
            for state in pending:
                self._train(state, launcher)
        self._report(about, computed)

    def dry_run(self) -> None:
        """Print the commands of the unfinished runs, and write nothing."""
        self._note_edited_copies()
        if self.experiment.hosts > 1:
            self._say(self._cluster_script(self._pending(self._cluster)))
            return
        with ExitStack() as stack:
            launcher = self._launcher(stack)
            self._say(f"# {self._about(launcher.platform)}")
            if launcher.emulated is not None:
                self._say("# Each command is started once per emulated host, with torchrun's variables.")
            for state in self._pending(launcher.platform, self._is_computed(launcher)):
                self._say(shlex.join(launcher.command(self._script(state))))

    def _say(self, text: str) -> None:
        self.console.out(text, highlight=False)

    def _note_edited_copies(self) -> None:
        """Say so if the working folder has edited copies from ``hf-decentral init``, which are not used."""
        experiment = self.experiment
        advice = {catalog.TASKS[experiment.task].script: "launch it yourself and use `hf-decentral report`"}
        if experiment.recipe is None:
            advice[f"recipes/{experiment.defaults.recipe}"] = "pass it to `reproduce` as --recipe"
        for name, instead in advice.items():
            copy = Path("scripts", name)
            if copy.is_file() and copy.read_bytes() != catalog.find("scripts", name).read_bytes():
                self._say(f"# Your {copy} differs from the installed one and is not used; {instead}.")

    def _warn_of_wordnet(self, pending: Sequence[RunState]) -> None:
        if pending and self.experiment.task == "translation":
            warning = wordnet_warning(pending[0].settings.get("wordnet"))
            if warning:
                self._say(f"# {warning}")

    def _is_computed(self, launcher: LocalLauncher) -> bool:
        """Return whether a link was asked for that cannot be emulated here."""
        return self.experiment.link != "none" and launcher.emulated is None

    def _about(self, platform: str) -> str:
        return f"{self.experiment.recipe_file.stem}, {self.experiment.workers} workers on {platform}"

    def _script(self, state: RunState) -> list[str]:
        return [*self.experiment.script_command(state.job), *state.resume_flags()]

    def _launcher(self, stack: ExitStack) -> LocalLauncher:
        workers, link = self.experiment.workers, self.experiment.link
        if link == "none":
            import torch

            gpus = torch.cuda.device_count()
            if 0 < gpus < workers:
                self._say(f"# {workers} workers need a GPU each and there are {gpus}, so they train on CPUs.")
            self._say("# There is no slow network, so the times show no gain; --link 200mbit emulates one.")
            return LocalLauncher(workers, gpus=gpus >= workers)
        try:
            return LocalLauncher(workers, emulated=launchers.emulate(stack, link, workers))
        except LaunchError as error:
            self._say(f"# No network can be emulated here. {str(error).splitlines()[0]}")
            return LocalLauncher(workers)

    def _pending(self, platform: str, computed: bool = False) -> list[RunState]:
        """Return the runs to train, having checked the folders of all."""
        pending = []
        for job in self.experiment.jobs(computed):
            state = RunState(self.experiment, job, platform)
            if self.reuse and not self.overwrite:
                state.check()
            if self.reuse and state.finished and not state.changes():
                self._say(f"# {job.folder.name} is finished already")
            else:
                pending.append(state)
        return pending

    def _prepare(self, state: RunState) -> None:
        # The index must never describe a mix of old and new runs.
        (self.experiment.output_dir / report.INDEX).unlink(missing_ok=True)
        state.prepare(self.overwrite)

    def _preflight(self, pending: Sequence[RunState], offline: bool) -> None:
        """Check variants' own flags before the baseline trains, and download what emulated hosts cannot."""
        own_flags = self.experiment.variant_flags
        distinct = {state.job.variant if state.job.variant in own_flags else "": state for state in pending}
        for name, state in distinct.items():
            if name or (offline and _may_need_hub(state)):
                log = state.job.folder / LOG
                files.check_writable(log)
                self._say(f"# Checking flags and preparing data; see {log}")
                launchers.prepare(self.experiment.script_command(state.job), log)

    def _train(self, state: RunState, launcher: LocalLauncher) -> None:
        self._prepare(state)
        launcher = replace(launcher, save_on_signal=self.reuse)  # a demo always starts from step 0
        with _progress(self.console, state):
            launcher.run(self._script(state), state.job.folder / LOG)

    @property
    def _cluster(self) -> str:
        return f"{self.experiment.hosts} hosts"

    def _cluster_script(self, pending: Sequence[RunState]) -> str:
        commands = [self._script(state) for state in pending]
        return launchers.cluster_script(commands, self.experiment.workers, self.experiment.hosts)

    def _run_on_cluster(self) -> None:
        pending = self._pending(self._cluster)
        for state in pending:
            self._prepare(state)
        script, path = self._cluster_script(pending), self.experiment.output_dir / COMMANDS
        files.write_text(path, script)
        if pending:
            self._say(
                f"{script}\n# Saved as {path}. Afterwards repeat this command to continue or to report."
            )
        else:
            self._report(self._about(self._cluster), computed=False)

    def _report(self, about: str, computed: bool) -> None:
        output, jobs, link = self.experiment.output_dir, self.experiment.jobs(), self.experiment.link
        groups = []
        for name in self.experiment.variants:
            folders = [job.folder for job in jobs if job.variant == name]
            optim = read_run(folders[0]).get("optim")
            groups.append(
                (catalog.variant(name).label.replace("{optim}", _OPTIMIZERS.get(optim, optim)), folders)
            )
        report.write_index(
            output, groups, about=about, link=link, computed=computed, with_paper=self.with_paper
        )
        comparison = report.load([output])
        files.write_json(self.json, comparison.as_dict())
        comparison.show(self.console)
        if find_spec("matplotlib"):
            comparison.plot(self.png)
            self._say(f"plot: {self.png}")
        else:
            self._say("no plot: pip install 'hf-decentral[report]' installs matplotlib")
        if self.json is not None:
            self._say(f"JSON: {self.json}")
        self._say(f"logs and models: {output}")


def _may_need_hub(state: RunState) -> bool:
    named = any(name in state.settings for name in ("model", "dataset", "dataset_name"))
    return named or not state.settings.get("tokenizer", "bpe:").startswith("bpe:")


@contextmanager
def _progress(console: Console, state: RunState) -> Iterator[None]:
    """Show a progress bar that follows the run's metrics.jsonl."""
    folder, steps = state.job.folder, state.settings.get("max_steps", "")
    name = TextColumn("{task.description:<22}", markup=False)
    count = MofNCompleteColumn() if catalog.variant(state.job.variant).trains else TextColumn("evaluating")
    with Progress(name, BarColumn(), count, TimeElapsedColumn(), console=console) as progress:
        task = progress.add_task(folder.name, total=int(steps) if steps.isdigit() else None)
        with following(folder, partial(progress.update, task)):
            yield


@contextmanager
def following(folder: Path, update: Callable[..., None]) -> Iterator[None]:
    """Call ``update(completed=steps)`` regularly while a run writes to this folder, and once afterwards.

    A run with a time limit also passes ``total``, its current estimate.
    """
    ended = Event()

    def poll() -> None:
        line = last_metrics(folder)
        total = {"total": line["planned_steps"]} if "planned_steps" in line else {}
        update(completed=line.get("step", 0), **total)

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
