"""Name the nodes that run a script without this package, where the others would wait for them in silence.

A worker that ``hf_decentral.run`` has started announces itself in the store before it joins the process
group, and any other when its script attaches the plugin. That may take any time, so no delay is refused.
A job ends only once an absent worker is known to have entered DDP, or a launcher to have ended.
"""

from __future__ import annotations

import os
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from threading import Event, Thread, Timer
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore, Store

from hf_decentral.errors import LaunchError
from hf_decentral.sync.replicas import launchers
from hf_decentral.sync.transport.messages import get_group_device
from hf_decentral.utils.launched import is_under_our_launcher
from hf_decentral.utils.log import PREFIX, warn_once

# After so long in the rendezvous, a worker says which others it is waiting for.
_PATIENCE_SECONDS = 60.0
# At the start of training, it says so sooner.
_GRACE_SECONDS = 20.0
_POLL_SECONDS = 0.1
# The launchers are checked once in this period.
_WATCH_SECONDS = 5.0
_PROBE_KEY = "hf_decentral/probe"
_ADVICE = (
    "give every node the same decentral_* lines in its config file, or the same DECENTRAL_* variables, and "
    "install the same version of hf-decentral on each"
)
_attendance: _Attendance | None = None


class _Attendance:
    """One worker's view of which workers of a new process group have announced themselves."""

    def __init__(self, store: Store, size: int) -> None:
        self._store = _unwrap_prefix_stores(store)
        self._size = size
        self._closed = Event()
        Thread(target=self._watch_for_absent_workers, daemon=True).start()

    def close(self) -> None:
        """End the thread, which holds the store."""
        self._closed.set()

    def wait_for_all(self) -> bool:
        """Return whether all workers announce themselves within the grace period; name those that do not."""
        deadline = time.monotonic() + _GRACE_SECONDS
        while absent := _list_absent(self._store, self._size):
            if time.monotonic() > deadline:
                self._warn_of_absent_workers(absent)
                return False
            time.sleep(_POLL_SECONDS)
        return True

    def _warn_of_absent_workers(self, absent: list[int]) -> None:
        warn_once(
            f"{PREFIX} still waiting for {_name_workers(absent, self._size)}. If that is not just a slow "
            f"start, read the output there, and {_ADVICE}."
        )

    def _watch_for_absent_workers(self) -> None:
        """Name the absent workers after a while, from a thread, since torch blocks the main one."""
        if self._closed.wait(_PATIENCE_SECONDS):
            return
        with suppress(RuntimeError, ValueError):  # the store or the group has gone
            # This needs a second connection, since the first may be waiting for these very workers.
            store = self._store.clone()
            if absent := _list_absent(store, self._size):
                self._warn_of_absent_workers(absent)
                self._end_if_launcher_fails(store)

    def _end_if_launcher_fails(self, store: Store) -> None:
        """Watch the launchers until all workers have joined. The end of worker 0 ends every node."""
        launchers.declare_connections(store)
        has_failed = False
        while not self._closed.wait(_WATCH_SECONDS):
            absent = _list_absent(store, self._size)
            if not absent or _is_group_connected():
                return
            had_failed = has_failed  # one look may miss a connection while the system's list changes
            has_failed = launchers.has_another_launcher_failed(store)
            if had_failed and has_failed:
                awaited = _name_workers(absent, self._size)
                _end_process(f"a launcher has ended while the job waited for {awaited}")


def announce_in_rendezvous(
    rendezvous: Callable[..., Iterator[tuple[Store, int, int]]], *args: Any, **kwargs: Any
) -> Iterator[tuple[Store, int, int]]:
    """Run torch's rendezvous ``rendezvous``, and announce this worker in the store that it returns."""
    global _attendance
    if not _has_separate_launchers():
        yield from rendezvous(*args, **kwargs)
        return
    results = rendezvous(*args, **kwargs)
    timer = Timer(_PATIENCE_SECONDS, _end_if_first_launcher_is_gone)
    timer.daemon = True
    timer.start()
    try:
        store, rank, size = next(results)
    finally:
        timer.cancel()
    _unwrap_prefix_stores(store).set(_make_key(rank), "")
    forget_attendance()
    _attendance = _Attendance(store, size)
    yield store, rank, size
    yield from results


def announce_worker() -> Store | None:
    """Announce a worker whose script uses the package. Return the store, unless all are started alike."""
    if _has_separate_launchers() and dist.is_initialized():
        with suppress(RuntimeError):  # a backend without a store, such as MPI
            store = _unwrap_prefix_stores(dist.distributed_c10d._get_default_store())
            store.set(_make_key(dist.get_rank()), "")
            return store
    return None


