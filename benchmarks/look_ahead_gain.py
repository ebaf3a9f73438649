"""Measure whether the look-ahead lowers an optimizer's validation loss under int1, in three seeds.

    python benchmarks/look_ahead_gain.py --dataset TEXT --optimizers adamw adafactor

A tiny GPT-2 trains on two simulated hosts. An optimizer may look ahead by default if it gains in every seed.
"""

from __future__ import annotations

import argparse
from functools import partial
from statistics import mean

import torch
from simulated_all_reduce import SimulatedAllReduce
from transformers import GPT2Config, GPT2LMHeadModel, get_cosine_schedule_with_warmup
from transformers.optimization import Adafactor

from hf_decentral.sync.allreduce.look_ahead import LookAhead
from hf_decentral.tools.text import TextData, load_text

HOSTS, BATCH, BLOCK, VOCABULARY = 2, 16, 32, 512
OPTIMIZERS = {
    "adamw": partial(torch.optim.AdamW, lr=4e-3),
    "adafactor": partial(Adafactor, lr=4e-3, scale_parameter=False, relative_step=False),  # the Trainer's
    "adam": partial(torch.optim.Adam, lr=4e-3),
}


def train(data: TextData, name: str, seed: int, share: float, steps: int) -> float:
    """Train one run, and return its validation loss."""
    torch.manual_seed(seed)
    config = GPT2Config(
        vocab_size=VOCABULARY, n_positions=BLOCK, n_embd=64, n_layer=2, n_head=2, bos_token_id=0,
        eos_token_id=0, activation_function="gelu_pytorch_tanh",
    )  # fmt: skip
    model = GPT2LMHeadModel(config).eval()  # no dropout
    named, params = dict(model.named_parameters()), list(model.parameters())
    optimizer = OPTIMIZERS[name](params)
    schedule = get_cosine_schedule_with_warmup(optimizer, steps // 10, steps)
    if share:
        LookAhead(optimizer, share)
    network = SimulatedAllReduce("int1", [(key, p.expand(HOSTS, *p.shape)) for key, p in named.items()])
    shards = [data.make_train_batches(BLOCK, BATCH, worker=w, workers=HOSTS, seed=seed) for w in range(HOSTS)]
    for _ in range(steps):
        by_host = [torch.autograd.grad(model(ids, labels=ids).loss, params) for ids in map(next, shards)]
        gradients = {key: torch.stack(own) for key, *own in zip(named, *by_host, strict=True)}
        network.reduce_(gradients)
        for key, p in named.items():
            p.grad = gradients[key][0]
        torch.nn.utils.clip_grad_norm_(params, 1.0)
        optimizer.step()
        schedule.step()
    with torch.no_grad():
        held_out = data.make_validation_batches(BLOCK, 64, limit=512)
        return mean(float(model(ids, labels=ids).loss) for ids in held_out)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--dataset", help="text as pretrain_gpt2.py takes it; by default the package's")
    parser.add_argument("--optimizers", nargs="+", choices=OPTIMIZERS, default=list(OPTIMIZERS))
    parser.add_argument("--steps", type=int, default=150)
    args = parser.parse_args()
    data = load_text(args.dataset, f"bpe:{VOCABULARY}")
    for name in args.optimizers:
        for seed in range(3):
            without, ahead = (train(data, name, seed, share, args.steps) for share in (0, 0.5))
            change = ahead / without - 1
            print(f"{name}, seed {seed}: {without:.4f} without, {ahead:.4f} with, {change:+.2%}", flush=True)


if __name__ == "__main__":
    main()
