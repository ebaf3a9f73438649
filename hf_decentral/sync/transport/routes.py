"""Decide whether NCCL or staged gloo (``staged.py``) sends this package's GPU tensors between machines.

NCCL is the default. It cannot connect through ssh. It is also slow between distant machines: a communicator
runs its calls in order, and each waits for the peer's message, so a step would wait for a round trip for each
chunk. Gloo keeps all chunks in flight, and can spread them over many connections. But it blocks the host and
is slow inside a machine, so it sends only what gains by it.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch.distributed as dist

from hf_decentral.sync.transport.layout import create_groups_and_get_own
from hf_decentral.sync.transport.messages import gather
from hf_decentral.sync.transport.places import assign_host_numbers, get_hostname_and_node_rank
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.log import PREFIX, format_seconds, print_status

STAGED_BACKEND = "staged_gloo"
KEEP_NCCL_VARIABLE = "HF_DECENTRAL_KEEP_NCCL"
_NEAR_SECONDS = 0.003  # of a round trip; a step has up to 40 messages, each of which waits for half of one
_WORTHWHILE_SECONDS = 0.1  # that gloo must save; a good share of a step on a GPU
_SAMPLES = 16  # a busy machine answers late too, so a link is long only if none of these answers is quick


class _DistantMachines(NamedTuple):
    machine_of_rank: Sequence[int]
    gloo_group: Any
    round_trip: float  # seconds; the same on all ranks


# By default group; None if its machines are near each other.
_distant: WeakKeyDictionary[Any, _DistantMachines | None] = WeakKeyDictionary()


def choose_route(can_gloo_connect: Callable[[], bool]) -> None:
    """Allow staged groups if NCCL would connect distant machines. The first call is collective."""
    if dist.group.WORLD in _distant or "nccl" not in dist.get_backend_config():
        return
    _distant[dist.group.WORLD] = None
    round_trip = _measure_round_trip() if os.environ.get("LOCAL_RANK", "0") == "0" else 0.0
    local = get_hostname_and_node_rank(), round_trip, os.environ.get(KEEP_NCCL_VARIABLE) == "1"
    places, round_trips, keep_nccl = zip(*gather(local), strict=True)
    longest = max(round_trips)
    if longest >= _NEAR_SECONDS and not any(keep_nccl) and len(set(places)) > 1 and can_gloo_connect():
        if dist.get_rank() == 0:
            print_status(
                f"{PREFIX} The machines are {format_seconds(longest)} apart, so gloo replaces NCCL where "
                f"that saves round trips. On a very fast link, try {KEEP_NCCL_VARIABLE}=1."
            )
        register_staged_backend()
        group = create_groups_and_get_own([range(len(places))], None, "gloo")
        _distant[dist.group.WORLD] = _DistantMachines(assign_host_numbers(places), group, longest)


def _measure_round_trip() -> float:
    """Return the seconds of a round trip to the launcher's store, which the first machine serves."""
    store: Any = dist.distributed_c10d._get_default_store()
    shortest = math.inf
    for _ in range(_SAMPLES):
        began = time.perf_counter()
        store.check(["round trip"])
        shortest = min(shortest, time.perf_counter() - began)
        if shortest < _NEAR_SECONDS:
            break
    return shortest


def count_messages_that_repay_gloo(groups: Iterable[Sequence[int]]) -> float:
    """Return from how many messages in flight gloo should send between the ranks of these groups.

    It is 0 where NCCL cannot connect or cannot fill the link, and infinite where gloo never gains.
    """
    distant = _distant.get(dist.group.WORLD)
    if distant is None:
        return 0 if get_staged_backend() else math.inf
    if read_launch_info().connections > 1:
        return 0
    for ranks in groups:
        if len({distant.machine_of_rank[rank] for rank in ranks}) < len(ranks):
            return math.inf  # gloo would also send between the GPUs of a machine
    # Both wait for the first message. NCCL then waits half a round trip for each further one.
    return 1 + _WORTHWHILE_SECONDS / (distant.round_trip / 2)


def get_staged_backend() -> str | None:
    """Return the backend of staged groups if this package may use them between machines, else None."""
    is_staged = STAGED_BACKEND in dist.get_backend_config() or _distant.get(dist.group.WORLD)
    return STAGED_BACKEND if is_staged else None


def get_distant_gloo_group() -> Any:
    """Return a gloo group of all ranks if staged groups replace the default group's NCCL, else None."""
    distant = _distant.get(dist.group.WORLD)
    return distant.gloo_group if distant else None


def list_machines(ranks: Sequence[int], size: int) -> list[int]:
    """Return the machine of each member of a new group; the default group names no ranks."""
    ranks = ranks or range(size)
    distant = _distant.get(dist.group.WORLD) if dist.is_initialized() else None
    if distant:
        return [distant.machine_of_rank[rank] for rank in ranks]
    return read_launch_info().list_machines(ranks) or [0] * size


def register_staged_backend() -> None:
    """Let torch create groups with the backend :data:`STAGED_BACKEND`."""
    if STAGED_BACKEND not in dist.Backend.backend_list:
        dist.Backend.register_backend(STAGED_BACKEND, _create_staged_group, True, ["cpu", "cuda"])


def _create_staged_group(group: Any, nccl_options: object) -> Any:
    from hf_decentral.sync.transport.staged import StagedGroup

    machines = list_machines(group.global_ranks_in_group, group.group_size)
    return StagedGroup(group.store, group.group_rank, machines, group.timeout)
