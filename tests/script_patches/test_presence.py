"""A worker is refused only once it is known to run without the package, however late it is."""

import os
import time

import pytest
import torch
import torch.distributed as dist

from hf_decentral.sync.replicas import presence
from tests.processes import outcomes, run


def start_training(rank, last_has_package):
    """Worker 0 has the config lines, 1 attaches the plugin late, and 2 is later still."""
    store = dist.distributed_c10d._get_default_store()
    presence._GRACE_SECONDS = 0.1
    if rank == 0:
        next(presence.announce_in_rendezvous(lambda: iter([(store, rank, 3)])))
    else:
        presence._unwrap_prefix_stores(store).wait([presence._PROBE_KEY])
        time.sleep(0.2 * rank)
    if rank == 2 and not last_has_package:
        torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    for _ in range(2):  # as for two models
        presence.check_all_workers_present()
    dist.all_reduce(total := torch.tensor(rank))
    return int(total)


@pytest.mark.processes
def test_late_workers_are_awaited():
    assert run(3, start_training, True) == [3, 3, 3]


@pytest.mark.processes
def test_a_worker_that_enters_ddp_without_the_package_ends_the_run():
    *ours, stock = outcomes(3, start_training, False)
    assert all("runs without hf-decentral on worker 2," in outcome.error for outcome in ours)
    assert "DDP expects same model" in stock.error
    assert [outcome.exit_code for outcome in ours] == [1, 1]


def test_nodes_are_named_only_if_their_sizes_are_known(monkeypatch):
    monkeypatch.setattr(os, "environ", {"LOCAL_WORLD_SIZE": "2", "GROUP_WORLD_SIZE": "3"})
    assert presence._name_workers([0, 1, 4, 5], 6) == "nodes 0, 2 (workers 0, 1, 4, 5)"
    assert presence._name_workers([4], 5) == "worker 4"
