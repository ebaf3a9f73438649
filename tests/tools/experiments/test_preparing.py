"""Hosts that prepare their data at different speeds, fail, or die."""

import os
import time

import pytest
import torch.distributed as dist

from hf_decentral.errors import PeerLost
from hf_decentral.tools.experiments.preparing import wait_for_data_preparation
from tests.processes import outcomes

pytestmark = pytest.mark.processes

TIMEOUT = 2.0


def slow_then_failing_then_dead(rank, marker):
    def prepare(timeout, work):
        with wait_for_data_preparation(timeout):
            if rank == 0:
                work()

    dist.barrier()
    prepare(TIMEOUT, lambda: (time.sleep(1.5 * TIMEOUT), marker.touch()))
    assert marker.exists()
    with pytest.raises(PeerLost if rank else FileExistsError) as failed:
        prepare(60, marker.mkdir)
    with pytest.raises(PeerLost) as dead:
        prepare(0.2, lambda: os._exit(1))
    return str(failed.value), str(dead.value)


def test_a_slow_host_is_awaited_and_a_failed_or_dead_one_is_named(tmp_path):
    _, waiting = outcomes(2, slow_then_failing_then_dead, tmp_path / "prepared")
    assert not waiting.error
    failed, dead = waiting.value
    assert "worker 0 failed: FileExistsError" in failed
    assert "worker 0 sent no heartbeat" in dead
