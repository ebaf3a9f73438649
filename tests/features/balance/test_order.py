"""Workers that share the steps of a stream all follow the first worker's."""

import pytest
import torch.distributed as dist

from hf_decentral.features.balance.order import iterate_first_workers_stream
from tests.processes import run


def gather(value):
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def read_steps(rank):
    streams = [[[[1], [2]], [[3], [4]], [[5], [6]]], [[[1], [2]], [[4], [3]]]]
    return list(iterate_first_workers_stream(iter(streams[rank]), gather)), streams[0]


@pytest.mark.processes
def test_streams_that_begin_to_differ_repeat_and_omit_no_sample():
    for steps, expected in run(2, read_steps):
        assert steps == expected
