"""A small Accelerate loop for elastic runs."""

from __future__ import annotations

import time

import torch
from accelerate import Accelerator, DistributedDataParallelKwargs
from torch import nn
from torch.utils.data import DataLoader
from transformers import TrainerCallback

from hf_decentral import DecentralizedPlugin
from hf_decentral.features.elastic.quorum import list_hosts_ready_to_join

ROWS = torch.randn(15, 4, generator=torch.Generator().manual_seed(0))


class Model(nn.Module):
    def __init__(self, seed, width=3):
        super().__init__()
        torch.manual_seed(seed)
        self.first, self.rare, self.never = nn.Linear(4, width), nn.Linear(4, 1), nn.Linear(1, 1)
        self.seen = []

    def forward(self, x):
        self.seen.append(x)
        return {"loss": self.first(x).square().mean() + (self.rare(x).mean() if x[0, 0] > 0.5 else 0)}


def weights(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def prepared(model, topology, lr=0.05, scaler=None, **settings):
    unused = DistributedDataParallelKwargs(find_unused_parameters=True)
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2, kwargs_handlers=[unused])
    accelerator.scaler = scaler  # Accelerate makes none on CPUs
    plugin = DecentralizedPlugin(topology, **settings).attach(accelerator)
    loader = plugin.shard(DataLoader(ROWS))
    return plugin, *accelerator.prepare(model, torch.optim.AdamW(model.parameters(), lr), loader)


def take_step(plugin, model, optimizer, batches):
    for batch in batches:
        with plugin.accelerator.accumulate(model):
            plugin.accelerator.backward(model(batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()


def wait_for_newcomer(plugin):
    monitor = plugin.elastic._membership._monitor
    while not list_hosts_ready_to_join(monitor.hosts):
        time.sleep(0.05)


class StopAtOnce(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        control.should_training_stop = True
