"""Count the host waits and NCCL calls of a step of plain All-Reduce, whose only wait is for its loss."""

import torch
from accelerate import Accelerator

from hf_decentral import DecentralizedPlugin
from tests.virtual_gpu import events

if __name__ == "__main__":
    accelerator = Accelerator()
    DecentralizedPlugin("allreduce", averaging="plain").attach(accelerator)
    layer = torch.nn.Linear(8, 8)
    model, optimizer = accelerator.prepare(layer, torch.optim.SGD(layer.parameters(), lr=0.01))
    inputs = torch.full((2, 8), float(accelerator.process_index), device=accelerator.device)
    for _ in range(7):
        accelerator.backward(loss := model(inputs).square().mean())
        loss.item()
        optimizer.step()
        optimizer.zero_grad()
    step = events.steps[-2]
    assert (events.count(step, "sync"), events.count(step, "nccl")) == (1, 1), step
