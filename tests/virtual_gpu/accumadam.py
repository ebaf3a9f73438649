"""Gossip with AccumAdam on virtual GPUs: fp16 with an overflow, and a kernel that cannot be compiled."""

import os
from functools import partial

import torch
import torch.distributed as dist
from torch import nn

from hf_decentral import AccumAdamW, decentralize, gossip
from hf_decentral.optimizers import accum_kernel

rank = int(os.environ["RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("nccl")


class EngineAverages(AccumAdamW):
    def step(self, closure=None):
        return super().step(closure)


def train(kind, fused):
    torch.manual_seed(0)
    model = nn.Linear(515, 513).cuda()  # its size is no multiple of the kernel's columns
    optimizer = decentralize(kind(model.parameters(), accum=2, fused=fused), "complete", model=model)
    scaler = torch.amp.GradScaler(init_scale=64.0)
    for step in range(5):
        x = torch.full((2, 515), torch.inf if (step, rank) == (2, 1) else 0.1 * (1 + rank + step)).cuda()
        with torch.autocast("cuda", torch.float16):
            loss = model(x).float().square().mean()
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    assert int(optimizer.state[model.weight]["step"]) == 5 - rank
    gossip(optimizer).remove()
    return model.weight.detach().cpu()


expected = train(EngineAverages, fused=False)
assert expected.isfinite().all()
assert all(torch.equal(train(AccumAdamW, fused), expected) for fused in (False, True))
assert accum_kernel.failures

# Triton is missing, so run the kernel's function as it is, with its scalars on the GPU.
accum_kernel.failures.clear()
accum_kernel._compile_kernels.cache_clear()
accum_kernel._compile_step = lambda kind, rule: partial(accum_kernel._step, rule.commits, kind)
torch.testing.assert_close(train(AccumAdamW, fused=True), expected, rtol=0, atol=1e-4)
assert not accum_kernel.failures
dist.destroy_process_group()
