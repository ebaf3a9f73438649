"""Receives that are posted early keep their order, are bounded, and have no deadline until waited for."""

import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from hf_decentral.sync.transport.link import channel as module
from hf_decentral.sync.transport.link.core import Link
from hf_decentral.sync.transport.lost import is_connection_error
from tests.processes import run
from tests.virtual_gpu.collectives import check_ddp_messages

pytestmark = pytest.mark.processes


def _exchange(channel, rank, sizes):
    sent = [torch.full((2, size), 10.0 * k + rank) for k, size in enumerate(sizes)]
    received = list(map(torch.empty_like, sent))
    for transfer in list(map(channel.start_all_to_all, received, sent)):
        transfer.wait()
    assert all(got[peer].eq(10 * k + peer).all() for k, got in enumerate(received) for peer in (0, 1))
    channel.post_receives_for_next_step()


def _use(rank):
    module._MAX_EARLY_BYTES = 40 if rank else 1000
    channel = module.Channel(Link.open(dist.new_group()))
    for sizes in ([4, 4, 4], [4, 500, 4, 4, 4], [2, 0], [4, 2]):
        _exchange(channel, rank, sizes)
    held = sum(buffer.nbytes for posted in channel._posted.values() for buffer, _ in posted)

    hasty = module.Channel(Link.open(dist.new_group(timeout=timedelta(seconds=3))))
    _exchange(hasty, rank, [4])
    time.sleep(3.2)  # a long evaluation
    _exchange(hasty, rank, [4])
    if rank == 0:  # the other exits with its receives posted
        with pytest.raises(RuntimeError) as error:
            _exchange(channel, rank, [4])
        assert is_connection_error(error.value)
    return held


def test_early_receives_outlast_the_deadline_and_notice_an_exit():
    assert run(2, _use) == [3 * 16 + 8, 16 + 8]


def _check_ddp_messages(rank):
    for is_static in (False, True):
        check_ddp_messages(torch.device("cpu"), is_static)


def test_buffers_and_unused_parameters_on_hosts_of_two_workers():
    run(4, _check_ddp_messages)
