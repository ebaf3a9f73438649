"""Messages among the processes of one host."""

from unittest.mock import patch

import pytest
import torch.distributed as dist

from hf_decentral import DecentralizedPlugin
from hf_decentral.sync.transport import messages
from tests.plugin.loops import accelerator
from tests.processes import run


def _gather(rank):
    plugin = DecentralizedPlugin("allreduce", lighthouse="127.0.0.1:1", slot=0, slots=2)  # never contacted
    plugin.attach(accelerator())
    with patch.object(messages, "gather", wraps=messages.gather) as gather:
        values = plugin.handler.gather(rank)
    _, group = gather.call_args.args
    return values, group not in (None, dist.group.WORLD) and dist.get_backend(group)


@pytest.mark.python313
@pytest.mark.processes
def test_objects_avoid_the_default_group_which_is_nccl_on_gpus():
    assert run(2, _gather) == [([0, 1], "gloo")] * 2
