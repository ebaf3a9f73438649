"""The tunnel's group on CPU tensors, for every version of torch. The virtual GPUs need torch 2.16."""

import os
from datetime import timedelta
from itertools import product

import pytest
import torch
import torch.distributed as dist
from torch.distributed import _functional_collectives as functional
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close

from hf_decentral.script_patches.methods import replace_method
from hf_decentral.script_patches.process_groups import _create_group
from hf_decentral.sync.transport.small_collectives import shorten_small_collectives
from hf_decentral.sync.transport.staged import StagedGroup
from hf_decentral.utils.launched import LaunchInfo
from tests.processes import run


def check_collectives(rank, group):
    assert isinstance(group, StagedGroup)
    own, objects, got = torch.tensor([1.0, 2.0]) + 2 * rank, [None, None], torch.zeros(2)
    dist.all_gather_object(objects, rank, group)
    assert objects == [0, 1]
    dist.all_reduce(mean := own.clone(), dist.ReduceOp.AVG, group)
    assert mean.tolist() == [2, 3]
    dist.all_to_all_single(got, own, group=group)
    assert got.tolist() == [1 + rank, 3 + rank]
    calls = (dist.irecv, got), (dist.isend, own)
    for work in dist.batch_isend_irecv([dist.P2POp(*call, 1 - rank, group) for call in calls]):
        work.wait()
    assert got.tolist() == [3 - 2 * rank, 4 - 2 * rank]
    # These and DDP call from C++, which finds a method by its name.
    assert functional.all_reduce(own, "avg", group).tolist() == [2, 3]
    assert functional.all_gather_tensor(own, 0, group).tolist() == [1, 2, 3, 4]
    assert functional.reduce_scatter_tensor(own, "avg", 0, group).tolist() == [2 + rank]
    model = DistributedDataParallel(torch.nn.Linear(2, 1), process_group=group)
    model(own).backward()
    assert model.module.weight.grad.tolist() == [[2, 3]]
    dist.barrier(group)


def use_staged_groups(rank, store):
    dist.destroy_process_group()
    os.environ.update(LaunchInfo(workers=[1, 1]).to_environment(), WORLD_SIZE="2", LOCAL_WORLD_SIZE="1")
    replace_method(dist.distributed_c10d, "_new_process_group_helper", _create_group)
    dist.init_process_group("nccl", store, rank=rank, world_size=2)
    shorten_small_collectives(machines=2)
    for group in (dist.group.WORLD, dist.new_group()):
        check_collectives(rank, group)
    dist.destroy_process_group(group)
    return dist.get_backend()


@pytest.mark.processes
def test_a_staged_group_replaces_nccl_between_machines(tmp_path):
    assert run(2, use_staged_groups, (tmp_path / "store").as_uri()) == ["nccl"] * 2


def gather_on_two_machines(rank):
    store = dist.PrefixStore("staged", dist.distributed_c10d._get_default_store())
    group = StagedGroup(store, rank, [0, 0, 1], timedelta(seconds=60))
    torch.manual_seed(0)
    for length, dtype in product((0, 1, 7, 999), (torch.float32, torch.bfloat16, torch.bool)):
        every = torch.randn(3, length).log().to(dtype)  # with NaN
        whole, parts = torch.empty_like(every), list(torch.empty_like(every))
        group.all_gather_single(whole, every[rank]).wait()
        group.allgather([parts], [every[rank]]).wait()
        assert_close([whole, torch.stack(parts)], [every, every], rtol=0, atol=0, equal_nan=True)


@pytest.mark.processes
def test_small_and_large_gathers_are_exact_where_ranks_share_a_machine():
    run(3, gather_on_two_machines)
