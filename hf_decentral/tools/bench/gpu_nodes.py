"""Run jobs on several nodes with real NCCL, on a machine that may have only one GPU.

NCCL refuses two ranks on one GPU of one host. With a different ``NCCL_HOSTID`` in each process it takes them
for machines, and connects them over TCP. Nodes that share a GPU take turns on it: their results, bytes and
memory are real, and their times are not those of a cluster.

The functions that wait are generators, which yield None meanwhile. So :func:`interleave` runs them side by
side without threads, and Ctrl-C ends all their processes.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from hf_decentral.tools.bench.cores import list_cores
from hf_decentral.tools.bench.launch import Processes

RUN_MARK = "Starting the run "  # in a worker's log
_USER_SETTINGS = ("DECENTRAL_", "HF_DECENTRAL_", "ACCELERATE_")
_LAST_LINES = 20
_THREAD = re.compile(r"[Tt]hread 0x.*most recent call first")
_POLL_SECONDS = 0.05
_PEER_SECONDS = 2.0  # for which a failed node's peers may print their own errors
_CORES_PER_JOB = 3


class Ending(NamedTuple):
    """How a run has ended.

    Attributes:
        figures: each node's figures, if all have written them.
        problem: why they have not.
        codes: the nodes' exit codes; None for one that was still running.
        output: the end of the nodes' logs, with the stacks of those that were still running.
    """

    figures: Sequence[dict[str, Any]] = ()
    problem: str = ""
    codes: Sequence[int | None] = ()
    output: str = ""


def choose_gpu(worker: int) -> str:
    """Return a worker's entry for ``CUDA_VISIBLE_DEVICES``. The workers take the machine's GPUs in turn."""
    import torch

    all_gpus = ",".join(map(str, range(torch.cuda.device_count())))
    gpus = os.environ.get("CUDA_VISIBLE_DEVICES", all_gpus).split(",")
    return gpus[worker % len(gpus)].strip()


def make_node_environment(node: int) -> dict[str, str]:
    """Return the environment of a node that has one GPU."""
    from hf_decentral.utils.kernel_check import KERNELS_VARIABLE

    kept = {
        name: value
        for name, value in os.environ.items()
        if name == KERNELS_VARIABLE or not name.startswith(_USER_SETTINGS)
    }
    return {
        "OMP_NUM_THREADS": "1",
        "NCCL_DEBUG": "WARN",
        **kept,
        "CUDA_VISIBLE_DEVICES": choose_gpu(node),
        "NCCL_HOSTID": f"node{node}",
        "NCCL_NET": "Socket",
        "NCCL_P2P_DISABLE": "1",  # Accelerate demands these two on an RTX 40
        "NCCL_IB_DISABLE": "1",
        "HF_HUB_OFFLINE": "1",
        "PYTHONUNBUFFERED": "1",
        "PYTHONFAULTHANDLER": "1",  # SIGABRT then prints the stacks of all threads
    }


class Nodes(Processes):
    """One running command for each node, whose failure or hang is explained by its log and its stacks.

    Args:
        folder: gets each node's log ``NAME.NODE.log``, and is the default ``working_folder``.
    """

    def __init__(
        self,
        name: str,
        folder: Path,
        commands: Sequence[Sequence[str]],
        environments: Sequence[Mapping[str, str]],
        working_folder: Path | None = None,
    ) -> None:
        self.logs = [folder / f"{name}.{node}.log" for node in range(len(commands))]
        super().__init__(commands, environments, self.logs, working_folder or folder)

    def wait(
        self, seconds: float, files: Sequence[Path] = (), outlasts_failure: bool = False
    ) -> Generator[None, None, Ending]:
        """Wait until the nodes have written their ``files`` of figures, or else until they have exited.

        Args:
            outlasts_failure: whether to keep waiting for the other nodes once one has failed.
        """
        until = time.monotonic() + seconds
        while True:
            codes = self.poll()
            if files and all(file.exists() for file in files):
                return Ending([json.loads(file.read_bytes()) for file in files])
            if not files and all(code == 0 for code in codes):
                return Ending(codes=codes)
            if any(codes) and not outlasts_failure:
                until = min(until, time.monotonic() + _PEER_SECONDS)
            if None not in codes or time.monotonic() > until:
                break
            yield

        yield from self._print_stacks()
        has_failed = any(codes) or None not in codes
        problem = f"the exit codes are {codes}" if has_failed else f"no result within {seconds:.0f} s"
        lines = [f"{node}| {line[:300]}" for node, log in enumerate(self.logs) for line in _read_end(log)]
        return Ending((), problem, codes, "\n".join(lines))

    def _print_stacks(self) -> Iterator[None]:
        """End the workers that still run, in a way that makes Python print where each thread stands."""
        for process in self._processes:
            if process.poll() is None:
                with suppress(psutil.NoSuchProcess):
                    worker = _find_worker(psutil.Process(process.pid))
                    worker.rlimit(psutil.RLIMIT_CORE, (0, 0))
                    worker.send_signal(signal.SIGABRT)
        until = time.monotonic() + _PEER_SECONDS
        while self._list_running() and time.monotonic() < until:
            yield


def _find_worker(node: psutil.Process) -> psutil.Process:
    """Return the process of a node that trains: the command itself, or what it has launched."""
    family = [node, *node.children(recursive=True)]
    return next((member for member in family if "RANK" in member.environ()), node)


def _read_end(log: Path) -> list[str]:
    """Return the last lines of a log, after the last run's earlier messages, which may name the cause."""
    text = log.read_text("utf-8", "replace").rpartition(RUN_MARK)[2]
    lines = re.sub(r"\[rank\d\]: ?", "", text).splitlines()  # torch's prefix would hide the indentation
    if _THREAD.search(text):  # the innermost calls come first, and the main thread last
        main_thread = max(index for index, line in enumerate(lines) if _THREAD.search(line))
        lines = lines[: main_thread + _LAST_LINES]
    messages = [line for line in lines[:-_LAST_LINES] if line and not line.startswith((" ", "frame #"))]
    return messages[-_LAST_LINES:] + lines[-_LAST_LINES:]


