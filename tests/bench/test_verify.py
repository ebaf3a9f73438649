"""The doctor's comparison with a plain All-Reduce passes a working network and fails a broken one."""

import torch.distributed as dist

from hf_decentral.bench.models import World
from hf_decentral.bench.verify import CASES, verify
from tests.processes import run


def verified(rank, broken):
    if broken:  # half of each message with weights or gradients arrives as zeros

        def damaged(tensor):
            tensor = tensor.clone()
            tensor[..., tensor.shape[-1] // 2 :] = 0
            return tensor

        send, exchange = dist.isend, dist.all_to_all_single
        dist.isend = lambda tensor, *args: send(damaged(tensor), *args)
        dist.all_to_all_single = lambda out, tensor, **options: exchange(
            out, damaged(tensor) if options.get("async_op") else tensor, **options
        )
        reduce = dist.all_reduce
        dist.all_reduce = lambda tensor, **options: reduce(
            tensor.copy_(damaged(tensor)) if options else tensor, **options
        )
    return verify(World(rank, dist.get_world_size()))


def test_four_workers_pass():
    for passed, report in run(4, verified, False):
        assert passed, report


def test_damaged_messages_fail_every_case():
    for passed, report in run(2, verified, True):
        assert not passed and report.count("expected at most") == len(CASES), report
