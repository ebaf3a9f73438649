"""Check the host waits, NCCL calls and peak memory of plain All-Reduce. A step waits only for its loss."""

import gc

import torch
from accelerate import Accelerator, DistributedDataParallelKwargs
from accelerate.utils import send_to_device

from hf_decentral import AccumAdamW, DecentralizedPlugin
from tests.virtual_gpu import events


def check_bucket_views_keep_one_copy_of_the_gradients(zeroes):
    """Keep the gradients between the passes, as zeros or as a sum, while the buckets are rebuilt."""
    options = DistributedDataParallelKwargs(gradient_as_bucket_view=True, bucket_cap_mb=0.01)
    accelerator = Accelerator(kwargs_handlers=[options])
    DecentralizedPlugin("allreduce", averaging="plain").attach(accelerator)
    model = accelerator.prepare(torch.nn.Sequential(*(torch.nn.Linear(64, 64) for _ in range(12))))
    gc.collect()
    before = torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    for _ in range(3):
        if zeroes:
            model.zero_grad(set_to_none=False)
        accelerator.backward(model(torch.ones(64, device=accelerator.device)).sum())
    copies = (torch.cuda.max_memory_allocated() - before) / sum(p.nbytes for p in model.parameters())
    assert copies < 1.25, copies
    assert model.module[-1].bias.grad.tolist() == [1 if zeroes else 3] * 64


def check_step(kind):
    accelerator = Accelerator()
    DecentralizedPlugin("allreduce", averaging="plain").attach(accelerator)
    layer = torch.nn.Linear(8, 8)
    model, optimizer = accelerator.prepare(layer, kind(layer.parameters(), lr=0.01))
    inputs = torch.full((2, 8), float(accelerator.process_index), device=accelerator.device)
    for number in range(7):
        if number == 2:  # a resume, which loads the whole state onto the GPU
            optimizer.load_state_dict(send_to_device(optimizer.state_dict(), accelerator.device))
        accelerator.backward(loss := model(inputs).square().mean())
        loss.item()
        optimizer.step()
        optimizer.zero_grad()
    step = events.steps[-2]
    assert (events.count(step, "sync"), events.count(step, "nccl")) == (1, 1), step


if __name__ == "__main__":
    for zeroes in (True, False):
        check_bucket_views_keep_one_copy_of_the_gradients(zeroes)
    for kind in (torch.optim.SGD, AccumAdamW):
        check_step(kind)
