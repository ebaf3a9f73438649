"""Real gloo processes for the tests.

``run(4, function, *args)`` calls ``function(rank, *args)`` in four joined processes and gives back what they
returned. The functions stand at the top of a test module, so that a process can import them.
"""

from __future__ import annotations

import atexit
import gc
import io
import multiprocessing
import os
import pickle
import re
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from multiprocessing.connection import Connection, wait
from time import monotonic
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist

from hf_decentral.utils.launched import LaunchInfo
from tests import warm

# As it was before any test ran: Accelerate and the Trainer leave variables behind in this process.
_ENVIRONMENT = {**os.environ, "HF_HOME": warm.HF_HOME}
_LOST_PEER = re.compile("PeerLost|Connection (closed|reset) by peer")
OUR_LAUNCHER = LaunchInfo().to_environment()
"""With these variables, a worker prints what it would under ``hf-decentral launch``."""


@dataclass
class Outcome:
    """How one process ended: what it returned, or its error, or neither where it was killed."""

    value: Any = None
    error: str = ""
    exit_code: int | None = None


def _say(answer: Connection, outcome: Outcome) -> None:
    # As bytes: a tensor sent through a pipe stays in shared memory that ends with its process.
    written = io.BytesIO()
    torch.save(outcome, written)
    answer.send_bytes(written.getvalue())


def _child(file: int) -> None:
    os.set_inheritable(file, False)
    answer = Connection(file)
    function, rank, workers, port, args = answer.recv()
    torch.set_num_threads(1)
    # gloo's thread spins if it preempts a sender that holds a lock. Threads inherit this policy.
    with suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    os.environ.update(
        RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(workers), GROUP_RANK="0", GLOO_SOCKET_IFNAME="lo"
    )
    store = dist.TCPStore("127.0.0.1", port, is_master=False)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=workers, timeout=timedelta(seconds=60))
    # A worker that ends at once would close its sockets while another still connects.
    store.set(f"connected/{rank}", "")
    store.wait([f"connected/{other}" for other in range(workers)])
    try:
        value = function(rank, *args)
        atexit._run_exitfuncs()  # before the answer, so that a test sees what they did
        _say(answer, Outcome(value))
    except BaseException as error:  # the parent must hear of it whatever it is
        _say(answer, Outcome(error="".join(traceback.format_exception(error))))
        atexit._clear()  # they may wait for the other workers
        raise SystemExit(1) from None


def outcomes(workers: int, function: Callable[..., Any], *args: Any, timeout: float = 280) -> list[Outcome]:
    """How each of the processes ended."""
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    pipes = [multiprocessing.Pipe() for _ in range(workers)]
    children = []
    environment = {**_ENVIRONMENT, "PYTEST_CURRENT_TEST": os.environ.get("PYTEST_CURRENT_TEST", "unknown")}
    for _, there in pipes:
        with there:
            code = f"from tests.processes import _child; _child({there.fileno()})"
            children.append(warm.Fork(code, environment, [there.fileno()]))
    for rank, (here, _) in enumerate(pipes):
        here.send_bytes(pickle.dumps((function, rank, workers, store.port, args)))
    results = [Outcome() for _ in range(workers)]
    waiting = {here: rank for rank, (here, _) in enumerate(pipes)}
    until = monotonic() + timeout
    while waiting:
        ready = wait(list(waiting), timeout=max(0.0, until - monotonic()))
        if not ready:
            break
        for here in ready:
            rank = waiting.pop(here)  # type: ignore[call-overload]
            with suppress(EOFError, ConnectionResetError):  # killed before it could say anything
                text = here.recv_bytes()  # type: ignore[union-attr]
                results[rank] = torch.load(io.BytesIO(text), weights_only=False)
    stuck = sorted(waiting.values())
    for child, outcome in zip(children, results, strict=True):
        outcome.exit_code = child.end(0 if stuck else max(0.1, until - monotonic()))
    if stuck:
        raise TimeoutError(f"workers {stuck} of {workers} did not end within {timeout} s")
    return results


def run(workers: int, function: Callable[..., Any], *args: Any, timeout: float = 280) -> list[Any]:
    """What each of the processes returned; the first error of any of them is raised."""
    result = outcomes(workers, function, *args, timeout=timeout)
    # A worker that has only lost its peer comes last, since the peer has the cause.
    for rank, outcome in sorted(enumerate(result), key=lambda pair: bool(_LOST_PEER.search(pair[1].error))):
        if outcome.error or outcome.exit_code != 0:
            raise RuntimeError(f"worker {rank} ended with {outcome.exit_code}:\n{outcome.error}")
    return [outcome.value for outcome in result]


def _call_each(rank: int, function: Callable[..., Any], cases: Mapping[Any, tuple[Any, ...]]) -> list[Any]:
    values = []
    for name, args in cases.items():
        try:
            with patch.dict(os.environ):
                values.append(function(rank, *args))
        except Exception as error:
            raise RuntimeError(f"case {name!r} failed") from error
        gc.collect()  # so that the next case releases this one's process groups
        dist.barrier()  # and finds its files
    return values


def run_cases(
    workers: int, function: Callable[..., Any], cases: Mapping[Any, tuple[Any, ...]], timeout: float = 550
) -> dict[Any, list[Any]]:
    """Return what ``run(workers, function, *args)`` would for each named case, from a single launch."""
    by_rank = run(workers, _call_each, function, cases, timeout=timeout)
    return {name: [values[k] for values in by_rank] for k, name in enumerate(cases)}
