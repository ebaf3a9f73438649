"""Compare the peak memory on two nodes of virtual GPUs with the manual's table, in bytes a parameter.

CUDA_VISIBLE_DEVICES=0,1,2,3,4,5,6,7 python -m tests.virtual_gpu \\
    torchrun --standalone --nproc-per-node 8 tests/virtual_gpu/nodes.py OUTPUT_FOLDER
"""

import gc
import os
import sys
from unittest.mock import patch

import torch
import torch.distributed as dist
from accelerate import Accelerator
from torch import nn
from transformers import Trainer, TrainingArguments

from hf_decentral import DecentralizedPlugin, DecentralizedTrainer, DecentralizedTrainingArguments
from tests.virtual_gpu import events
from tests.virtual_gpu.install import fill_card

NODE = int(os.environ["WORLD_SIZE"]) // 2
LAYOUT = {"hosts": f"{NODE},{NODE}", "bucket_mb": 0.004}
METHODS = {
    "plain gossip": {"topology": "complete", "gossip_between": "nodes"},
    "streamed gossip": {"averaging": "stream(8, 3)"},
}

# By the GPUs of a node, for a Trainer and a loop.
PUBLISHED = {
    1: {"plain gossip": (28.6, 28.6), "streamed gossip": (21.6, 21.6)},
    4: {"plain gossip": (14.8, 27.2), "streamed gossip": (13.1, 25.3)},
}


class Net(nn.Sequential):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


def train_with_trainer(model, settings):
    rows = [{"x": torch.ones(128)}] * 64
    options = {"max_steps": 5, "per_device_train_batch_size": 1, "disable_tqdm": True, "report_to": "none"}
    if settings:
        options |= settings | LAYOUT | {"optim": "accumadam"}
        trainer = DecentralizedTrainer(
            model, DecentralizedTrainingArguments(sys.argv[1], **options), None, rows
        )
    else:
        trainer = Trainer(model, TrainingArguments(sys.argv[1], **options), None, rows)
    trainer.train()
    return trainer.optimizer


def train_with_loop(model, settings):
    accelerator = Accelerator()
    plugin = DecentralizedPlugin(**settings, **LAYOUT).attach(accelerator)
    model, optimizer = accelerator.prepare(model, plugin.optimizer(model, lr=1e-3))
    for _ in range(5):
        accelerator.backward(model(torch.ones(1, 128, device=accelerator.device))["loss"])
        optimizer.step()
        optimizer.zero_grad()
    accelerator.save_state(sys.argv[1])
    accelerator.free_memory()
    return optimizer


# The model has a thousandth of GPT-2's weights, and so have the parts that are handled at once.
@patch("hf_decentral.sync.gossip.stream.rule._MAX_CHUNK_ELEMENTS", 1 << 11)
@patch("hf_decentral.sync.gossip.stream.catch_up._ROUND_BYTES", 1 << 13)
@patch("hf_decentral.sync.gossip.decisions._SAMPLED_ELEMENTS", 1 << 7)
@patch("hf_decentral.features.nodes.slices._BROADCAST_BYTES", 1 << 15)
@patch("hf_decentral.sync.transport.link_test._MAX_BYTES", 1 << 15)
@patch("hf_decentral.optimizers.accum_sliced._GPU_BATCH", 1 << 14)
@patch.dict("hf_decentral.optimizers.accum_members.MAX_ELEMENTS", cuda=1 << 10)
@fill_card()
def measure_peak(train, settings):
    """Return the largest peak of any GPU in five steps and a checkpoint."""
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    before, first_step = torch.cuda.memory_allocated(), len(events.steps) - 1
    model = Net(*(nn.Linear(128, 128, bias=False) for _ in range(7)))
    optimizer = train(model, settings)
    peak = max(torch.cuda.max_memory_allocated(), *(step["peak"] for step in events.steps[first_step:]))
    largest = torch.tensor((peak - before) / sum(p.numel() for p in model.parameters())).cuda()
    if dist.get_rank() == 0:  # while the others wait in a collective
        moments = [optimizer.state[p]["exp_avg"] for p in model.parameters()]
        assert all(x.is_cuda and x.shape == (128, 128) for x in moments)
    dist.all_reduce(largest, dist.ReduceOp.MAX)
    return round(float(largest), 1)


if __name__ == "__main__":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    stock = measure_peak(train_with_trainer, {})
    of_trainer = {name: measure_peak(train_with_trainer, settings) for name, settings in METHODS.items()}
    of_loop = {name: measure_peak(train_with_loop, settings) for name, settings in METHODS.items()}
    if dist.get_rank() == 0:
        print(f"stock DDP {stock}, a Trainer {of_trainer}, a loop {of_loop}", flush=True)
    for name, (trainer_limit, loop_limit) in PUBLISHED.get(NODE, {}).items():
        assert of_trainer[name] <= trainer_limit and of_loop[name] <= loop_limit, (of_trainer, of_loop)
