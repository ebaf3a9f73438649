"""Processes that are each a launch of their own, with a real lighthouse in the first one."""

from __future__ import annotations

import os
from contextlib import ExitStack
from datetime import timedelta
from itertools import count

import torch.distributed as dist

from hf_decentral.features.elastic.lighthouse import serve_lighthouse
from tests import processes

_servers, _numbers = ExitStack(), count()


def start_lighthouse(rank, store, heartbeat_timeout=8):
    """Point all hosts to a new lighthouse. Collective. An old one makes a run wait for the last to expire."""
    key = f"lighthouse {next(_numbers)}"
    if rank == 0:
        store.set(key, _servers.enter_context(serve_lighthouse("127.0.0.1:0", heartbeat_timeout)))
    os.environ["DECENTRAL_LIGHTHOUSE"] = store.get(key).decode()


def _host(rank, function, args):
    store = dist.distributed_c10d._get_default_store()  # for the hosts to wait for each other
    store.set_timeout(timedelta(seconds=200))
    heartbeat = 8 if dist.get_world_size() > 1 else 2  # a restart waits this long for its predecessor
    dist.barrier()
    dist.destroy_process_group()
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE"):
        del os.environ[name]
    with _servers as stack:
        if rank == 0:
            store.set(
                "lighthouse",
                stack.enter_context(serve_lighthouse("127.0.0.1:0", heartbeat_timeout=heartbeat)),
            )
        os.environ.update(
            DECENTRAL_LIGHTHOUSE=store.get("lighthouse").decode(),
            DECENTRAL_SLOT=str(rank % 3),
            DECENTRAL_SLOTS="3",
            DECENTRAL_COMM_TIMEOUT="120",
        )
        return function(rank, store, *args)


def as_under_torchrun():
    """A launch of one process, in which Accelerate still wraps the model in DDP."""
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)


def run(count, function, *args):
    """Return what ``function(rank, store, *args)`` returned on each host; None for one that was killed."""
    outcomes = processes.outcomes(count, _host, function, args, timeout=280)
    errors = "".join(outcome.error for outcome in outcomes)
    assert not errors, errors
    return [outcome.value for outcome in outcomes]