def check_all_workers_present() -> None:
    """Refuse to train beside workers that run the script without the package. Collective.

    Raises:
        LaunchError: there are such workers.
    """
    store = announce_worker()
    if store is None:
        return
    wants_probe = _attendance is not None and not _attendance.wait_for_all()
    # The first worker decides for all, so that a late one makes the same collective calls.
    with suppress(dist.DistError):  # training does not need the store
        wants_probe = store.compare_set(_PROBE_KEY, "", str(wants_probe)) == b"True"
    if wants_probe:
        _probe_absent_workers(store)
    forget_attendance()


def _probe_absent_workers(store: Store) -> None:
    """Make DDP's first collective call, and raise if a worker answers it without having announced itself."""
    size = dist.get_world_size()
    absent = _list_absent(store, size)
    failure = None
    try:
        # DDP compares the numbers of parameters. No model has none, so it raises too.
        count = torch.zeros(1, dtype=torch.long, device=get_group_device(None))
        counts = [torch.empty_like(count) for _ in range(size)]
        dist.all_gather(counts, count)
        absent = [rank for rank, answer in enumerate(counts) if answer.item()]
    except RuntimeError as error:  # such a worker may end before all have its answer
        with suppress(RuntimeError):  # and take the store with it
            absent = _list_absent(store, size)
        if not absent:
            raise
        failure = error
    if absent:
        verb = "has stopped or runs" if failure else "runs"
        raise LaunchError(
            f"the script {verb} without hf-decentral on "
            f"{_name_workers(absent, size)}, but with it on {socket.gethostname()}",
            "expected the package and its settings on all nodes",
            _ADVICE,
        ) from failure


def forget_attendance() -> None:
    """Release the store of a process group that has been destroyed."""
    global _attendance
    if _attendance is not None:
        _attendance.close()
    _attendance = None


def _has_separate_launchers() -> bool:
    """Return whether each node may have been started in its own way. Our launcher starts all alike."""
    is_one_node = os.environ.get("WORLD_SIZE", "1") in ("1", os.environ.get("LOCAL_WORLD_SIZE"))
    return not is_one_node and not is_under_our_launcher()


def _is_group_connected() -> bool:
    """Return whether all workers are known to have joined the default process group."""
    if not dist.is_initialized():
        return False
    group = dist.distributed_c10d._get_default_group()
    for device in group._device_types:
        backend = group._get_backend(device)
        # gloo connects when it is made, unless it is told to wait for the first message.
        if isinstance(backend, dist.ProcessGroupGloo) and os.environ.get("TORCH_GLOO_LAZY_INIT", "0") == "0":
            return True
        if hasattr(backend, "_is_initialized") and backend._is_initialized():
            return True
    return False


def _end_if_first_launcher_is_gone() -> None:
    """End this worker if node 0's store is closed. torch would keep trying to connect."""
    if launchers.has_first_launcher_ended():
        address = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
        _end_process(f"the launcher of node 0 ({address}) has ended before the workers met")


def _end_process(problem: str) -> NoReturn:
    """Report a launcher's end and exit, from a thread whose main thread is blocked inside torch."""
    error = LaunchError(
        problem,
        "expected it to run as long as the job",
        f"read that node's output. If its script has refused a flag such as --optim, {_ADVICE}",
    )
    sys.stderr.write(f"LaunchError (worker {os.environ.get('RANK')}): {error}\n")
    sys.stderr.flush()
    os._exit(1)


def _unwrap_prefix_stores(store: Store) -> Store:
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    return store


def _make_key(rank: int) -> str:
    return f"hf_decentral/present/{rank}"


def _list_absent(store: Store, size: int) -> list[int]:
    keys = [_make_key(rank) for rank in range(size)]
    return [] if store.check(keys) else [rank for rank, key in enumerate(keys) if not store.check([key])]


def _name_workers(ranks: list[int], size: int) -> str:
    """Return a phrase such as "node 1 (workers 4, 5)". Nodes are named if their sizes fit this one's."""
    workers = _format_numbered("worker", ranks)
    per_node = int(os.environ.get("LOCAL_WORLD_SIZE") or 1)
    if per_node * int(os.environ.get("GROUP_WORLD_SIZE") or 0) != size:
        return workers
    nodes = sorted({rank // per_node for rank in ranks})
    return f"{_format_numbered('node', nodes)} ({workers})"


def _format_numbered(noun: str, numbers: list[int]) -> str:
    """Return a phrase such as "worker 4" or "workers 4, 5"."""
    label = f"{noun}s" if len(numbers) > 1 else noun
    return f"{label} {', '.join(map(str, numbers))}"
