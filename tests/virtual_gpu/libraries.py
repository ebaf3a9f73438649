"""Train on two nodes of virtual GPUs under DDP, FSDP2 or DeepSpeed's CUDA branch, and record each step."""

import os
import sys
from collections import Counter
from contextlib import contextmanager
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from transformers import PrinterCallback, TrainerCallback

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from tests.features.sharded.deepspeed.runs import make_config, start_again
from tests.virtual_gpu import events

METHODS = {
    "plain": {"topology": "complete", "optim": "accumadam"},
    "bf16": {"topology": "complete", "averaging": "bf16", "optim": "accumadam"},
    "stream": {"topology": "complete", "averaging": "stream(3, 2)", "optim": "accumadam"},
    "int4": {"topology": "allreduce", "averaging": "int4", "optim": "adamw_torch_fused"},
    "split": {"topology": "allreduce", "averaging": "split", "optim": "adamw_torch_fused"},
    "stock": {"topology": "allreduce", "averaging": "plain", "optim": "adamw_torch_fused"},
}
_FSDP = {
    "ACCELERATE_USE_FSDP": "true",
    "FSDP_VERSION": "2",
    "FSDP_AUTO_WRAP_POLICY": "TRANSFORMER_BASED_WRAP",
}


class Net(nn.Module):
    _no_split_modules = ("Linear",)

    def __init__(self, width, depth):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(width, width, bias=k < 2) for k in range(depth))

    def forward(self, x):
        for layer in self.layers:
            x = x + layer(x).tanh()
        return {"loss": x.float().square().mean()}


class StepLog(TrainerCallback):
    """Keeps the events and the peak memory of each step of a Trainer, in which ZeRO takes several."""

    def __init__(self):
        self.events, self.peaks = [], []
        self._leftover = torch.cuda.memory_allocated()

    def on_step_end(self, *args, **kwargs):
        self.events.append(sum(events.steps, Counter()))
        self.peaks.append(torch.cuda.max_memory_allocated() - self._leftover)
        events.steps[:] = [Counter()]
        torch.cuda.reset_peak_memory_stats()


def connect():
    os.environ["DS_ACCELERATOR"] = "cuda"
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")


@contextmanager
def open_trainer(library, method, width=32, depth=2, zero=None, config=None, **options):
    """Yield a Trainer and its :class:`StepLog`. ``library`` is ddp, fsdp, or zero with a stage."""
    stage = int(library[-1]) if library.startswith("zero") else 0
    start_again(stage)
    log, node = StepLog(), dist.get_world_size() // 2
    # As in the configs of Transformers' manual, vectors stay gathered, and reductions overlap.
    zero = {"overlap_comm": True, "stage3_param_persistence_threshold": width, "sub_group_size": 10**9} | (
        zero or {}
    )
    defaults = {
        "deepspeed": make_config(stage, zero, config) if stage else None, "hosts": f"{node},{node}",
        "max_steps": 4, "per_device_train_batch_size": 1, "gradient_accumulation_steps": 2, "bf16": True,
        "learning_rate": 1e-2, "logging_steps": 1, "save_strategy": "no", "disable_tqdm": True,
    }  # fmt: skip
    with patch.dict(os.environ, _FSDP if library == "fsdp" else {}):
        args = DecentralizedTrainingArguments(sys.argv[1], **defaults | METHODS[method] | options)
        torch.manual_seed(0)
        samples = [{"x": x} for x in torch.randn(128, width)]
        trainer = DecentralizedTrainer(Net(width, depth), args, train_dataset=samples, callbacks=[log])
        trainer.remove_callback(PrinterCallback)
        yield trainer, log
