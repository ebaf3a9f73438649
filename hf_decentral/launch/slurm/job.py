"""The batch process of a Slurm job: it starts steps, passes the time limit's notice on, and requeues.

batch process   receives the notice (``--signal=B:USR1@300``), and has Slurm send SIGTERM to the step
launchers       pass that to their workers, and wait for TORCH_ELASTIC_SHUTDOWN_TIMEOUT seconds
workers         save, and then create the file that ``SAVED_VARIABLE`` names

Only that file tells a saved stop from a lost one, since both end with status 143.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from threading import Thread
from typing import IO, NamedTuple

from hf_decentral.errors import LaunchError
from hf_decentral.utils.launched import SAVED_VARIABLE

_NOTICES = (signal.SIGUSR1, signal.SIGTERM)
_POLL_SECONDS = 1.0
_FIRST_PORT = 20_000  # below the range that Linux assigns by itself
_PORTS = 10_000
_GPU_COUNT = re.compile(r"(?:^|[:=])(\d+)(?=,|$)")  # as in 4, a100:4, or a100:2,v100:2


class StepResult(NamedTuple):
    """How a job step ended: its exit status, and whether its workers saved after a signal."""

    status: int
    is_saved: bool


def run_slurm_command(*command: str) -> str:
    """Run one of Slurm's commands and return its output.

    Raises:
        LaunchError: it is missing, or has failed.
    """
    try:
        result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    except OSError as error:
        raise LaunchError(
            f"{command[0]} cannot be started ({error})",
            "expected Slurm's commands on the PATH",
            "run this on a node of the cluster",
        ) from error
    if result.returncode:
        raise LaunchError(
            f"{command[0]} failed: {' '.join(result.stderr.split())}",
            f"expected Slurm to accept `{' '.join(command)}`",
            "correct what its message names",
        )
    return result.stdout.strip()


def count_requested_gpus(job: str, nodes: int) -> int:
    """Return the GPUs that this job has asked for on each node. An exclusive job is given all."""
    for name, divisor in (("SLURM_GPUS_PER_NODE", 1), ("SLURM_GPUS", nodes), ("SLURM_GPUS_PER_TASK", 1)):
        if counts := _GPU_COUNT.findall(os.environ.get(name, "")):
            return sum(map(int, counts)) // divisor
    about = run_slurm_command("scontrol", "show", "job", job)  # --gres sets no variable
    resources = re.search(r"TresPerNode=(\S+)", about)
    gpus = [item for item in resources[1].split(",") if "gpu" in item] if resources else []
    return sum(int(next(iter(_GPU_COUNT.findall(item)), 1)) for item in gpus)


@dataclass
class SlurmJob:
    """The Slurm job whose batch script has started this process.

    Attributes:
        number: the job's own number. One task of an array has the array's, which to Slurm means all tasks.
        name: what names only this job in Slurm's commands, such as 17, or 17_2 for a task of an array.
        workers_per_node: one for each GPU that was asked for; one without GPUs.
        has_notice: whether the job was told to stop, while :meth:`catch_notice` was active.
    """

    number: str
    name: str
    nodes: int
    workers_per_node: int
    has_notice: bool = field(default=False, init=False)

    @classmethod
    def from_environment(cls) -> SlurmJob:
        """Return the job that Slurm's variables describe; raise LaunchError outside a job."""
        if not {"SLURM_JOB_ID", "SLURM_JOB_NUM_NODES"} <= os.environ.keys():
            raise LaunchError(
                "this is no Slurm job (SLURM_JOB_ID is not set)",
                "expected to be started by a file in scripts/slurm, which `hf-decentral init --all` copies",
                "submit that file with sbatch",
            )
        nodes = int(os.environ["SLURM_JOB_NUM_NODES"])
        number = os.environ["SLURM_JOB_ID"]
        name = number
        if "SLURM_ARRAY_TASK_ID" in os.environ:
            name = f"{os.environ['SLURM_ARRAY_JOB_ID']}_{os.environ['SLURM_ARRAY_TASK_ID']}"
        return cls(number, name, nodes, count_requested_gpus(name, nodes) or 1)

    @contextmanager
    def catch_notice(self) -> Iterator[None]:
        """Record a stop signal instead of exiting, since Slurm would then kill the workers as they save."""

        def record(*_: object) -> None:
            self.has_notice = True

        with ExitStack() as stack:
            for number in _NOTICES:
                stack.callback(signal.signal, number, signal.signal(number, record))
            yield

    def read_machine_settings(self, nodes: int) -> dict[str, int | str]:
        """Return the settings with which ``accelerate launch`` finds the other nodes of a step."""
        names = run_slurm_command("scontrol", "show", "hostnames", os.environ["SLURM_JOB_NODELIST"])
        port = _FIRST_PORT + int(self.number) % _PORTS  # jobs may share a node
        return {"num_machines": nodes, "main_process_ip": names.split()[0], "main_process_port": port}

    def build_machine_flags(self, nodes: int) -> list[str]:
        """Return those settings as flags."""
        return [f"--{name}={value}" for name, value in self.read_machine_settings(nodes).items()]

    def run_step(self, command: Sequence[str], nodes: int, log: Path | None = None) -> StepResult:
        """Run a command once on each node, and wait for it. Its output is also appended to ``log``."""
        srun = [
            "srun",
            f"--nodes={nodes}",
            f"--ntasks={nodes}",
            "--ntasks-per-node=1",
            "--kill-on-bad-exit=1",
            "--cpu-bind=none",  # a site may bind each task to one core, which all its workers would share
        ]
        if cores := os.environ.get("SLURM_CPUS_PER_TASK"):  # some versions of srun do not inherit it
            srun.append(f"--cpus-per-task={cores}")
        # This process runs on the first node, so the folder need not be shared.
        with tempfile.TemporaryDirectory(prefix="hf-decentral-") as folder, ExitStack() as stack:
            saved = Path(folder, "saved")
            step = subprocess.Popen(
                [*srun, *command],
                env={**os.environ, SAVED_VARIABLE: str(saved)},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE if log else None,
                stderr=subprocess.STDOUT if log else None,
            )
            if log:
                copier = Thread(target=_copy_output, args=(step.stdout, log))
                copier.start()
                stack.callback(copier.join)
            return StepResult(self._wait_for_step(step), saved.exists())

    def _wait_for_step(self, step: subprocess.Popen[bytes]) -> int:
        is_told = False
        while True:
            with suppress(subprocess.TimeoutExpired):
                return step.wait(_POLL_SECONDS)
            if self.has_notice and not is_told:
                with suppress(LaunchError):  # a busy controller is asked again
                    is_told = self._signal_steps()

    def _signal_steps(self) -> bool:
        """Have SIGTERM sent to the job's steps, and return False if none has begun yet."""
        if not self.is_running():
            return True  # Slurm has sent it, and a second one would cut the launchers' wait short
        listed = run_slurm_command("squeue", "--steps", f"--jobs={self.name}", "--noheader", "--format=%i")
        steps = [name for name in listed.split() if name.rpartition(".")[2].isdecimal()]
        if steps:
            _print_line(
                "The job was told to stop, so the workers save now. Slurm calls that a cancelled step."
            )
            run_slurm_command("scancel", "--signal=TERM", *steps)  # srun itself would kill them
        return bool(steps)

    def is_running(self) -> bool:
        """Return whether Slurm counts the job as running, so that it is neither cancelled nor out of time."""
        return run_slurm_command("squeue", f"--jobs={self.name}", "--noheader", "--format=%T") == "RUNNING"

    def requeue(self) -> None:
        """Put the job back into the queue, unless it was cancelled. Call it only when nothing is unsaved."""
        if not self.is_running():
            _print_line("Training is saved, and Slurm has ended the job. Submit it again to resume.")
            return
        _print_line("Training is saved. The job returns to the queue, and will resume.")
        try:
            run_slurm_command("scontrol", "requeue", self.name)
        except LaunchError as error:
            raise LaunchError(
                f"the job cannot be requeued. {str(error).splitlines()[0]}",
                "expected a batch job with --requeue",
                "submit it again to resume; training is saved",
            ) from error

    def make_step_error(self, status: int) -> LaunchError:
        """Return the error for a step that has neither finished nor saved."""
        if self.has_notice:
            return LaunchError(
                "the job was told to stop, and the workers saved no checkpoint, so it is not requeued",
                "expected them to be training, and to save before the time limit",
                "raise --time, or the notice (--signal and TORCH_ELASTIC_SHUTDOWN_TIMEOUT), and submit again",
            )
        return LaunchError(
            f"the workers ended with status {status}, so the job is not requeued",
            "expected them to finish; their output is above",
            "fix the cause, and submit the job again",
        )


def _print_line(text: str) -> None:
    """Write a line to the job's log at once."""
    sys.stdout.write(f"# {text}\n")
    sys.stdout.flush()


def _copy_output(source: IO[bytes], log: Path) -> None:
    with source:
        for line in source:
            with suppress(OSError):  # on a full disk the step must not block on its pipe
                os.write(1, line)
            with suppress(OSError), log.open("ab") as file:
                file.write(line)
