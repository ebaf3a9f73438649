"""A model that will not fit one node is told so, and none that might run is refused."""

from dataclasses import replace
from unittest.mock import patch

import pytest
import torch

from hf_decentral.errors import LaunchError
from hf_decentral.features.sharded.node_memory import (
    ALL_PARTS,
    Capacity,
    Footprint,
    check_model_fits_node,
    count_state_copies,
    find_memory_obstacle,
    warn_of_one_thread,
)
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.optimizers.accum_adam import AccumAdam
from tests.streamed import record_warnings

GB = 10**9
LARGE = Footprint(32 * GB, copies=5)


def check(footprint, gpu=80, host=1000):
    with record_warnings() as warnings:
        # The first node has room.
        check_model_fits_node(
            footprint, 8, Capacity(gpu * GB, host * GB), lambda own: [["", ""], own], "LINE"
        )
    return "".join(warnings)


@pytest.mark.parametrize(
    ("kind", "topology", "size"),
    [
        (torch.optim.SGD, "allreduce", 8),
        (torch.optim.AdamW, "allreduce", 16),
        (AccumAdam, "auto", 20),
        (AccumAdam, "aer", 28),
    ],
)
def test_the_bytes_of_a_parameter(kind, topology, size):
    copies = count_state_copies(kind([torch.zeros(1)]), resolve_settings({"topology": topology}))
    for precision in ({}, {"weight_bytes": 2, "master_bytes": 4}):
        assert Footprint(1, copies=copies, **precision).count_node_bytes(ALL_PARTS, 8) == size


def test_gossip_in_bf16_keeps_two_more_copies_than_plain_gossip():
    assert count_state_copies(None, resolve_settings({"topology": "aer", "averaging": "bf16"})) == 4


@pytest.mark.parametrize(
    ("offloaded", "threads", "cores", "warns"),
    [(ALL_PARTS, 1, 64, True), (ALL_PARTS, 4, 64, False), (ALL_PARTS, 1, 8, False), ((), 1, 64, False)],
)
def test_an_offloaded_optimizer_on_one_thread_gets_a_warning(offloaded, threads, cores, warns, monkeypatch):
    monkeypatch.setattr("psutil.cpu_count", lambda logical: cores)
    monkeypatch.setattr("torch.get_num_threads", lambda: threads)
    with record_warnings() as warnings:
        warn_of_one_thread(replace(LARGE, offloaded=offloaded), 8)
    assert ["`OMP_NUM_THREADS=8`" in text for text in warnings] == [True] * warns


def test_a_state_that_does_not_fit_gets_its_size_and_the_line_to_paste():
    assert "112.0 GB on each of a node's 8 GPUs, and one has 80.0 GB" in check(LARGE)
    assert "`LINE`" in check(LARGE) and not check(LARGE, gpu=112)


def test_offloaded_parts_count_against_the_host():
    offloaded = replace(LARGE, offloaded=("optimizer",))
    assert not check(offloaded)
    assert "640.0 GB of host memory, and a node has 500.0 GB" in check(offloaded, host=500)


def test_weights_that_do_not_fit_are_refused():
    with pytest.raises(LaunchError, match=r"128\.0 GB on each"):
        check(replace(LARGE, sharded=("optimizer",)))


@pytest.mark.parametrize(
    ("billions", "frozen_gb", "gpu_gb", "fits"),
    [(8, 0, 80, True), (8, 0, 40, False), (0.1, 140, 80, True), (0.1, 140, 24, False)],
)
def test_auto_leaves_most_of_the_room_that_the_stock_job_has(billions, frozen_gb, gpu_gb, fits):
    footprint = Footprint(int(billions * 1e9), frozen_gb * 10**9, copies=2)
    with patch.object(Capacity, "read", lambda device: Capacity(gpu_gb * 10**9, 10**12)):
        assert (find_memory_obstacle(footprint, 8, 16, torch.device("cuda")) == "") == fits
