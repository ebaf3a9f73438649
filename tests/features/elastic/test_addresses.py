"""Hosts in network namespaces, of which the first knows the lighthouse by its loopback address."""

from __future__ import annotations

import ctypes
import os
from contextlib import ExitStack
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from benchmarks.fault_drill import _PartitionableNetwork
from hf_decentral.errors import LaunchError
from hf_decentral.features.elastic.lighthouse import serve_lighthouse
from tests import processes
from tests.features.elastic.loops import Model, prepared, take_step, weights
from tests.launch.rig import needs_namespaces


def train(rank, lighthouse, comm_timeout):
    settings = {"lighthouse": lighthouse, "slot": rank, "slots": 3, "comm_timeout": comm_timeout}
    plugin, model, optimizer, loader = prepared(Model(rank), "allreduce", **settings)
    try:
        for _, batches in plugin.batches(loader, 2):
            take_step(plugin, model, optimizer, batches)
    finally:
        plugin.elastic.leave()
    return plugin.elastic.slots, weights(model)


def _host(rank, namespaces, first_address):
    store = dist.distributed_c10d._get_default_store()
    store.set_timeout(timedelta(seconds=120))
    dist.barrier()
    dist.destroy_process_group()
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "GLOO_SOCKET_IFNAME"):
        del os.environ[name]
    with open(namespaces[rank]) as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
    with ExitStack() as stack:
        for port in (29510, 29511) if rank == 0 else ():
            stack.enter_context(serve_lighthouse(f"0.0.0.0:{port}", heartbeat_timeout=8))
        address = first_address if rank else "127.0.0.1"
        results = [train(rank, f"{address}:29510", 60)]
        if rank:
            results.append(train(rank, f"{address}:29511", 8))  # two hosts start after that deadline
            store.set(f"{rank} ended", "")
        else:
            os.environ["GLOO_SOCKET_IFNAME"] = "lo"
            with pytest.raises(LaunchError, match=r"slot 0 at 127\.0\.0\.1"):
                train(rank, f"{address}:29511", 8)
            store.wait(["1 ended", "2 ended"])
    return results


@pytest.mark.python313
@needs_namespaces
@pytest.mark.processes
def test_a_host_on_loopback_moves_to_the_network_of_the_others_or_is_refused_alone():
    with _PartitionableNetwork(["1gbit"] * 3) as network:
        paths = [network.get_namespace_path(host) for host in range(3)]
        (first,), (second, one), (third, other) = processes.run(
            3, _host, paths, network.get_ip_address(0), timeout=150
        )
    assert first[0] == second[0] == third[0] == [0, 1, 2] and torch.equal(first[1], third[1])
    assert one[0] == other[0] == [1, 2] and torch.equal(one[1], other[1])
