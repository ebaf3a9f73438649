"""Check on four virtual GPUs what AccumAdam's packs allocate, and that DDP nodes can read their moments."""

import gc
import os
import sys
from copy import deepcopy
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from transformers import TrainerCallback

from hf_decentral import (
    AccumAdamW,
    DecentralizedTrainer,
    DecentralizedTrainingArguments,
    decentralize,
    gossip,
)
from hf_decentral.optimizers import accum_members, accum_packs

SCRATCH_BYTES = 1 << 16  # of a model with four times as many


def measure_peak(size=1 << 11, count=32):
    """Return the peak bytes of gossip with a save in the middle, the weights, and the batches of packs."""
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    torch.manual_seed(0)
    params = [nn.Parameter(torch.randn(size).cuda()) for _ in range(count)]
    optimizer = decentralize(AccumAdamW(params, horizon="short", fused=False), "complete")
    torch.manual_seed(dist.get_rank())
    for p in params:
        p.grad = torch.randn(size).cuda()
    for _ in range(3):
        optimizer.step()
    batches = len(optimizer._pack_plan.batches)
    optimizer.state_dict()
    optimizer.step()
    peak = torch.cuda.max_memory_allocated() - before
    handle = gossip(optimizer)
    handle.remove()
    handle.transport.release()
    return peak, [p.detach().cpu() for p in params], batches


def compare_peaks(**sizes):
    """Return how many more bytes packs take."""
    peak, weights, batches = measure_peak(**sizes)
    with patch.dict(accum_members.MAX_ELEMENTS, cuda=0):
        usual_peak, expected, _ = measure_peak(**sizes)
    assert batches > 1
    torch.testing.assert_close(weights, expected, rtol=0, atol=0)
    return peak - usual_peak


class Net(nn.Sequential):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


class ReadState(TrainerCallback):
    def __init__(self, read):
        self.read = read

    def on_step_end(self, args, state, control, optimizer, **_):
        if state.global_step == 3:
            assert optimizer.optimizer._pack_plan.batches
            self.read(optimizer.optimizer)


def read_state_on_ddp_nodes(read):
    """A thread sends each process's rows on a stream of its own, so unpacking them first would be a race."""
    args = DecentralizedTrainingArguments(
        sys.argv[1], max_steps=3, optim="accumadam", topology="complete", gossip_between="nodes", hosts="2,2",
        per_device_train_batch_size=1, save_strategy="no", disable_tqdm=True, report_to="none",
    )  # fmt: skip
    model = Net(*(nn.Linear(8, 8) for _ in range(4)))
    rows = [{"x": torch.ones(8)}] * 12
    DecentralizedTrainer(model, args, train_dataset=rows, callbacks=[ReadState(read)]).train()


if __name__ == "__main__":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    read_state_on_ddp_nodes(AccumAdamW.state_dict)
    read_state_on_ddp_nodes(deepcopy)
    with patch.dict(accum_packs.SCRATCH_BYTES, cuda=SCRATCH_BYTES):
        assert compare_peaks() <= 2.05 * SCRATCH_BYTES
