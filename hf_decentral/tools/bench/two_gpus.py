"""Train with each method on GPUs that act as machines, for ``hf-decentral doctor --two-gpus``."""

from __future__ import annotations

import socket
import sys
import threading
import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from itertools import groupby
from pathlib import Path
from typing import Any, cast

from torch._C._distributed_c10d import TCPStore

from hf_decentral.launch.cluster.store import serve_tcp_store
from hf_decentral.launch.workers.environment import make_rank_variables
from hf_decentral.tools.bench.gpu_nodes import (
    Nodes,
    count_lanes,
    do_runs_in_turn,
    interleave,
    make_node_environment,
)
from hf_decentral.tools.bench.settings import MODELS
from hf_decentral.tools.bench.two_gpus_report import JOBS, STOPS, Outcome, Run, judge_ending
from hf_decentral.utils.launched import FORWARD_REQUESTS, LaunchInfo
from hf_decentral.utils.network import LOOPBACK, make_socket_ifname_vars

WORKER = ("-m", "hf_decentral.tools.bench.two_gpus_worker")
_RUN_SHARE = 0.25  # of the time, for one run; the first run of its workers includes their imports
_POLL_SECONDS = 0.05
_TINY_JOB_GIGABYTES = 6  # of GPU memory, mostly for the CUDA contexts and NCCL buffers of four processes


def _make_environment(rank: int, run: Run, port: int) -> dict[str, str]:
    """Return the environment of a worker that is alone on its host."""
    processes = JOBS[run.job].processes
    names = [f"node{node}" for node in range(processes)]
    info = LaunchInfo(names, [1] * processes, rank, tunnel_port=port if run.route == "tunnel" else 0)
    return {
        **make_node_environment(rank),
        **make_rank_variables(info.workers, rank, (LOOPBACK, port))[0],
        **make_socket_ifname_vars("lo"),
        **info.to_environment(),
        **JOBS[run.job].variables,
    }


def _grant_forwards(port: int, ended: threading.Event) -> None:
    """Answer the workers as the launcher does once ssh has forwarded a port. They share one loopback."""
    store = cast(Any, TCPStore(LOOPBACK, port))
    store.append(FORWARD_REQUESTS, "")
    while not ended.wait(_POLL_SECONDS):
        for request in store.get(FORWARD_REQUESTS).decode().splitlines():
            store.set(f"{FORWARD_REQUESTS}/{request}", "")


@contextmanager
def _start_workers(model: str, folder: Path, names: Sequence[str]) -> Iterator[Nodes]:
    """Start the workers of some runs of one job and route, and their store; end them after the block."""
    first = Run.from_name(names[0])
    listener = socket.create_server((LOOPBACK, 0))
    port = listener.getsockname()[1]
    environments = [_make_environment(rank, first, port) for rank in range(JOBS[first.job].processes)]
    command = [sys.executable, *WORKER, model, *names]
    with serve_tcp_store(listener, LOOPBACK), ExitStack() as stack:
        ended = threading.Event()
        forwarder = threading.Thread(target=_grant_forwards, args=(port, ended), daemon=True)
        forwarder.start()
        stack.callback(forwarder.join)
        stack.callback(ended.set)
        yield stack.enter_context(Nodes(first.name, folder, [command] * len(environments), environments))


def _train_job(
    runs: Sequence[Run], model: str, folder: Path, run_seconds: float, deadline: float
) -> Generator[tuple[Run, Outcome] | None]:
    library = JOBS[runs[0].job].library
    if library and find_spec(library) is None:
        yield from ((run, Outcome(f"not run: pip install {library}", is_skipped=True)) for run in runs)
        return
    start = partial(_start_workers, model, folder)
    stopping = [run.name for run in runs if run.event in STOPS]
    for _, same_route in groupby(runs, key=lambda run: run.route):
        names = [run.name for run in same_route]
        for result in do_runs_in_turn(names, start, folder, run_seconds, deadline, stopping):
            if result is None:
                yield None
            else:
                run = Run.from_name(result[0])
                yield run, judge_ending(run, result[1], folder)


def train_all(runs: Sequence[Run], model: str, seconds: float, folder: Path) -> Iterator[tuple[Run, Outcome]]:
    """Do the runs within ``seconds``, and yield the outcome of each. ``folder`` gets the workers' logs."""
    deadline = time.monotonic() + seconds
    by_job = [[run for run in runs if run.job == job] for job in JOBS]
    jobs = (_train_job(own, model, folder, _RUN_SHARE * seconds, deadline) for own in by_job if own)
    is_tiny = MODELS[model][:2] <= MODELS["gpt2-tiny"][:2]
    return interleave(jobs, count_lanes(_TINY_JOB_GIGABYTES) if is_tiny else 1)
