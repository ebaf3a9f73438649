"""An ordinary Trainer script that fine-tunes all weights of a small model; stream_gain.py times it.

    python benchmarks/stream_job.py JOB.json

JOB.json has the folder with the model and its samples, and further training arguments. With `sample_seconds`,
each pass also sleeps, in place of a GPU's work. The job evaluates and saves twice, and prints its result.
"""

from __future__ import annotations

import json
import shutil
import sys
import time
from itertools import pairwise
from pathlib import Path
from statistics import median

import torch
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

RESULT = "RESULT "
HELD_OUT = 192  # blocks


def main() -> None:
    job = json.loads(Path(sys.argv[1]).read_bytes())
    model = AutoModelForCausalLM.from_pretrained(job["folder"], dtype=torch.float32)
    blocks = torch.load(Path(job["folder"], "blocks.pt"))
    samples = [{"input_ids": block, "labels": block} for block in blocks]
    arguments = TrainingArguments(
        "out",
        warmup_steps=20,
        per_device_eval_batch_size=32,
        eval_strategy="steps",
        eval_steps=0.5,
        save_steps=0.5,
        logging_steps=50,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        **job["arguments"],
    )
    trainer = Trainer(model, arguments, train_dataset=samples[HELD_OUT:], eval_dataset=samples[:HELD_OUT])
    starts: dict[int, float] = {}  # of each step; a callback would make the workers agree in every step

    def begin_pass(layer: torch.nn.Module, inputs: tuple[torch.Tensor]) -> None:
        if layer.training:
            starts.setdefault(trainer.state.global_step, time.monotonic())
            time.sleep(job["sample_seconds"] * len(inputs[0]))

    model.get_input_embeddings().register_forward_pre_hook(begin_pass)
    began = time.monotonic()
    trainer.train()
    seconds = time.monotonic() - began
    step_seconds = median(end - start for start, end in pairwise(starts.values()))
    loss = [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry][-1]
    if trainer.is_world_process_zero():
        print(f"{RESULT}{seconds:.1f} {step_seconds:.3f} {loss:.4f}", flush=True)
    shutil.rmtree(arguments.output_dir, ignore_errors=True)  # or the launcher would download the checkpoints


if __name__ == "__main__":
    main()
