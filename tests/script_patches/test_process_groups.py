"""A backend that takes its GPU from LOCAL_RANK, as NCCL does from torch 2.15 on, gets the worker's."""

import os

import pytest
import torch.distributed as dist

from hf_decentral.script_patches.process_groups import patch_process_groups
from hf_decentral.utils.launched import GPU_VARIABLE
from tests import processes


def create_groups(rank):
    def create_backend(*arguments):
        bound.append(os.environ["CUDA_VISIBLE_DEVICES"].split(",")[int(os.environ["LOCAL_RANK"])])
        return dist.ProcessGroupGloo(*arguments)

    bound = []
    patch_process_groups()
    dist.Backend.register_backend("like_nccl", create_backend, devices=["cpu"])
    for visible in ("1,0,2", "0,1,2"):  # a script may restore the usual order
        os.environ.update({"LOCAL_RANK": "1", GPU_VARIABLE: "1", "CUDA_VISIBLE_DEVICES": visible})
        dist.new_group(backend="like_nccl")
        assert os.environ["LOCAL_RANK"] == "1"
    return bound


@pytest.mark.processes
def test_a_group_binds_the_workers_gpu_beside_spare_ones():
    assert processes.run(1, create_groups) == [["1", "1"]]
