"""Train with each method on two GPUs that act as two hosts, for ``hf-decentral doctor --two-gpus``.

One pair of workers does all runs of a route. After a failure or a hang, a new pair does the rest.
"""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, cast

from torch._C._distributed_c10d import TCPStore

from hf_decentral.launch.cluster.store import serve_tcp_store
from hf_decentral.launch.workers.environment import make_rank_variables
from hf_decentral.tools.bench.launch import signal_process_group, start_worker
from hf_decentral.tools.bench.two_gpus_report import RUN_MARK, Outcome, Run, judge_figures
from hf_decentral.utils.launched import FORWARD_REQUESTS, LaunchInfo
from hf_decentral.utils.network import LOOPBACK, make_socket_ifname_vars

WORKER = ("-m", "hf_decentral.tools.bench.two_gpus_worker")
_DEADLINES = {"direct": 0.6, "tunnel": 1.0}  # shares of the time, so that a hanging NCCL leaves some
_RUN_SHARE = 0.25  # of the time, for one run; a pair's first run includes the imports
_LAST_LINES = 20
_USER_SETTINGS = ("DECENTRAL_", "HF_DECENTRAL_", "ACCELERATE_")


def _make_environment(rank: int, route: str, port: int) -> dict[str, str]:
    """Return the environment of a worker that is alone on its host and sees one GPU."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith(_USER_SETTINGS)}
    info = LaunchInfo(["gpu0", "gpu1"], [1, 1], rank, tunnel_port=port if route == "tunnel" else 0)
    return {
        "OMP_NUM_THREADS": "1",
        "NCCL_DEBUG": "WARN",
        **kept,
        **make_rank_variables(info.workers, rank, (LOOPBACK, port))[0],
        **make_socket_ifname_vars("lo"),
        **info.to_environment(),
        "CUDA_VISIBLE_DEVICES": os.environ.get("CUDA_VISIBLE_DEVICES", "0,1").split(",")[rank].strip(),
        "NCCL_HOSTID": info.names[rank],  # NCCL then uses TCP, as between machines
        "NCCL_NET": "Socket",
        "NCCL_P2P_DISABLE": "1",  # Accelerate demands these two on an RTX 40
        "NCCL_IB_DISABLE": "1",
        "HF_HUB_OFFLINE": "1",
    }


def _kill_worker(worker: subprocess.Popen[bytes]) -> None:
    signal_process_group(worker, signal.SIGKILL)
    with suppress(subprocess.TimeoutExpired):  # a process that is stuck in the driver never ends
        worker.wait(5)


def _read_end(log: Path) -> list[str]:
    """Return the last lines of a log, after the last run's earlier messages, which may name the cause."""
    text = log.read_text("utf-8", "replace").rpartition(RUN_MARK)[2]
    lines = re.sub(r"\[rank\d\]: ?", "", text).splitlines()  # torch's prefix would hide the indentation
    messages = [line for line in lines[:-_LAST_LINES] if line and not line.startswith((" ", "frame #"))]
    return messages[-_LAST_LINES:] + lines[-_LAST_LINES:]


class _WorkerPair:
    """Two workers that do the given runs of one route, in order."""

    def __init__(self, folder: Path, runs: Sequence[Run]) -> None:
        self._folder = folder
        self._runs = runs
        self._logs = [folder / f"{runs[0].name}.{rank}.log" for rank in range(2)]
        self._workers: list[subprocess.Popen[bytes]] = []

    @contextmanager
    def start(self, model: str) -> Iterator[None]:
        """Start the workers and their store, and end them after the block."""
        command = [sys.executable, "-u", *WORKER, str(self._folder), model, json.dumps(self._runs)]
        listener = socket.create_server((LOOPBACK, 0))
        port = listener.getsockname()[1]
        with serve_tcp_store(listener, LOOPBACK), ExitStack() as stack:
            self._store = cast(Any, TCPStore(LOOPBACK, port))
            self._store.append(FORWARD_REQUESTS, "")
            for rank, log in enumerate(self._logs):
                environment = _make_environment(rank, self._runs[0].route, port)
                self._workers.append(start_worker(command, environment, log, show_output=False))
                stack.callback(_kill_worker, self._workers[-1])
            yield

    def wait_for(self, run: Run, seconds: float) -> Outcome:
        """Wait for a run's outcome. If that has no figures, these workers can do no further run."""
        files = [run.get_figures_path(self._folder, rank) for rank in range(2)]
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            codes = [worker.poll() for worker in self._workers]
            if all(file.exists() for file in files):
                return judge_figures(run, [json.loads(file.read_bytes()) for file in files])
            if run.method == "killed" and files[1].exists() and codes[1] == -signal.SIGKILL:
                return Outcome()
            if any(codes):
                return self._describe_failure(f"the workers' exit codes are {codes}")
            # Both hosts share one loopback, so a port needs no forward.
            for request in self._store.get(FORWARD_REQUESTS).decode().splitlines():
                self._store.set(f"{FORWARD_REQUESTS}/{request}", "")
            time.sleep(0.1)
        for worker in self._workers:
            worker.send_signal(signal.SIGUSR2)  # it prints its stacks
        time.sleep(1)
        return self._describe_failure(f"no result within {seconds:.0f} s")

    def _describe_failure(self, problem: str) -> Outcome:
        lines = [f"{rank}| {line[:300]}" for rank, log in enumerate(self._logs) for line in _read_end(log)]
        return Outcome(f"FAILED: {problem}", output="\n".join(lines))


def train_all(runs: Sequence[Run], model: str, seconds: float, folder: Path) -> Iterator[tuple[Run, Outcome]]:
    """Do the runs within ``seconds``, and yield the outcome of each. ``folder`` gets the workers' logs."""
    began = time.monotonic()
    if find_spec("peft") is None:
        yield from ((run, Outcome("not run: pip install peft")) for run in runs if run.trains_adapter)
        runs = [run for run in runs if not run.trains_adapter]
    for route, share in _DEADLINES.items():
        pending = [run for run in runs if run.route == route]
        deadline = began + share * seconds
        while pending and time.monotonic() < deadline:
            pair = _WorkerPair(folder, tuple(pending))
            with pair.start(model):
                while pending:
                    run = pending.pop(0)
                    outcome = pair.wait_for(run, min(_RUN_SHARE * seconds, deadline - time.monotonic()))
                    yield run, outcome
                    if outcome.figures is None:
                        break
        yield from ((run, Outcome("not run: out of time; raise --minutes")) for run in pending)
