"""Time a gossip step with and without packet loss, and a checkpoint on its way to a new machine.

    python -m benchmarks.link_traffic [--connections 1]

Two emulated machines train through `launch --ssh` in the tunnel. They gossip in int8 in every step, and a
sleep stands for the computing. The checkpoint has the weights and AdamW's moments, 12 bytes a parameter. It
crosses the lossy link, and its time runs from the call of train() until both machines have loaded it.
Needs root, iproute2, nftables and sshd.
"""

from __future__ import annotations

import argparse
import json
import math
import time
from itertools import pairwise
from pathlib import Path
from statistics import mean, median
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from transformers import Trainer, TrainerCallback, TrainingArguments

from hf_decentral.utils.launched import read_launch_info

LAYERS, BATCH, WARMUP = 10, 8, 3  # the last in steps
CHECKPOINT, RESULT = Path("out/checkpoint-1"), Path("result.json")


class Model(nn.Module):
    def __init__(self, width: int, seconds: float) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(width, width, bias=False) for _ in range(LAYERS))
        self.seconds = seconds

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        time.sleep(self.seconds)
        for layer in self.layers:
            x = x + layer(x).tanh()
        return {"loss": (x - labels).square().mean()}


class Clock(TrainerCallback):
    """Notes when all workers are ready to train, and when each step ends."""

    def __init__(self) -> None:
        self.ready, self.step_ends = 0.0, list[float]()

    def on_train_begin(self, *args: Any, **kwargs: Any) -> None:
        if dist.is_initialized():
            dist.barrier()
        self.ready = time.monotonic()

    def on_step_end(self, *args: Any, **kwargs: Any) -> None:
        self.step_ends.append(time.monotonic())


def make_trainer(options: argparse.Namespace, clock: Clock, seconds: float, **given: Any) -> Trainer:
    torch.manual_seed(0)  # so that no initial weights are sent
    width = math.isqrt(int(options.parameters / LAYERS))
    rows = [{"x": x, "labels": labels} for x, labels in torch.randn(1024, 2, width)]
    usual = {"output_dir": "out", "save_strategy": "no", "disable_tqdm": True, "use_cpu": True}
    arguments = TrainingArguments(per_device_train_batch_size=BATCH, **(usual | given))
    return Trainer(Model(width, seconds), arguments, train_dataset=rows, callbacks=[clock])


def work(options: argparse.Namespace) -> None:
    """Gossip as a worker, resume if asked to, and write the times."""
    gossip = {"topology": "complete", "averaging": "int8", "balance": "equal"}
    make_trainer(
        options, clock := Clock(), options.seconds, max_steps=WARMUP + options.steps, **gossip
    ).train()
    steps = [end - start for start, end in pairwise(clock.step_ends[WARMUP - 1 :])]
    result: dict[str, Any] = {"steps": steps, "connections": read_launch_info().connections}
    if options.resume:
        trainer = make_trainer(options, clock := Clock(), 0.0, max_steps=2)
        dist.barrier()
        began = time.monotonic()
        trainer.train(str(CHECKPOINT))
        result["checkpoint"] = clock.ready - began
    RESULT.write_text(json.dumps(result))


def measure(options: argparse.Namespace, loss: float) -> float:
    """Launch on a link with this loss, print the times, and return the mean step."""
    from benchmarks.benchmark_remote import open_pair  # the workers need none of its imports

    with open_pair(options, options.link, options.round_trip, loss) as pair:
        home = pair.folder / "home"
        for folder in (home, pair.folder / "rented"):
            folder.mkdir()
        if loss:
            saving = {"output_dir": str(home / CHECKPOINT.parent), "save_strategy": "steps"}
            make_trainer(options, Clock(), 0.0, max_steps=1, **saving).train()
        size = sum(file.stat().st_size for file in (home / CHECKPOINT).glob("*"))
        flags = ["--tunnel", *[f"--connections={options.connections}"] * bool(options.connections)]
        own = [f"--{name}={getattr(options, name)}" for name in ("parameters", "seconds", "steps")]
        pair.run_again([*pair.make_launch(*flags), __file__, "--worker", *own, *["--resume"] * bool(loss)])
        result = json.loads((home / RESULT).read_text())
    steps, head = result["steps"], f"loss {loss:.2%}, {result['connections']} connections:"
    print(f"{head} a gossip step takes {mean(steps):.2f} s (median {median(steps):.2f} s)", flush=True)
    if loss:
        print(f"{head} a checkpoint of {size / 1e6:.0f} MB takes {result['checkpoint']:.1f} s", flush=True)
    return mean(steps)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--link", default="100mbit")
    parser.add_argument("--round_trip", type=float, default=0.05, help="seconds")
    parser.add_argument("--loss", type=float, default=0.001, help="of the lossy link")
    parser.add_argument("--connections", type=int, help="by default the launcher chooses")
    parser.add_argument("--parameters", type=float, default=1e7)
    parser.add_argument("--seconds", type=float, default=2.0, help="of computing in a step")
    parser.add_argument("--steps", type=int, default=12, help=f"that are timed, after {WARMUP} others")
    parser.add_argument("--launch_flags", default="")
    parser.add_argument("--verbose", action="store_true", help="show the runs' output, with times")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--resume", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(options)
    else:
        ratio = measure(options, options.loss) / measure(options, 0.0)
        print(f"packet loss makes a gossip step {ratio:.2f} times as long")


if __name__ == "__main__":
    main()
