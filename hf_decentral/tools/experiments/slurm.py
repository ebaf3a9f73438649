"""Train an experiment's runs inside a Slurm job, or submit a job for each of them."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from hf_decentral.errors import LaunchError, out_of_range_error
from hf_decentral.launch.slurm.job import SlurmJob, StepResult, run_slurm_command
from hf_decentral.launch.slurm.node import NODE_LAUNCHER
from hf_decentral.tools.experiments import launchers
from hf_decentral.tools.experiments.catalog import find_bundled_file
from hf_decentral.tools.experiments.experiment import Experiment, TrainingJob, get_hub_dataset
from hf_decentral.tools.experiments.results import read_last_step
from hf_decentral.tools.experiments.resume import LOG, RunFolderState
from hf_decentral.tools.text import hub

SBATCH_FILE = "slurm/reproduce.sbatch"
# Tokenizing OpenWebText takes about 16 CPU hours, and the tokenizer uses all cores.
_PREPARATION_RESOURCES = ("--nodes=1", "--ntasks=1", "--cpus-per-task=16", "--time=8:00:00")
_HUB_ATTEMPTS = 3  # one failed request does not show that a node is offline


def go_offline_without_hub(experiment: Experiment, job: TrainingJob) -> bool:
    """Set ``HF_HUB_OFFLINE`` in a Slurm job whose node cannot reach a run's dataset; return whether it did.

    The libraries then read their caches at once. Otherwise every request would time out, or be refused.
    """
    name = get_hub_dataset(experiment.merge_with_recipe(job.flags))
    is_job = "SLURM_JOB_ID" in os.environ and "HF_HUB_OFFLINE" not in os.environ
    if not is_job or name is None or any(hub.find_commit(name) for _ in range(_HUB_ATTEMPTS)):
        return False
    os.environ["HF_HUB_OFFLINE"] = "1"
    return True


@dataclass
class SlurmTrainer:
    """Trains runs in turn as steps of a Slurm job, and requeues the job if a stop has lost nothing."""

    job: SlurmJob
    experiment: Experiment
    _has_progressed: bool = False

    def __post_init__(self) -> None:
        if self.experiment.hosts > self.job.nodes:
            expected = f"at most the job's {self.job.nodes} node(s)"
            raise out_of_range_error(
                "--hosts", self.experiment.hosts, expected, "give sbatch --nodes instead"
            )

    def train(self, state: RunFolderState, script: Sequence[str], local: launchers.LocalLauncher) -> None:
        """Train a run to its end, with ``local`` if there is one host. Exit once the job is requeued."""
        saved_before = state.saved_step
        result = StepResult(0, is_saved=False)
        if not self.job.has_notice:
            command = self._build_command(script, local)
            result = self.job.run_step(command, self.experiment.hosts, state.job.folder / LOG)
        if state.finished or state.divergence:
            self._has_progressed = True
            return
        # Workers that are starting, or scoring their final model, do not save, and need not.
        is_safe = self.job.has_notice and state.saved_step >= read_last_step(state.job.folder)
        if result.is_saved or (is_safe and (self._has_progressed or state.saved_step > saved_before)):
            self.job.requeue()
            raise SystemExit(0)
        raise self.job.make_step_error(result.status)

    def _build_command(self, script: Sequence[str], local: launchers.LocalLauncher) -> list[str]:
        if self.experiment.hosts == 1:
            return local.build_command(script, NODE_LAUNCHER)
        machines = self.job.build_machine_flags(self.experiment.hosts)
        launcher = launchers.build_cluster_launcher(self.experiment.workers, self.experiment.link)
        return [*launcher, *machines, *script]


@dataclass(frozen=True)
class Submission:
    """Submits a job that prepares the data on CPUs, and for each run a GPU job that waits for it.

    Attributes:
        arguments: those of ``hf-decentral reproduce`` that describe the experiment, the task first.
        gpu_flags, cpu_flags: further flags of sbatch for the two kinds of job.
    """

    experiment: Experiment
    arguments: Sequence[str]
    gpu_flags: Sequence[str]
    cpu_flags: Sequence[str]

    def list_commands(self, runs: Sequence[str], preparation: str = "PREPARATION") -> list[list[str]]:
        """Return the commands that submit the preparation, and then the runs that wait for that job."""
        task, *flags = self.arguments
        hosts = self.experiment.hosts
        workers = self.experiment.workers
        prepare = shlex.join(["hf-decentral", "reproduce", task, "--prepare-only", *flags])
        cpu_job = [*self._begin_command("prepare"), *_PREPARATION_RESOURCES, *self.cpu_flags]
        resources = [f"--nodes={hosts}", f"--gpus-per-node={workers // hosts}", *self.gpu_flags]
        waiting = [f"--dependency=afterok:{preparation}", "--kill-on-invalid-dep=yes"]
        script = [str(find_bundled_file("scripts", SBATCH_FILE)), task]
        return [
            [*cpu_job, f"--wrap={prepare}"],
            *(
                [*self._begin_command(run), *resources, *waiting, *script, f"--only={run}", *flags]
                for run in runs
            ),
        ]

    def _begin_command(self, name: str) -> list[str]:
        log = str(self.experiment.output_dir / f"slurm-{name}").replace("%", "%%")
        return ["sbatch", "--parsable", f"--job-name={self.experiment.task}-{name}", f"--output={log}-%j.out"]

    def submit(self, runs: Sequence[str]) -> Iterator[str]:
        """Submit all jobs, or none if Slurm refuses one, and yield a line about each."""
        # The jobs inherit this, so they find the command even if the environment is not active.
        os.environ["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", "")])
        numbers = [_submit_job(self.list_commands(runs)[0], "--cpu-sbatch")]
        try:
            for command in self.list_commands(runs, numbers[0])[1:]:
                numbers.append(_submit_job(command, "--sbatch"))
        except (LaunchError, KeyboardInterrupt):
            run_slurm_command("scancel", *numbers)
            raise
        yield f"Job {numbers[0]} prepares the data, without GPUs."
        yield from (f"Job {number} then trains {run}." for number, run in zip(numbers[1:], runs, strict=True))


def _submit_job(command: Sequence[str], flag: str) -> str:
    try:
        return run_slurm_command(*command).partition(";")[0]  # a cluster's name may follow
    except LaunchError as error:
        raise LaunchError(
            str(error).splitlines()[0],
            f"expected Slurm to accept `{shlex.join(command)}`; no job is left in the queue",
            f"name a partition, an account or other resources in {flag}='...'",
        ) from error
