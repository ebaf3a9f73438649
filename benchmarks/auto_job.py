"""An ordinary Trainer script that fine-tunes a small GPT-NeoX; auto_gain.py times it.

    python benchmarks/auto_job.py JOB.json

JOB.json has the folder with the model and its samples, and further training arguments. The passes sleep until
they have taken `pass_seconds`, as a host waits for its GPU. SIGALRM ends a train() that exceeds `limit`
seconds. The job evaluates once after train(), and writes result.json beside JOB.json.
"""

from __future__ import annotations

import json
import signal
import sys
import time
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments, set_seed

HELD_OUT = 256  # blocks
FORWARD_SHARE = 1 / 3


def pad_passes(layers: torch.nn.ModuleList, seconds: float) -> list[float]:
    """Stretch each forward and backward pass, layer by layer. Return the list that collects their starts."""
    starts: list[float] = []

    def sleep_until(share: float) -> None:
        time.sleep(max(0.0, starts[-1] + share * seconds - time.monotonic()))

    def begin_pass(layer: torch.nn.Module, inputs: Any) -> None:
        if layer.training:
            starts.append(time.monotonic())

    def pad_backward(layer: torch.nn.Module, inputs: Any, output: torch.Tensor) -> None:
        if layer.training:
            done = 1 - list(layers).index(layer) / len(layers)
            output.register_hook(lambda _: sleep_until(FORWARD_SHARE + (1 - FORWARD_SHARE) * done))

    def pad_forward(layer: torch.nn.Module, inputs: Any, output: torch.Tensor) -> None:
        if layer.training:
            sleep_until(FORWARD_SHARE)

    layers[0].register_forward_pre_hook(begin_pass)
    layers[-1].register_forward_hook(pad_forward)
    for layer in layers:
        layer.register_forward_hook(pad_backward)
    return starts


def main() -> None:
    path = Path(sys.argv[1])
    job = json.loads(path.read_bytes())
    torch.set_flush_denormal(True)  # sharp attention has many, and they are slow
    set_seed(0)
    model = AutoModelForCausalLM.from_pretrained(job["folder"], dtype=torch.float32)
    starts = pad_passes(model.base_model.layers, job["pass_seconds"])
    if job["rank"]:
        adapter = LoraConfig("CAUSAL_LM", r=job["rank"], lora_alpha=job["rank"], target_modules="all-linear")
        model = get_peft_model(model, adapter)
    blocks = torch.load(Path(job["folder"], "blocks.pt"))
    samples = [{"input_ids": block, "labels": block} for block in blocks]
    arguments = TrainingArguments(
        str(path.with_name("out")),
        warmup_steps=10,
        save_strategy="no",
        logging_steps=50,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        **job["arguments"],
    )
    trainer = Trainer(model, arguments, train_dataset=samples[HELD_OUT:], eval_dataset=samples[:HELD_OUT])
    trainer.tolerates_gossip = True  # the hooks only sleep

    signal.setitimer(signal.ITIMER_REAL, job["limit"])
    began = time.monotonic()
    trainer.train()
    ended = time.monotonic()
    signal.setitimer(signal.ITIMER_REAL, 0)

    plugin = getattr(trainer, "plugin", None)
    choice = plugin.handler.state.choice if plugin else None
    steps = [end - start for start, end in pairwise(starts)]
    result = {
        "seconds": ended - began,
        "loss": trainer.evaluate()["eval_loss"],
        "start_seconds": starts[0] - began,
        "first_steps": [round(seconds, 2) for seconds in steps[:10]],
        "step_seconds": median(steps),
        "end_seconds": ended - starts[-1],
        "choice": choice._asdict() if choice else None,
    }
    if trainer.is_world_process_zero():
        path.with_name("result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main()