def get_figures_path(folder: Path, run_name: str, node: int) -> Path:
    """Return the file that a node writes at the end of a run."""
    return folder / f"{run_name}.{node}.json"


def do_runs_in_turn(
    names: Sequence[str],
    start: Callable[[Sequence[str]], AbstractContextManager[Nodes]],
    folder: Path,
    run_seconds: float,
    deadline: float,
    stopping: Sequence[str] = (),
) -> Generator[tuple[str, Ending] | None]:
    """Yield the ending of each run. One set of nodes does them all; after a failure, a new one does the rest.

    Args:
        start: starts nodes that do the named runs in order.
        deadline: the time of ``time.monotonic`` after which no run begins.
        stopping: the runs in which the nodes are meant to exit.
    """
    pending = list(names)
    while pending and time.monotonic() < deadline:
        with start(tuple(pending)) as nodes:
            while pending and time.monotonic() < deadline:
                name = pending.pop(0)
                files = [get_figures_path(folder, name, node) for node in range(len(nodes.logs))]
                seconds = min(run_seconds, deadline - time.monotonic())
                ending = yield from nodes.wait(seconds, files, outlasts_failure=name in stopping)
                yield name, ending
                if not ending.figures:
                    break
    for name in pending:
        yield name, Ending(problem="it was out of time; raise --minutes")


def count_lanes(gpu_gigabytes: float) -> int:
    """Return how many jobs of this size the cores and the fullest GPU allow at a time."""
    lanes = len(list_cores()) // _CORES_PER_JOB
    with suppress(OSError, ValueError, subprocess.SubprocessError):  # not through CUDA, which might hang
        query = ["nvidia-smi", "--query-gpu=memory.free", "--format=csv,noheader,nounits"]
        free_mib = min(map(int, subprocess.check_output(query, text=True, timeout=20).split()))
        lanes = min(lanes, int(free_mib * 2**20 / 1e9 / gpu_gigabytes))
    return max(1, lanes)


def interleave[T](jobs: Iterable[Generator[T | None]], lanes: int) -> Iterator[T]:
    """Run ``lanes`` jobs at a time, and yield their results."""
    waiting = list(jobs)
    running: list[Generator[T | None]] = []
    with ExitStack() as stack:
        while waiting or running:
            if waiting and len(running) < lanes:
                running.append(stack.enter_context(closing(waiting.pop(0))))
            for job in list(running):
                try:
                    result = next(job)
                except StopIteration:
                    running.remove(job)
                    continue
                if result is not None:
                    yield result
            time.sleep(_POLL_SECONDS)
