"""What ``hf-decentral launch`` and its workers tell each other. Under other launchers all of it is empty."""

from __future__ import annotations

import io
import json
import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from itertools import pairwise
from pathlib import Path

VARIABLE = "HF_DECENTRAL_LAUNCH"
FOLDER_VARIABLE = "HF_DECENTRAL_LAUNCH_FOLDER"
"""Names a temporary folder that a machine's launcher and workers share."""
DETACHED_VARIABLE = "HF_DECENTRAL_DETACHED"
"""Is not empty if the first machine's output is read elsewhere, so that "this machine" would mislead."""
GPU_VARIABLE = "HF_DECENTRAL_GPU"
"""Under ``same_batch``, names the worker's GPU once that is the first one that it sees."""
OUTPUTS_VARIABLE = "HF_DECENTRAL_OUTPUTS"
"""Names the file in which the workers list their output folders, for the launcher to fetch."""
RANDOM_SEED_VARIABLE = "HF_DECENTRAL_RANDOM_SEED"
"""Under ``same_batch``, the launch's seed for Python's ``random``. If it is empty, ``script_seed`` serves."""
RESTARTED_VARIABLE = "HF_DECENTRAL_RESTARTED"
"""Is set once a worker has started its script again, with the seed of the checkpoint that it resumes."""
RUN_VARIABLE = "HF_DECENTRAL_RUN_ID"
"""For a launcher on a machine of ``--ssh``: the id of its run, whose record lies in the working folder."""
SAVED_VARIABLE = "HF_DECENTRAL_SAVED"
"""Names a file that the workers create once the save after a signal is complete. A Slurm job sets it."""
SHUTDOWN_SECONDS = 30  # This is the default of torch's launcher.
FORWARD_ATTEMPTS = 8
FORWARD_REQUESTS = "hf_decentral/launch/forwards"
"""The store's key under which workers request forwarded ports, in lines of ``SSH_INDEX PORT ID STRIPE``.
The launcher answers under ``KEY/LINE``, with an error message or an empty string.
"""
_declared_outputs: set[Path] = set()


@dataclass(frozen=True)
class LaunchInfo:
    """The launcher's description of the run.

    Attributes:
        names: each machine's distinct name, by node rank; with ``--elastic``, by slot.
        workers: each machine's number of workers, in the same order.
        machine: this machine's index in those lists.
        allowed: the values of ``--allow-different``.
        attached: whether this machine's output is shown on the first machine, as under ``--ssh``.
        tunnel_port: the loopback port of the launchers' store if all traffic goes through ssh, else 0.
        ssh_index: this machine's position in ``--ssh``, from 1; otherwise 0.
        link: the measured bits per second between two distant machines, in the slower direction; otherwise 0.
        round_trip: the seconds of the longest round trip from the first machine; 0 if it was not measured.
        loss: the fraction of packets that the test of a distant link lost; otherwise 0.
        connections: the number of TCP connections over which a worker spreads a large message.
        other_files: a phrase for the files among the arguments that differ from the first machine's, or "".
        compresses: whether gradients are compressed without loss, because a link is slow.
        upload, download: as ``link``, but from this machine and to it.
        one_connection: the bits per second of a single connection on the slowest distant link; otherwise 0.
    """

    names: list[str] = field(default_factory=list)
    workers: list[int] = field(default_factory=list)
    machine: int = 0
    allowed: list[str] = field(default_factory=list)
    attached: bool = False
    tunnel_port: int = 0
    ssh_index: int = 0
    link: float = 0.0
    round_trip: float = 0.0
    loss: float = 0.0
    connections: int = 1
    other_files: str = ""
    compresses: bool = False
    upload: float = 0.0
    download: float = 0.0
    one_connection: float = 0.0

    def list_machines(self, ranks: Iterable[int]) -> list[int]:
        """Return the machine of each of these global ranks; nothing under another launcher."""
        machines = [machine for machine, workers in enumerate(self.workers) for _ in range(workers)]
        if not machines:
            return []
        # Under --elastic, each machine has a process group of its own, so all ranks are on one machine.
        is_single_machine_group = os.environ.get("WORLD_SIZE") == os.environ.get("LOCAL_WORLD_SIZE")
        return [0 if is_single_machine_group else machines[rank] for rank in ranks]

    def to_environment(self) -> dict[str, str]:
        """Return the variable from which :func:`read_launch_info` reads this description."""
        return {VARIABLE: json.dumps(asdict(self))}


def read_launch_info() -> LaunchInfo:
    """Return the launcher's description of this worker's run."""
    return LaunchInfo(**json.loads(os.environ.get(VARIABLE) or "{}"))


def is_under_our_launcher() -> bool:
    """Return whether ``hf-decentral launch`` has started this worker, and not torchrun or another one."""
    return bool(os.environ.get(VARIABLE))


def get_shutdown_timeout() -> int:
    """Return the seconds that torch's launcher grants its workers after a signal, before it kills them."""
    given = os.environ.get("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", "")
    return int(given) if given.isdecimal() else SHUTDOWN_SECONDS


def is_in_detached_run() -> bool:
    """Return whether this machine's output is read on another one, which does not train."""
    return bool(os.environ.get(DETACHED_VARIABLE))


def find_output_dir(arguments: Sequence[str]) -> str:
    """Return the value of ``--output_dir`` among a script's arguments, or an empty string."""
    words = (part for word in arguments for part in word.split("=", 1))
    named = {flag.replace("_", "-"): value for flag, value in pairwise(words)}
    return named.get("--output-dir", "")


def declare_output_folder(folder: str | os.PathLike[str]) -> None:
    """Tell the launcher, if there is one, that the script writes its results to a folder."""
    if not _is_in_declared_output(folder):
        _declare_output(folder)


def declare_checkpoint_folder(folder: str | os.PathLike[str], keep: int | None) -> None:
    """Declare an output folder in which the script keeps at most ``keep`` checkpoints; None or 0 for all."""
    _declare_output(folder, keep=int(keep) if keep and keep > 0 else None)


def declare_output_file(path: str | os.PathLike[str]) -> None:
    """Tell the launcher, if there is one, that the script writes a file."""
    if not _is_in_declared_output(path):
        _declare_output(path, is_file=True)


def _is_in_declared_output(path: str | os.PathLike[str]) -> bool:
    real_path = Path(os.path.realpath(path))  # A symbolic link may lead out of a declared folder.
    return not _declared_outputs.isdisjoint((real_path, *real_path.parents))


def _declare_output(path: str | os.PathLike[str], **details: object) -> None:
    outputs = os.environ.get(OUTPUTS_VARIABLE)
    if outputs:
        _declared_outputs.add(Path(os.path.realpath(path)))
        append_output(Path(outputs), path, **details)


def append_output(outputs: Path, path: str | os.PathLike[str], **details: object) -> None:
    """Add a path to a run's list of outputs. A full disk must not end the run."""
    entry = {"path": os.path.abspath(path), "is_relative": not os.path.isabs(path), **details}
    # FileIO bypasses open(), which is patched under same_batch.
    with suppress(OSError), io.FileIO(outputs, "a") as file:
        file.write(f"{json.dumps(entry)}\n".encode())


def get_elastic_flag() -> str:
    """Return the flag with which the user has asked for fault-tolerant training."""
    return "--elastic" if read_launch_info().names else "--lighthouse"
