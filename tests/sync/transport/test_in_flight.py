"""The bound on the chunks in flight, and the thread that starts them."""

import os
import threading
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist

from hf_decentral.features.balance.speed import ComputeTimer
from hf_decentral.sync.transport.collectives import CollectiveKind, CollectivePipeline, CollectiveRequest
from hf_decentral.sync.transport.layout import ShardLayout
from tests.processes import run


def send_chunks(rank):
    pipeline, one, arrived = (
        CollectivePipeline.open(ShardLayout.from_mesh(None), None, None),
        torch.ones(1),
        [],
    )

    def exchange():
        arrived.append((yield CollectiveRequest(CollectiveKind.GATHER, one)))

    for sender in range(2):  # an adapter of 10 M parameters in float32 leaves before any answer comes
        for _ in range(20 * (rank == sender)):
            pipeline.submit(exchange(), one, 2_000_000)
        dist.barrier()
    pipeline.wait()

    timer = ComputeTimer(on_gpu=False)
    for nbytes, most in ((8 << 20, 6), (1 << 30, 3)):
        arrived.clear()
        with (
            patch.object(timer, "exclude_from_timing", wraps=timer.exclude_from_timing) as excluded,
            timer.time_step([]),
        ):
            for submitted in range(1, 21):
                pipeline.submit(exchange(), one, nbytes)
                assert submitted - len(arrived) <= most
        pipeline.wait()
        assert (len(arrived), excluded.call_count) == (20, 20 - most)
    dist.barrier()


@pytest.mark.processes
def test_only_a_large_model_waits_for_room_and_balancing_does_not_count_that():
    run(2, send_chunks)


def send_on_one_core(rank):
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    pipeline, one, seen = CollectivePipeline.open(ShardLayout.from_mesh(None), None, None), torch.ones(1), []

    def exchange():
        seen.append((threading.current_thread(), torch.is_grad_enabled(), torch.is_autocast_enabled("cpu")))
        seen.append((yield CollectiveRequest(CollectiveKind.GATHER, one * rank)).tolist())

    def fail():
        raise ArithmeticError("in encoding")
        yield

    with torch.autocast("cpu"):
        pipeline.submit(exchange(), one)
    pipeline.wait()
    assert seen == [(threading.current_thread(), False, False), [0, 1]]

    pipeline.submit(fail(), one)  # inside backward, which must go on
    with pytest.raises(ArithmeticError, match="in encoding"):
        pipeline.wait(recurs=False)
    dist.barrier()


@pytest.mark.processes
def test_a_worker_with_one_core_encodes_in_the_calling_thread_and_raises_when_it_waits():
    run(2, send_on_one_core)
