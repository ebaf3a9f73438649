"""``hf-decentral reproduce``: train a baseline and its variants, and compare them."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass, replace
from difflib import get_close_matches
from pathlib import Path

from rich.console import Console

from hf_decentral.errors import DecentralizedError, SettingsError, out_of_range_error
from hf_decentral.job.config.options import option
from hf_decentral.launch.slurm.job import SlurmJob
from hf_decentral.tools.experiments.catalog import TASKS
from hf_decentral.tools.experiments.experiment import Experiment, get_replacement_for_script_flag
from hf_decentral.tools.experiments.link_fit import fit_link
from hf_decentral.tools.experiments.preflight import RunCheck, find_flag_problem
from hf_decentral.tools.experiments.reproduce_settings import ReproduceSettings
from hf_decentral.tools.experiments.runner import ExperimentRunner
from hf_decentral.tools.experiments.slurm import SlurmTrainer, Submission
from hf_decentral.tools.experiments.user_script import make_script_error
from hf_decentral.utils.files import make_console


@dataclass(frozen=True)
class ReproduceCommand(ReproduceSettings):
    """Train All-Reduce and its alternatives on one task, and compare them with each other and with the paper.

    Repeat the command to continue after an interruption: finished runs are kept. For several machines it
    prints the command to run on each, and reports once they have finished. Each run takes a port, from 29500
    upwards, and a folder with its log.txt and job.json. With --seconds, each run fits its learning rate
    schedule to its measured speed.

    On a Slurm cluster, add --submit.
    """

    drop_checkpoints: bool = option("Delete the checkpoints of finished runs; their models stay.", False)
    prepare_only: bool = option("Check all flags and prepare the data, without a GPU; train nothing.", False)
    only: str | None = option("Train just the run with this folder name, such as aer-seed1.", metavar="RUN")
    submit: bool = option("Check the flags; submit a Slurm job for the data, and one for each run.", False)
    sbatch: str | None = option("With --submit: flags for the GPU jobs, as '-p gpu -A me'.", metavar="FLAGS")
    cpu_sbatch: str | None = option("With --submit: flags for the data's job, on CPUs.", metavar="FLAGS")
    slurm: bool = option("Train on the nodes of this Slurm job; reproduce.sbatch passes this.", False)
    submitted_script: str | None = option("The name and hash that --script had at --submit.", hidden=True)

    def run(self) -> None:
        """Train the unfinished runs, and print the comparison."""
        if {"--dry-run", "--dry_run"} & set(self.script_flags or ()):
            raise SettingsError(
                "--dry-run stands after `--`",
                "what follows `--` goes to the training script",
                "put it before",
            )
        self._check_slurm_flags()
        slurm_job = SlurmJob.from_environment() if self.slurm else None
        settings = self if slurm_job is None else self._adapt_to_slurm_job(slurm_job)
        experiment = settings.build_experiment()

        if self.submitted_script not in (None, experiment.script_identity):
            raise SettingsError(
                f"--script {str(self.script)!r} has been edited since this job was submitted",
                "all runs of a comparison must use the same script",
                "undo the edit and submit again, or submit the edited script with a new --output-dir",
            )
        if experiment.script is not None:
            _check_user_script(experiment, experiment.script, self.dry_run)

        console = make_console()
        self._check_data(experiment, console)
        if self._should_choose_link_bandwidth(experiment):
            experiment = fit_link(experiment, console, self.dry_run)

        # Only this process's children can use its emulated hosts, so such runs cannot be Slurm job steps.
        slurm_trainer = None
        if slurm_job is not None and (experiment.link == "none" or experiment.hosts > 1):
            slurm_trainer = SlurmTrainer(slurm_job, experiment)
        runner = ExperimentRunner(
            experiment,
            console,
            experiment.output_dir / "report.png",
            self.json or experiment.output_dir / "report.json",
            overwrite=self.overwrite,
            only=self.only,
            drops_checkpoints=self.drop_checkpoints,
            slurm=slurm_trainer,
        )

        if self.submit:
            runner.submit(self._build_submission(experiment), self.dry_run)
        elif self.dry_run:
            runner.dry_run()
        elif self.prepare_only:
            runner.prepare()
        else:
            runner.run()

    @staticmethod
    def advise_on_unknown_flag(flag: str, similar: Sequence[str]) -> str:
        """Return what to do about a flag that this command lacks, and that may be a training script's."""
        replacement = get_replacement_for_script_flag(flag)
        if replacement:
            return f"Use {replacement} instead."
        advice = f"A flag of the training script goes at the end, after `--`, as in: -- {flag} VALUE"
        # The names are compared without dashes. Click counts those too, and so suggests --only for --lr.
        candidates = [name.lstrip("-") for name in similar]
        matches = get_close_matches(flag.lstrip("-"), candidates, n=1, cutoff=0.7)
        return f"Did you mean --{matches[0]}? {advice}" if matches else advice

    def _check_data(self, experiment: Experiment, console: Console) -> None:
        """Name the runs' files and languages, or raise the error that they would meet in the data."""
        from hf_decentral.tools.experiments import data_notes  # imported late for a fast --help

        if experiment.begun_runs:
            return  # runs that have begun keep their languages, and the report names them
        try:
            notes = data_notes.check_pairs(experiment) if experiment.task == "translation" else []
            notes += data_notes.describe_local_files(experiment)
        except DecentralizedError:
            # A dry run only notes problems, and other machines may have data that this one lacks.
            if self.dry_run or self.submit or experiment.hosts > 1:
                return
            raise
        for note in notes:
            console.out(f"# {note}", highlight=False)

    def _should_choose_link_bandwidth(self, experiment: Experiment) -> bool:
        """Return whether --link was left to this command, which then fits it to this machine's speed."""
        trains_locally = experiment.hosts == 1 and not (self.slurm or self.submit or self.prepare_only)
        can_choose = self.link is None and bool(experiment.size_preset.link_trial_flags)
        return can_choose and trains_locally and experiment.workers > 1

    def _check_slurm_flags(self) -> None:
        if self.submit and (self.slurm or self.prepare_only):
            raise SettingsError(
                f"--submit was given {'inside a Slurm job' if self.slurm else 'with --prepare-only'}",
                "it submits the jobs that prepare and train",
                "run `hf-decentral reproduce ... --submit` on the login node",
            )
        if not self.submit and (self.sbatch or self.cpu_sbatch):
            given = self.sbatch or self.cpu_sbatch
            raise out_of_range_error("a flag for sbatch", given, "it only with --submit", "add --submit")

    def _adapt_to_slurm_job(self, job: SlurmJob) -> ReproduceSettings:
        """Return the settings, with the job's numbers of hosts and workers where the user gave none."""
        hosts = self.hosts or job.nodes
        workers = self.workers or hosts * job.workers_per_node
        output_dir = self.output_dir
        if output_dir is None and self.size in ("tiny", "small", "long"):
            # Earlier releases wrote these sizes into the paper's folder, so their runs resume there.
            output_dir = Path("runs", f"{self.task}-paper")
        return replace(self, hosts=hosts, workers=workers, output_dir=output_dir)

    def _build_submission(self, experiment: Experiment) -> Submission:
        """Return what to submit to Slurm. Defaults become explicit flags, so that all jobs agree on them."""
        explicit_settings = replace(
            self,
            output_dir=experiment.output_dir,
            variants=",".join(experiment.variants),
            hosts=experiment.hosts,
            workers=experiment.workers,
            dry_run=False,
        )
        task, *flags = explicit_settings.list_arguments()
        if self.drop_checkpoints:
            flags.insert(0, "--drop-checkpoints")
        if experiment.script_identity is not None:
            flags.insert(0, f"--submitted-script={experiment.script_identity}")
        gpu_flags = _split_shell_words("--sbatch", self.sbatch)
        cpu_flags = _split_shell_words("--cpu-sbatch", self.cpu_sbatch)
        return Submission(experiment, [task, *flags], gpu_flags, cpu_flags)


def _check_user_script(experiment: Experiment, script: Path, is_dry_run: bool) -> None:
    """Raise if the user's script cannot be loaded or refuses a run's flags; a dry run notes the latter."""
    original = TASKS[experiment.task].script
    checks = []
    for job in experiment.list_jobs():
        _, *arguments = experiment.build_script_command(job)
        checks.append(RunCheck(job.folder.name, arguments, experiment.count_workers(job), prepares=False))
    try:
        problem = find_flag_problem(experiment.script_file, checks)
    except (Exception, SystemExit) as error:  # the user's code may raise anything
        cause = f"fails as it is loaded, with {type(error).__name__}: {error}"
        raise make_script_error(script, cause, original) from error
    if problem and not is_dry_run:
        raise make_script_error(script, f"refuses its flags. {problem.rstrip('.')}", original)


def _split_shell_words(flag: str, text: str | None) -> list[str]:
    try:
        return shlex.split(text or "")
    except ValueError as error:
        raise out_of_range_error(flag, text, "words as a shell reads them", "close its quotes") from error
