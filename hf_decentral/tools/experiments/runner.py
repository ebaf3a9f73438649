"""Run an experiment job by job and report its results; this implements ``reproduce`` and ``demo``."""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path

from rich.console import Console

from hf_decentral.errors import DivergenceError, LaunchError, unknown_name_error
from hf_decentral.job.config.strategy import ALLREDUCE, AUTO, COMPRESSION
from hf_decentral.tools.bench.launch import exit_on_signals
from hf_decentral.tools.experiments import catalog, launchers, link_limit, report
from hf_decentral.tools.experiments.conditions import Conditions
from hf_decentral.tools.experiments.experiment import Experiment, TrainingJob
from hf_decentral.tools.experiments.launchers import LocalLauncher
from hf_decentral.tools.experiments.locks import lock_folder
from hf_decentral.tools.experiments.preflight import RunCheck, find_flag_problem
from hf_decentral.tools.experiments.progress import ExperimentProgress
from hf_decentral.tools.experiments.results import FinishedRun, MethodRuns, get_plain_name, read_run
from hf_decentral.tools.experiments.resume import LOG, RunFolderState
from hf_decentral.tools.experiments.revisions import REVISIONS, pin_datasets
from hf_decentral.tools.experiments.slurm import SBATCH_FILE, SlurmTrainer, Submission, go_offline_without_hub
from hf_decentral.tools.experiments.verdict import uses_gossip
from hf_decentral.tools.text.metrics import describe_missing_wordnet, get_meteor_unavailable_warning
from hf_decentral.utils import files
from hf_decentral.utils.gpus import check_gpus_are_usable

COMMANDS = "commands.sh"
PREPARATION_LOG = "preparation.txt"
_OPTIMIZER_TITLES = {name.lower(): name for name in ("Adam", "AdamW", "AccumAdam", "AccumAdamW")}
# By task: what the tiny size lacks. The verdict has the caveats that the runs themselves show.
_TINY_ADVICE = {
    "gpt2": "Gossip usually lags in so short a training. For a longer one, on a slow link",
    "translation": "To fine-tune a pretrained model instead, on a slow link",
}


