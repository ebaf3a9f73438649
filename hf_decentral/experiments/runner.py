"""Run an experiment job by job and report its results; this implements ``reproduce`` and ``demo``."""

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

from hf_decentral.bench.launch import exit_on_signals
from hf_decentral.errors import LaunchError
from hf_decentral.experiments import catalog, launchers, report
from hf_decentral.experiments.experiment import Experiment
from hf_decentral.experiments.launchers import LocalLauncher
from hf_decentral.experiments.results import read_last_metrics, read_run
from hf_decentral.experiments.resume import LOG, RunFolderState
from hf_decentral.text.metrics import get_meteor_unavailable_warning
from hf_decentral.utils import files

COMMANDS = "commands.sh"
POLL_SECONDS = 0.5
_OPTIMIZERS = {name.lower(): name for name in ("Adam", "AdamW", "AccumAdam", "AccumAdamW")}


@dataclass(frozen=True)
class ExperimentRunner:
    """Trains the unfinished runs of an experiment, and writes its table, plot and JSON.

    Attributes:
        reuse: keep finished runs that have the same settings. If False, every run is trained again.
        overwrite: replace runs that have other settings, instead of refusing them.
        with_paper: show the paper's published results too.
    """

    experiment: Experiment
    console: Console
    png: Path
    json: Path | None
    reuse: bool = True
    overwrite: bool = False
    with_paper: bool = True

    def run(self) -> None:
        """Train the unfinished runs and report. For several hosts, write a script that runs them instead."""
        for path in filter(None, (self.png, self.json)):
            files.check_writable(path)
        self._warn_about_edited_scripts()
        if self.experiment.hosts > 1:
            self._run_on_cluster()
            return
        link = self.experiment.link
        with exit_on_signals(), ExitStack() as stack:
            launcher = self._create_launcher(stack)
            computed = self._must_estimate_transfer_times(launcher)
            about = self._describe_setup(launcher.hardware_description) + (
                f", times computed for {link}" if computed else ""
            )
            self._print(about)
            pending = self._list_pending_runs(launcher.hardware_description, computed)
            self._warn_if_wordnet_missing(pending)
            self._check_flags_and_data(pending, offline=launcher.emulated is not None)
            for state in pending:
                self._launch_training_run(state, launcher)
        self._write_report(about, computed)

    def dry_run(self) -> None:
        """Print the commands of the unfinished runs and the problems of their data, and write nothing."""
        from hf_decentral.experiments.data_notes import list_data_notes  # numpy would slow --help

        self._warn_about_edited_scripts()
        for note in list_data_notes(self.experiment):
            self._print(f"# {note}")
        if self.experiment.hosts > 1:
            self._print(self._build_cluster_script(self._list_pending_runs(self._cluster_description)))
            return
        with ExitStack() as stack:
            launcher = self._create_launcher(stack)
            self._print(f"# {self._describe_setup(launcher.hardware_description)}")
            if launcher.emulated is not None:
                self._print("# Each command is started once per emulated host, with torchrun's variables.")
            for state in self._list_pending_runs(
                launcher.hardware_description, self._must_estimate_transfer_times(launcher)
            ):
                own = launcher.adapt_to_variant(state.job.variant)
                self._print(shlex.join(own.build_command(self._build_script_command(state))))

    def _print(self, text: str) -> None:
        self.console.out(text, highlight=False)

    def _warn_about_edited_scripts(self) -> None:
        """Tell the user if ``./scripts`` holds an edited copy of the training script or recipe, because the
        installed one is used instead.
        """
        experiment = self.experiment
        advice = {catalog.TASKS[experiment.task].script: "launch it yourself and use `hf-decentral report`"}
        if experiment.recipe is None:
            advice[f"recipes/{experiment.size_preset.recipe}"] = "pass it to `reproduce` as --recipe"
        for name, instead in advice.items():
            copy = Path("scripts", name)
            if (
                copy.is_file()
                and copy.read_bytes() != catalog.find_bundled_file("scripts", name).read_bytes()
            ):
                self._print(f"# Your {copy} differs from the installed one and is not used; {instead}.")

    def _warn_if_wordnet_missing(self, pending_runs: Sequence[RunFolderState]) -> None:
        if pending_runs and self.experiment.task == "translation":
            warning = get_meteor_unavailable_warning(pending_runs[0].settings.get("wordnet"))
            if warning:
                self._print(f"# {warning}")

    def _must_estimate_transfer_times(self, launcher: LocalLauncher) -> bool:
        """Return whether transfer times must be estimated from the bytes sent, because the requested slow
        link cannot be emulated.
        """
        return self.experiment.link != "none" and launcher.emulated is None

    def _describe_setup(self, platform: str) -> str:
        return f"{self.experiment.recipe_file.stem}, {self.experiment.workers} workers on {platform}"

    def _build_script_command(self, run_state: RunFolderState) -> list[str]:
        return [*self.experiment.build_script_command(run_state.job), *run_state.get_resume_flags()]

    def _create_launcher(self, stack: ExitStack) -> LocalLauncher:
        """Return a launcher on GPUs, on CPUs or on emulated hosts, whichever the link and machine allow."""
        workers, link = self.experiment.workers, self.experiment.link
        if link == "none":
            import torch

            gpus = torch.cuda.device_count()
            if 0 < gpus < workers:
                self._print(
                    f"# {workers} workers need a GPU each and there are {gpus}, so they train on CPUs."
                )
            self._print("# There is no slow network, so the times show no gain; --link 200mbit emulates one.")
            return LocalLauncher(workers, gpus=gpus >= workers)
        try:
            return LocalLauncher(workers, emulated=launchers.emulate_hosts(stack, link, workers))
        except LaunchError as error:
            self._print(f"# No network can be emulated here. {str(error).splitlines()[0]}")
            return LocalLauncher(workers)

    def _list_pending_runs(self, platform: str, estimated_times: bool = False) -> list[RunFolderState]:
        """Check the folders of all runs, and return those that still need training."""
        pending = []
        for job in self.experiment.list_jobs(estimated_times):
            state = RunFolderState(self.experiment, job, platform)
            if self.reuse and not self.overwrite:
                state.check_settings()
            if self.reuse and state.finished and not state.list_changed_settings():
                self._print(f"# {job.folder.name} is finished already")
            else:
                pending.append(state)
        return pending

    def _prepare_run_folder(self, run_state: RunFolderState) -> None:
        # The index must never describe a mix of old and new runs.
        (self.experiment.output_dir / report.INDEX).unlink(missing_ok=True)
        run_state.prepare_folder(self.overwrite)

    def _check_flags_and_data(self, pending_runs: Sequence[RunFolderState], offline: bool) -> None:
        """Run the training script with ``--prepare_only`` before any training, to validate per-variant flags
        and to download data for emulated hosts, which are offline.
        """
        own_flags = self.experiment.variant_flags
        distinct = {
            state.job.variant if state.job.variant in own_flags else "": state for state in pending_runs
        }
        for name, state in distinct.items():
            if name or (offline and _may_download_from_hub(state)):
                log = state.job.folder / LOG
                files.check_writable(log)
                self._print(f"# Checking flags and preparing data; see {log}")
                launchers.run_data_preparation(self.experiment.build_script_command(state.job), log)

    def _launch_training_run(self, run_state: RunFolderState, launcher: LocalLauncher) -> None:
        self._prepare_run_folder(run_state)
        launcher = launcher.adapt_to_variant(run_state.job.variant)
        launcher = replace(launcher, save_on_signal=self.reuse)  # a demo always starts from step 0
        with _show_progress(self.console, run_state):
            launcher.run(self._build_script_command(run_state), run_state.job.folder / LOG)

    @property
    def _cluster_description(self) -> str:
        return f"{self.experiment.hosts} hosts"

    def _build_cluster_script(self, pending_runs: Sequence[RunFolderState]) -> str:
        commands = [self._build_script_command(state) for state in pending_runs]
        return launchers.build_cluster_script(commands, self.experiment.workers, self.experiment.hosts)

    def _run_on_cluster(self) -> None:
        pending = self._list_pending_runs(self._cluster_description)
        for state in pending:
            self._prepare_run_folder(state)
        script, path = self._build_cluster_script(pending), self.experiment.output_dir / COMMANDS
        files.write_text(path, script)
        if pending:
            self._print(
                f"{script}\n# Saved as {path}. Afterwards repeat this command to continue or to report."
            )
        else:
            self._write_report(self._describe_setup(self._cluster_description), estimated_times=False)

    def _write_report(self, setup_text: str, estimated_times: bool) -> None:
        """Print the comparison of the finished runs, and write its index, JSON and plot."""
        output, jobs, link = self.experiment.output_dir, self.experiment.list_jobs(), self.experiment.link
        groups = []
        for name in self.experiment.variants:
            folders = [job.folder for job in jobs if job.variant == name]
            optim = read_run(folders[0]).get("optim")
            groups.append(
                (catalog.get_variant(name).label.replace("{optim}", _OPTIMIZERS.get(optim, optim)), folders)
            )
        report.write_experiment_index(
            output, groups, about=setup_text, link=link, computed=estimated_times, with_paper=self.with_paper
        )
        comparison = report.load_comparison([output])
        files.write_json(self.json, comparison.as_dict())
        comparison.print_tables(self.console)
        if find_spec("matplotlib"):
            comparison.plot(self.png)
            self._print(f"plot: {self.png}")
        else:
            self._print("no plot: pip install 'hf-decentral[report]' installs matplotlib")
        if self.json is not None:
            self._print(f"JSON: {self.json}")
        self._print(f"logs and models: {output}")


def _may_download_from_hub(run_state: RunFolderState) -> bool:
    named = any(name in run_state.settings for name in ("model", "dataset", "dataset_name"))
    return named or not run_state.settings.get("tokenizer", "bpe:").startswith("bpe:")


@contextmanager
def _show_progress(console: Console, run_state: RunFolderState) -> Iterator[None]:
    """Show a progress bar that follows the run's metrics.jsonl."""
    folder, steps = run_state.job.folder, run_state.settings.get("max_steps", "")
    name = TextColumn("{task.description:<22}", markup=False)
    count = (
        MofNCompleteColumn()
        if catalog.get_variant(run_state.job.variant).requires_training
        else TextColumn("evaluating")
    )
    with Progress(name, BarColumn(), count, TimeElapsedColumn(), console=console) as progress:
        task = progress.add_task(folder.name, total=int(steps) if steps.isdigit() else None)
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
