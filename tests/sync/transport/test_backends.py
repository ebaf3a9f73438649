"""Which library carries the tensors of a device, from what torch says of a group."""

from __future__ import annotations

import os
import threading
import time
from datetime import timedelta
from unittest import mock

import psutil
import pytest
import torch
import torch.distributed as dist

from hf_decentral import decentralize, gossip
from hf_decentral.errors import LaunchError
from hf_decentral.sync.transport.background import BackgroundThread
from hf_decentral.sync.transport.groups import TransportGroups, get_backend_string_with_gloo
from hf_decentral.sync.transport.layout import ShardLayout, create_groups_and_get_own, destroy_group
from hf_decentral.sync.transport.processes import ProcessTransport, get_backend, get_comm_device
from tests.processes import run

CPU, CUDA, XPU = torch.device("cpu"), torch.device("cuda", 1), torch.device("xpu", 0)


@pytest.mark.parametrize(
    ("config", "backends", "places"),
    [
        ("cpu:gloo,cuda:gloo", ("gloo", "gloo", ""), (CPU, CPU, CPU)),
        ("cuda:nccl", ("", "nccl", ""), (CPU, CUDA, CPU)),
        ("cpu:gloo,cuda:nccl", ("gloo", "nccl", ""), (CPU, CUDA, CPU)),
        ("cpu:gloo,xpu:xccl", ("gloo", "", "xccl"), (CPU, CPU, XPU)),
    ],
)
def test_the_backend_of_each_device(config, backends, places, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(dist, "get_backend_config", lambda group: config)
    assert tuple(map(get_backend, (CPU, CUDA, XPU))) == backends
    assert tuple(map(get_comm_device, (CPU, CUDA, XPU))) == places


def _found(rank: int) -> tuple[str, str]:
    return get_backend(CPU), get_backend(CPU, dist.new_group())


@pytest.mark.processes
def test_a_real_group():
    assert run(2, _found) == [("gloo", "gloo")] * 2


def _without_a_cpu_backend(rank):
    assert get_backend_string_with_gloo() is None
    transport = ProcessTransport(20)
    dist.get_backend_config = lambda group=None: "cuda:nccl"
    assert get_backend_string_with_gloo() == "cpu:gloo,cuda:nccl"
    os.environ["GLOO_SOCKET_IFNAME"] = "nowhere0"
    assert get_backend_string_with_gloo() is None
    with pytest.raises(LaunchError, match="GLOO_SOCKET_IFNAME"):
        transport.broadcast_(torch.ones(1))


@pytest.mark.processes
def test_gloo_is_added_to_nccl_only_where_it_connects():
    run(2, _without_a_cpu_backend)


def _released(rank):
    process, kept, counts = psutil.Process(), [], []
    for averaging in ("plain", "int4", "plain", "int4"):
        groups = TransportGroups.open(ShardLayout.from_mesh(None), timedelta(seconds=20))
        transport = ProcessTransport(20, groups=groups)
        del groups
        optimizer = torch.optim.SGD(torch.nn.Linear(8, 8).parameters())
        decentralize(optimizer, "ring", averaging=averaging, transport=transport).step()
        gossip(optimizer).remove()
        dist.barrier()
        transport.release()
        transport.release()
        kept.append(transport)
        counts.append((threading.active_count(), process.num_fds(), len(dist.distributed_c10d._world.pg_map)))
    with pytest.raises(LaunchError, match="released"):
        transport.gather(0)
    group = dist.new_group()
    dist.barrier()
    dist.destroy_process_group()
    destroy_group(group)
    return counts


@pytest.mark.processes
def test_a_released_transport_keeps_no_threads_files_or_groups():
    for counts in run(2, _released):
        assert counts == [(counts[0][0], counts[0][1], 1)] * 4


def _open_with_a_late_worker(rank, connected):
    new_group = dist.new_group

    def connect_slowly(*args, **kwargs):
        group = new_group(*args, **kwargs)
        time.sleep(0.5)
        connected.touch()
        return group

    with mock.patch.object(dist, "new_group", connect_slowly if rank else new_group):
        create_groups_and_get_own([[0, 1]], timedelta(seconds=60))
    return connected.exists()


@pytest.mark.processes
def test_no_worker_can_end_while_another_still_connects_a_group(tmp_path):
    assert run(2, _open_with_a_late_worker, tmp_path / "connected") == [True, True]


def test_a_background_thread_ends_with_its_owner():
    thread = BackgroundThread().submit(threading.current_thread)()
    thread.join(60)
    assert not thread.is_alive()
