"""Code that inspects the interpreter speaks up when its reading fails."""

import gc
from types import FunctionType
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

from hf_decentral.errors import CheckpointError, LaunchError
from hf_decentral.plugin.followers import WeightCopyTracker
from hf_decentral.script_patches import rendezvous
from hf_decentral.sync.allreduce.look_ahead import LookAhead
from hf_decentral.utils.log import warn_once
from tests.processes import run


@pytest.fixture
def trained():
    warn_once.cache_clear()
    model = torch.nn.Linear(2, 2)
    LookAhead(optimizer := torch.optim.AdamW(model.parameters()), 0.5)
    return model, optimizer


def move_to_module(function, module):
    return FunctionType(function.__code__, globals() | {"__name__": module})


def test_a_torch_that_calls_hooks_from_a_helper_is_refused(trained):
    def run_hooks(optimizer):
        for hook in optimizer._optimizer_step_pre_hooks.values():
            hook(optimizer, (optimizer,), {})

    with pytest.raises(LaunchError, match="run_hooks"):
        move_to_module(run_hooks, "torch.optim.optimizer")(trained[1])


def test_an_accelerate_that_hides_its_checkpoint_is_refused(trained):
    def load_fsdp_optimizer(model, optimizer):
        get_optimizer_state_dict(model, optimizer)

    with pytest.raises(CheckpointError, match="load_fsdp_optimizer"):
        move_to_module(load_fsdp_optimizer, "accelerate.utils")(*trained)


def test_frozen_objects_are_pointed_out(trained, caplog):
    gc.collect()
    gc.freeze()
    WeightCopyTracker().find_and_record_copies(trained[0], trained[:1])
    assert "gc.freeze" in caplog.text


def _call_from_two_lines(rank):
    detector = rendezvous.AllRanksCallDetector("test", 0)
    with patch.object(rendezvous, "warn_once") as warn:
        assert rank == 0 or not detector.do_all_ranks_reach_call("save", 0)
        dist.barrier()
        assert rank == 1 or not detector.do_all_ranks_reach_call("save", 0)
    return warn.call_count


@pytest.mark.processes
def test_a_call_of_all_workers_from_different_lines_is_pointed_out():
    assert run(2, _call_from_two_lines) == [1, 0]
