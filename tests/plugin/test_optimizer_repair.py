"""One fault takes one repair, since the optimizers' states are repaired with the weights."""

import logging
from logging.handlers import BufferingHandler

import pytest
import torch

from hf_decentral import DecentralizedPlugin
from tests.plugin.loops import accelerator
from tests.processes import run
from tests.trainer.runs import weights


class CustomAdam(torch.optim.Adam):
    pass


def skip_steps(rank, kind, dtype=torch.float32, skipped=(4,), build=accelerator):
    """Return whether the weights end equal after worker 1 has skipped steps, and the warnings."""
    logging.getLogger("hf_decentral.sync.replicas.replicas").addHandler(log := BufferingHandler(100))
    plugin = DecentralizedPlugin("allreduce", averaging="int1", hosts="1,1").attach(own := build())
    model = torch.nn.Linear(64, 64, dtype=dtype)
    model, optimizer = own.prepare(model, kind(model.parameters(), 0.01))
    for step in range(13):
        own.backward(model(torch.randn(4, 64, dtype=dtype, device=own.device)).square().mean())
        if rank == 0 or step not in skipped:
            optimizer.step()
        optimizer.zero_grad()
    is_equal = torch.equal(*plugin.gather(weights(model)))
    plugin.handler.close()
    return is_equal, [record.getMessage() for record in log.buffer]


def repair_each_optimizer(rank):
    from bitsandbytes.optim import AdamW8bit

    known = [
        (torch.optim.AdamW,),
        (torch.optim.AdamW, torch.bfloat16),
        (AdamW8bit,),
        (torch.optim.Adafactor,),
    ]
    left = [(CustomAdam,), (torch.optim.AdamW, torch.float32, range(10))]  # the last has no state yet
    return [skip_steps(rank, *case) for case in known + left]


@pytest.mark.processes
def test_a_repair_lasts_or_says_that_it_may_not():
    results, _ = run(2, repair_each_optimizer)
    assert [is_equal for is_equal, _ in results] == [True] * 4 + [False] * 2
    for is_equal, (warning,) in results:
        assert ("may still differ, so this can recur" in warning) != is_equal
