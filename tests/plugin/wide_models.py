"""Models wide enough for low-bit formats, and runs that continue or resume them."""

from __future__ import annotations

from unittest.mock import patch

import torch
from torch import nn
from transformers import GPT2Config, GPT2LMHeadModel

from tests.plugin import loops
from tests.trainer import runs
from tests.trainer.sharded_runs import weights

SWITCH = "then(ring, 2, allreduce)"


def wide_mlp(seed):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(loops.WIDTH, 256), nn.Tanh(), nn.Linear(256, 256), nn.Linear(256, 1))


def wide_gpt2(dropout=0.0):
    torch.manual_seed(0)
    sizes = {"vocab_size": runs.VOCABULARY, "n_positions": runs.LENGTH, "n_embd": 128, "n_layer": 1}
    return GPT2LMHeadModel(GPT2Config(**sizes, n_head=2, bos_token_id=0, eos_token_id=0))


def continued(r):
    """Return the weights after two more steps, and the bytes of the last."""
    r.train(1, noisy=False)
    before = r.plugin.sent_bytes
    r.train(1, noisy=False)
    return weights(r.model), r.plugin.sent_bytes - before


@patch.object(loops, "model", wide_mlp)
def resumed(rank, folder, topology, code, hosts="1,1"):
    r = loops.Run(topology, averaging=code, hosts=hosts, seed=3)
    r.accelerator.load_state(folder)
    return continued(r)
