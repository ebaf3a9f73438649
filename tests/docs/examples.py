"""Run an example of the manual, given the names that a reader's script has."""

import os

import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from transformers import GPT2Config, GPT2LMHeadModel

from hf_decentral import DecentralizedPlugin, QuantizedAllReduce
from tests.plugin.loops import accelerator

TOKENS = (torch.arange(32)[:, None] + torch.arange(8)) % 32
ROWS = [{"input_ids": row, "labels": row} for row in TOKENS]
IMPORTED = (os, torch, init_device_mesh, fully_shard, DistributedDataParallel, QuantizedAllReduce)


def measure_loss(model):
    with torch.no_grad():
        return model.eval()(TOKENS, labels=TOKENS).loss.item()


def run_example(rank, folder, code):
    """Return the loss before the example, and the one that it evaluates or ends with."""

    def train(model, optimizer):
        for batch in TOKENS.roll(4 * rank, 0).split(8):
            model(batch, labels=batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()

    os.chdir(folder)
    torch.manual_seed(0)
    sizes = {"vocab_size": 32, "n_positions": 8, "n_embd": 32, "n_layer": 1, "n_head": 2}
    model = GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
    before, evaluated = measure_loss(model), []
    names = {value.__name__: value for value in IMPORTED} | {
        "accelerator": accelerator(),
        "model": model.train(),
        "optimizer": torch.optim.AdamW(model.parameters(), lr=1e-2),
        "dataset": ROWS,
        "loader": DataLoader(ROWS, batch_size=4),
        "train": train,
        "evaluate": lambda model: evaluated.append(measure_loss(model)),
        "device_type": "cpu",
        "machines": 2,
        "gpus": 2,
    }
    if "plugin." in code and "plugin =" not in code:
        names["plugin"] = DecentralizedPlugin("allreduce", averaging="auto").attach(names["accelerator"])
    exec(code, names)
    return before, evaluated[0] if evaluated else measure_loss(model)
