"""A run in which one worker skips optimizer steps."""

import logging
from logging.handlers import BufferingHandler

import torch

from hf_decentral import DecentralizedPlugin
from tests.plugin.loops import accelerator
from tests.trainer.runs import weights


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