@dataclass(frozen=True)
class ExperimentRunner:
    """Trains the unfinished runs of an experiment, and writes its table, plot and JSON.

    Attributes:
        reuse: keep finished runs that have the same settings. If False, every run is trained again.
        overwrite: replace runs that have other settings, instead of refusing them.
        with_paper: show the paper's published results too.
        brief: print a short table and its result, and leave the details to the JSON.
        only: the folder name of the one run to train. Other jobs train the rest, and the last one reports.
        drops_checkpoints: delete the checkpoints of finished runs.
        slurm: trains the runs as steps of the Slurm job that has started this process.
    """

    experiment: Experiment
    console: Console
    png: Path
    json: Path | None
    reuse: bool = True
    overwrite: bool = False
    with_paper: bool = True
    brief: bool = False
    only: str | None = None
    drops_checkpoints: bool = False
    slurm: SlurmTrainer | None = None

    def run(self) -> None:
        """Train the unfinished runs and report. For several hosts, write a script that runs them instead."""
        for path in filter(None, (self.png, self.json)):
            files.check_writable(path)
        self._warn_about_edited_scripts()
        if self.experiment.hosts > 1 and self.slurm is None:
            self._write_cluster_script()
            return

        with exit_on_signals(), ExitStack() as stack:
            if self.slurm is not None:
                stack.enter_context(self.slurm.job.catch_notice())
            launcher = self._create_launcher(stack)
            platform = self._describe_platform(launcher)
            estimated_times = self._must_estimate_transfer_times(launcher)
            setup_text = self._describe_setup(platform)
            if estimated_times:
                setup_text += f", times computed for {self.experiment.link}"
            self._print(setup_text)

            pending = self._lock_pending_runs(stack, platform, estimated_times)
            self._warn_if_wordnet_missing(pending)
            self._pin_datasets(pending)
            self._check_before_training(pending, is_offline=launcher.emulated is not None)

            progress = ExperimentProgress(self.console, len(pending))
            for state in pending:
                self._launch_training_run(state, launcher, progress)
                if self.drops_checkpoints and state.finished:
                    state.delete_checkpoints()
        self._report_if_finished(platform, setup_text, estimated_times)

    def prepare(self) -> None:
        """Check the flags of the unfinished runs and prepare their data, without a GPU."""
        pending = self._list_pending_runs(None)
        self._warn_if_wordnet_missing(pending)
        self._pin_datasets(pending)
        self._run_preflight(pending, runs_to_prepare=pending)
        self._print("# The flags are valid, and the data is prepared.")

    def submit(self, submission: Submission, dry_run: bool) -> None:
        """Check the unfinished runs, and submit their Slurm jobs. A dry run prints the commands instead."""
        self._warn_about_edited_scripts({SBATCH_FILE: "give its options to --sbatch, or submit it yourself"})
        pending = self._list_pending_runs(None)
        names = [state.job.folder.name for state in pending]
        if not dry_run:
            self._delete_checkpoints_of_finished_runs(None)
        if not pending:
            self._print(f"# Nothing to submit. Compare: hf-decentral report {self.experiment.output_dir}")
            return
        if dry_run:
            self._print("\n".join(map(shlex.join, submission.list_commands(names))))
            problems = self._print_estimates(pending)
            if shutil.which("sbatch") is None:
                problems.insert(0, "--submit would fail here: this machine has no sbatch.")
            self._print_obstacles(pending, problems)
            return
        problems = self._print_estimates(pending)
        try:
            self._submit_jobs(submission, pending, names)
        finally:
            self._print_notes(problems)

    def _submit_jobs(self, submission: Submission, pending: list[RunFolderState], names: list[str]) -> None:
        for state in pending:
            with lock_folder(state.job.folder):  # taking the lock raises if the run is already training
                pass
        self._warn_if_wordnet_missing(pending)
        self._run_preflight(pending)

        # The login node downloads the data, since the compute nodes may have no internet access.
        self._pin_datasets(pending)
        downloading = list(filter(_may_download_from_hub, pending))
        try:
            self._run_preflight(downloading, downloading, only_downloads=True)
        except LaunchError as error:  # on some clusters only the compute nodes can reach the Hub
            # The error's last two lines advise repeating the command, which is not needed here.
            cause = "\n".join(str(error).splitlines()[:-2])
            self._print(f"# The download failed here, so the data's job tries it again. {cause}")

        for line in submission.submit(names):
            self._print(line)
        self._print(f"The last one writes the report. Logs: {self.experiment.output_dir}/slurm-*.out")

    def dry_run(self) -> None:
        """Print the unfinished runs' cost, gain and commands, and what would stop them; write nothing."""
        from hf_decentral.tools.experiments.estimates import list_gpu_problems  # late, for a fast --help

        self._warn_about_edited_scripts()
        with ExitStack() as stack:
            launcher = self._create_launcher(stack)
            platform = self._describe_platform(launcher)
            self._print(f"# {self._describe_setup(platform)}")
            pending = self._list_pending_runs(platform, self._must_estimate_transfer_times(launcher))
            on_cpus = self.experiment.hosts == 1 and not launcher.gpus
            problems = self._print_estimates(pending, on_cpus)
            if self.experiment.hosts > 1:
                self._print(self._build_cluster_script(pending))
            else:
                if launcher.emulated is not None:
                    self._print(
                        "# Each command is started once per emulated host, with torchrun's variables."
                    )
                for state in pending:
                    adapted = launcher.adapt_to_variant(state.job.variant)
                    self._print(shlex.join(adapted.build_command(self._build_script_command(state))))
        if not on_cpus:
            problems += list_gpu_problems(self.experiment, pending)
        self._print_obstacles(pending, problems)

    def _print_obstacles(self, pending_runs: Sequence[RunFolderState], problems: Sequence[str]) -> None:
        """End a dry run with all that would stop the runs, including the ``problems`` found so far."""
        # These modules are imported late, to keep --help fast.
        from hf_decentral.tools.experiments.data_notes import list_unreachable_downloads
        from hf_decentral.tools.experiments.data_space import list_unwritable_folders

        if not pending_runs:
            return
        if self._needs_wordnet(pending_runs):
            self._print_notes([describe_missing_wordnet(pending_runs[0].settings.get("wordnet"))])
        self._print_notes(list_unreachable_downloads(self.experiment, pending_runs))
        self._print_notes(list_unwritable_folders(path.parent for path in (self.png, self.json) if path))
        checks = [self._build_run_check(state) for state in pending_runs]
        self._print_notes([*problems, find_flag_problem(self.experiment.script_file, checks)])

    def _print_estimates(self, pending_runs: Sequence[RunFolderState], on_cpus: bool = False) -> list[str]:
        """Print what the runs cost and gain, and return the problems of their link, data and disk."""
        from hf_decentral.tools.experiments.data_notes import list_data_notes  # late, for a fast --help
        from hf_decentral.tools.experiments.data_space import NO_SPACE
        from hf_decentral.tools.experiments.estimates import list_estimates

        experiment = self.experiment
        notes = list_estimates(experiment, pending_runs, on_cpus)
        self._print_notes(note for note in notes if not note.startswith(NO_SPACE))
        for name in self._list_unpinned_datasets(pending_runs):
            self._print(
                f"# All runs will read one commit of {name}: the latest at their start, or at --prepare-only."
            )
        limit = link_limit.describe_limit(experiment.link) if experiment.hosts > 1 else []
        self._print_notes(limit[:1])  # what it does; any further note is a problem
        return [
            *limit[1:],
            *list_data_notes(experiment),
            *(note for note in notes if note.startswith(NO_SPACE)),
        ]

    def _list_unpinned_datasets(self, pending_runs: Sequence[RunFolderState]) -> list[str]:
        """Return the Hub datasets whose commit is still to be fixed for all runs.

        There are none once a run has begun, since it may have read any commit.
        """
        experiment = self.experiment
        jobs = [state.job for state in pending_runs if not experiment.find_pinned_commit(state.job)]
        datasets = [experiment.get_dataset_to_pin(job) for job in jobs]
        names = list(dict.fromkeys(name for name in datasets if name))
        return [] if experiment.begun_runs else names

    def _pin_datasets(self, pending_runs: Sequence[RunFolderState]) -> None:
        """Fix the commit of each Hub dataset, so that all runs read the same data."""
        names = self._list_unpinned_datasets(pending_runs)
        if not names:
            return
        output = self.experiment.output_dir
        commits = pin_datasets(output, names)
        for name in names:
            if name in commits:
                self._print(f"# All runs read {name} at commit {commits[name]}; see {output / REVISIONS}")
            else:
                self._print(f"# The Hub has named no commit of {name}, so its revision is not pinned.")

    def _print(self, text: str) -> None:
        self.console.out(text, highlight=False)

    def _print_notes(self, notes: Iterable[str | None]) -> None:
        for note in filter(None, notes):
            self._print(f"# {note}")

    def _warn_about_edited_scripts(self, more_advice: dict[str, str] | None = None) -> None:
        """Tell the user of edited copies of bundled files that the runs do not use.

        It looks in ``./scripts``, and for a recipe also beside the ``--script``.
        """
        experiment = self.experiment
        folders = [Path("scripts")]
        advice = {}
        if experiment.script is None:
            advice[catalog.TASKS[experiment.task].script] = "pass it to `reproduce` as --script"
        elif experiment.script.parent.resolve() != folders[0].resolve():
            folders.append(experiment.script.parent)
        if experiment.recipe is None:
            advice[f"recipes/{experiment.size_preset.recipe}"] = "pass it to `reproduce` as --recipe"
        advice.update(more_advice or {})
        for folder, name in product(folders, advice):
            copy = folder / name
            if not copy.is_file():
                continue
            if copy.read_bytes() != catalog.find_bundled_file("scripts", name).read_bytes():
                self._print(f"# Your {copy} differs from the installed one and is not used; {advice[name]}.")

    def _needs_wordnet(self, pending_runs: Sequence[RunFolderState]) -> bool:
        is_translation = self.experiment.task == "translation"
        return bool(pending_runs) and is_translation and not self._runs_only_measure_speed

    def _warn_if_wordnet_missing(self, pending_runs: Sequence[RunFolderState]) -> None:
        if self._needs_wordnet(pending_runs):
            self._print_notes([get_meteor_unavailable_warning(pending_runs[0].settings.get("wordnet"))])

    @property
    def _runs_only_measure_speed(self) -> bool:
        """Whether the runs neither score nor save a model."""
        return all(map(self.experiment.is_only_timed, self._list_jobs()))

    def _must_estimate_transfer_times(self, launcher: LocalLauncher) -> bool:
        """Return whether transfer times must be estimated from the bytes sent, because the requested slow
        link cannot be emulated.
        """
        return self.experiment.hosts == 1 and self.experiment.link != "none" and launcher.emulated is None

    def _describe_platform(self, launcher: LocalLauncher) -> str:
        return self._cluster_description if self.experiment.hosts > 1 else launcher.hardware_description

    def _describe_setup(self, platform: str) -> str:
        setup = f"{self.experiment.recipe_file.stem}, {self.experiment.workers} workers on {platform}"
        script = self.experiment.script_identity
        return setup if script is None else f"{script}, {setup}"

    def _build_script_command(self, run_state: RunFolderState) -> list[str]:
        return [*self.experiment.build_script_command(run_state.job), *run_state.get_resume_flags()]

    def _create_launcher(self, stack: ExitStack) -> LocalLauncher:
        """Return a launcher on GPUs, on CPUs or on emulated hosts, whichever the link and machine allow."""
        workers = self.experiment.workers
        link = self.experiment.link
        if self.experiment.hosts > 1:
            return LocalLauncher(workers)  # it launches nothing, since each host starts its own workers
        if link == "none":
            import torch

            check_gpus_are_usable()
            gpus = torch.cuda.device_count()
            if 0 < gpus < workers:
                self._print(
                    f"# {workers} workers need a GPU each and there are {gpus}, so they train on CPUs."
                )
            self._print("# There is no slow network; --link 200mbit emulates one.")
            return LocalLauncher(workers, gpus=gpus >= workers)
        try:
            return LocalLauncher(workers, emulated=launchers.emulate_hosts(stack, link, workers))
        except LaunchError as error:
            self._print(f"# No network can be emulated here. {str(error).splitlines()[0]}")
            if catalog.GOSSIP in self.experiment.variants:
                averaging = catalog.GOSSIP_WITHOUT_EMULATION["averaging"]
                self._print(f"# Gossip then cannot measure the link, and takes {averaging}.")
            for name in sorted({AUTO, COMPRESSION}.intersection(self.experiment.variants)):
                self._print(f"# The variant {name} then chooses for loopback, and not for {link}.")
            return LocalLauncher(workers)

    def _list_jobs(self, estimated_times: bool = False) -> list[TrainingJob]:
        return self.experiment.list_jobs(estimated_times, by_seed=self.reuse)

    def _list_runs(self, platform: str | None, estimated_times: bool) -> list[RunFolderState]:
        """Return the runs that this process is responsible for."""
        jobs = {job.folder.name: job for job in self._list_jobs(estimated_times)}
        if self.only is not None and self.only not in jobs:
            raise unknown_name_error("run in --only:", self.only, jobs)
        chosen = jobs.values() if self.only is None else [jobs[self.only]]
        return [RunFolderState(self.experiment, job, platform) for job in chosen]

    def _needs_training(self, state: RunFolderState) -> bool:
        """Return whether a run needs training. Raise if its folder has other settings and must be kept."""
        if self.reuse and not self.overwrite:
            state.check_settings()
        return not (self.reuse and _has_ended(state))

    def _list_pending_runs(self, platform: str | None, estimated_times: bool = False) -> list[RunFolderState]:
        """Check the folders of all runs, and return those that still need training."""
        pending = []
        for state in self._list_runs(platform, estimated_times):
            if self._needs_training(state):
                pending.append(state)
            elif state.divergence:
                self._print(f"# {state.job.folder.name} has diverged with these settings")
            else:
                self._print(f"# {state.job.folder.name} is finished already")
        return pending

    def _lock_pending_runs(
        self, stack: ExitStack, platform: str, estimated_times: bool = False
    ) -> list[RunFolderState]:
        """Return the runs that still need training, with their folders locked until ``stack`` closes."""
        pending = self._list_pending_runs(platform, estimated_times)
        for state in pending:
            stack.enter_context(lock_folder(state.job.folder))
        self._delete_checkpoints_of_finished_runs(platform, estimated_times)
        # Another job may have finished a run before this one got its lock.
        return [state for state in pending if self._needs_training(state)]

    def _delete_checkpoints_of_finished_runs(
        self, platform: str | None, estimated_times: bool = False
    ) -> None:
        if not self.drops_checkpoints:
            return
        for state in self._list_runs(platform, estimated_times):
            if not self._needs_training(state) and state.finished:
                state.delete_checkpoints()

    def _prepare_run_folder(self, run_state: RunFolderState) -> None:
        # The report's index is deleted first, so that it never describes a mix of old and new runs.
        with lock_folder(self.experiment.output_dir, wait=True):
            (self.experiment.output_dir / report.INDEX).unlink(missing_ok=True)
        run_state.prepare_folder(self.overwrite)

    def _check_before_training(self, pending_runs: Sequence[RunFolderState], is_offline: bool) -> None:
        """Check flags and prepare data ahead, if a run could otherwise fail late or be unable to download."""
        has_user_script = self.experiment.script is not None  # its flags do not show what it downloads
        prepared = [
            state
            for state in pending_runs
            if self.slurm is not None
            or state.job.variant in self.experiment.variant_flags
            or state.job.flags.keys() & {"algorithm", "powersgd_rank"}  # not every run can take these
            or (is_offline and (has_user_script or _may_download_from_hub(state)))
        ]
        if prepared:
            self._run_preflight(pending_runs, prepared)

    def _run_preflight(
        self,
        runs: Sequence[RunFolderState],
        runs_to_prepare: Sequence[RunFolderState] = (),
        only_downloads: bool = False,
    ) -> None:
        """Have the script check the flags of ``runs``, and prepare the data of ``runs_to_prepare``."""
        if not runs:
            return
        experiment = self.experiment
        # Runs share their data unless a variant's --set differs, so one run of each kind prepares it.
        preparing_runs = {
            str(experiment.variant_flags.get(state.job.variant)): state for state in runs_to_prepare
        }.values()
        checks = [self._build_run_check(state, prepares=state in preparing_runs) for state in runs]
        log = runs[0].job.folder / PREPARATION_LOG
        files.check_writable(log)
        if only_downloads:
            checks = [check._replace(only_downloads=True) for check in checks]
            self._print(f"# Downloading what the runs need from the Hub; see {log}")
        else:
            if preparing_runs and go_offline_without_hub(experiment, runs_to_prepare[0].job):
                self._print("# The Hub does not answer for the dataset, so the job reads only its cache.")
            activity = "Checking flags and preparing data" if preparing_runs else "Checking flags"
            self._print(f"# {activity}; see {log}")
        launchers.run_preflight(str(experiment.script_file), checks, log)

    def _build_run_check(self, run_state: RunFolderState, prepares: bool = False) -> RunCheck:
        job = run_state.job
        _, *arguments = self.experiment.build_script_command(job)
        return RunCheck(job.folder.name, arguments, self.experiment.count_workers(job), prepares)

    def _launch_training_run(
        self, run_state: RunFolderState, launcher: LocalLauncher, progress: ExperimentProgress
    ) -> None:
        self.experiment.check_script_is_unchanged()
        self._prepare_run_folder(run_state)
        launcher = launcher.adapt_to_variant(run_state.job.variant)
        script = self._build_script_command(run_state)
        if self.slurm is not None:
            self._print(f"# Training {run_state.job.folder}")
            self.slurm.train(run_state, script, launcher)
            return
        # A run that is never reused, as in the demo, needs no checkpoint when it is interrupted.
        launcher = replace(launcher, save_on_signal=self.reuse)
        with progress.follow(run_state, self._get_progress_title(run_state.job)):
            try:
                launcher.run(script, run_state.job.folder / LOG)
            except LaunchError:
                if not run_state.divergence:
                    raise
        if run_state.divergence:
            self._print(f"# {run_state.job.folder.name} has diverged. {run_state.divergence}.")

    def _get_progress_title(self, job: TrainingJob) -> str:
        """Return the run's name in the brief table, or else its folder's name."""
        if not self.brief or self.experiment.script is not None:  # which may build any method
            return job.folder.name
        optim = str(job.flags.get("optim", "accumadamw"))
        return get_plain_name(_format_label(self.experiment.choose_variant(job.variant), optim))

    def _label_finished_run(self, name: str, run: FinishedRun) -> str:
        """Return a variant's label, or that of the topology and averaging which a script has set instead."""
        variant = self.experiment.choose_variant(name)
        if self.experiment.script is not None and variant.topology not in (None, AUTO):
            has_other_averaging = variant.topology != ALLREDUCE and run.get("averaging") != variant.averaging
            if run.get("topology") != variant.topology or has_other_averaging:
                variant = catalog.get_variant(run.topology_and_averaging)
        return _format_label(variant, run.get("optim"))

    @property
    def _cluster_description(self) -> str:
        hosts = f"{self.experiment.hosts} hosts"
        return hosts if self.experiment.link == "none" else f"{hosts} at {self.experiment.link}"

    def _build_cluster_script(self, pending_runs: Sequence[RunFolderState]) -> str:
        commands = [self._build_script_command(state) for state in pending_runs]
        folders = [state.job.folder for state in pending_runs]
        experiment = self.experiment
        return launchers.build_cluster_script(
            commands, experiment.workers, experiment.hosts, folders, experiment.link
        )

    def _write_cluster_script(self) -> None:
        platform = self._cluster_description
        path = self.experiment.output_dir / COMMANDS
        with exit_on_signals(), ExitStack() as stack:
            pending = self._lock_pending_runs(stack, platform)
            self._run_preflight(pending)
            self._pin_datasets(pending)
            for state in pending:
                self._prepare_run_folder(state)
            script = self._build_cluster_script(pending)
            files.write_text(path, script)
        if pending:
            self._print(
                f"{script}\n# Saved as {path}. Afterwards repeat this command to continue or to report."
            )
            self._print("# To prepare the data before you reserve GPUs, repeat it with --prepare-only.")
            self._print_notes(link_limit.describe_limit(self.experiment.link))
        else:
            self._report_if_finished(platform, self._describe_setup(platform), estimated_times=False)

    def _report_if_finished(self, platform: str, setup_text: str, estimated_times: bool) -> None:
        """Write the report, unless other jobs have runs left.

        Raises:
            DivergenceError: a run has diverged. The report has the methods whose runs have all finished.
        """
        with lock_folder(self.experiment.output_dir, wait=True):  # several jobs may end at once
            all_runs = replace(self, only=None)._list_runs(platform, estimated_times)
            unfinished = [run.job.folder.name for run in all_runs if not _has_ended(run)]
            diverged = [run for run in all_runs if run.divergence]
            # A mean of the other seeds would flatter a method.
            left_out = {run.job.variant for run in diverged}
            variants = [name for name in self.experiment.variants if name not in left_out]
            if self.only and unfinished:
                self._print(f"# The report follows when these are finished too: {', '.join(unfinished)}")
            elif variants:
                link = self.experiment.link
                diverged_names = tuple(run.job.folder.name for run in diverged)
                conditions = Conditions(setup_text, link, link if estimated_times else None, diverged_names)
                self._write_report(variants, conditions)
        if diverged:
            names = ", ".join(run.job.folder.name for run in diverged)
            rate = "lr" if self.experiment.task == "gpt2" else "learning_rate"
            raise DivergenceError(
                f"{len(diverged)} of {len(all_runs)} runs diverged: {names}",
                f"expected a finite loss; see {diverged[0].job.folder / LOG}",
                f"lower the learning rate, with --overwrite --set {diverged[0].job.variant}:{rate}=X",
            )

    def _write_report(self, variants: Sequence[str], conditions: Conditions) -> None:
        """Print the comparison of these variants' runs, and write its index, JSON and plot."""
        output = self.experiment.output_dir
        jobs = self._list_jobs()
        groups = []
        for name in variants:
            folders = [job.folder for job in jobs if job.variant == name]
            groups.append((self._label_finished_run(name, read_run(folders[0])), folders))
        report.write_experiment_index(output, groups, conditions, self.with_paper)

        comparison = report.load_comparison([output])
        files.write_json(self.json, comparison.as_dict())
        comparison.print_tables(self.console, self.brief)
        comparison.plot(self.png, self.brief)
        self._print(f"plot: {self.png}")
        if self.json is not None:
            self._print(f"JSON: {self.json}")
        contents = "logs" if self._runs_only_measure_speed else "logs and models"
        self._print(f"{contents}: {output}")
        from hf_decentral.tools.experiments.estimates import describe_trial  # late, to keep --help fast

        lines = [*explain_tiny_result(self.experiment, comparison.methods), *describe_trial(self.experiment)]
        if lines:
            self._print("\n".join(("", *lines)))


def _format_label(variant: catalog.TrainingVariant, optim: str) -> str:
    return variant.label.replace("{optim}", _OPTIMIZER_TITLES.get(optim, optim))


def _has_ended(run: RunFolderState) -> bool:
    """Return whether a run with the job's settings has finished or diverged."""
    return bool(run.divergence) or (run.finished and not run.list_changed_settings())


def _may_download_from_hub(run_state: RunFolderState) -> bool:
    names_model_or_dataset = any(name in run_state.settings for name in ("model", "dataset", "dataset_name"))
    trains_tokenizer = run_state.settings.get("tokenizer", "bpe:").startswith("bpe:")
    return names_model_or_dataset or not trains_tokenizer


def explain_tiny_result(experiment: Experiment, methods: Sequence[MethodRuns]) -> list[str]:
    """Return the last lines of a tiny comparison of gossip; none for any other comparison."""
    if experiment.size != catalog.TINY or experiment.recipe or not any(map(uses_gossip, methods[1:])):
        return []
    return [
        f"{_TINY_ADVICE[experiment.task]}, run:",
        f"  hf-decentral reproduce {experiment.task} --size quick",
    ]
