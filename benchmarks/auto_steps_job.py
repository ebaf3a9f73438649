"""An ordinary Trainer script that fine-tunes a real model on random inputs; auto_steps.py times it.

    python benchmarks/auto_steps_job.py JOB.json

It adds each step's time to steps.jsonl beside JOB.json, and pauses after the last step that turn.json allows.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoModelForImageClassification,
    AutoModelForSequenceClassification,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)

MODELS = {
    "gpt2": (AutoModelForCausalLM, "openai-community/gpt2"),
    "smollm2": (AutoModelForCausalLM, "HuggingFaceTB/SmolLM2-135M"),
    "lora": (AutoModelForCausalLM, "HuggingFaceTB/SmolLM2-135M"),
    "bert": (AutoModelForSequenceClassification, "sentence-transformers/all-MiniLM-L6-v2"),
    "vit": (AutoModelForImageClassification, "facebook/dinov2-small"),
}
LENGTH = 64
PATCHES = 257  # the tokens of an image
SAMPLES = 256


class TakeTurns(TrainerCallback):
    """Records each step, and then waits for this job's turn."""

    tolerates_gossip = True

    def __init__(self, folder: Path, trainer: Trainer) -> None:
        self._folder = folder
        self._trainer = trainer
        self._began = time.perf_counter()

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        record = {"seconds": time.perf_counter() - self._began, "may_pause": True} | self._read_auto()
        if state.is_world_process_zero:
            with (self._folder / "steps.jsonl").open("a") as file:
                print(json.dumps(record), file=file)
        turn = self._folder / "turn.json"
        while record["may_pause"] and state.global_step >= json.loads(turn.read_bytes())["last_step"]:
            time.sleep(0.1)
        self._began = time.perf_counter()

    def _read_auto(self) -> dict[str, Any]:
        """Return the choice of ``auto``, and the methods that it may take; nothing for a fixed method."""
        plugin = getattr(self._trainer, "plugin", None)
        if plugin is None or "DECENTRAL_METHOD" not in os.environ:
            return {}
        choice = plugin.handler.state.choice
        if choice is None or not choice.is_final:
            return {"may_pause": False, "method": choice and f"{choice.topology}+{choice.averaging}"}
        observer = plugin.auto or plugin.handler.quantized_all_reduces[0]._mean.observer
        allowed = [own for own in observer.chooser._candidates if own.is_allowed]
        candidates = [own._asdict() | {"method": own.method} for own in allowed]
        record = {"method": choice.averaging, "choice": choice._asdict(), "candidates": candidates}
        return record | {"compute": observer.chooser._compute}


def make_sample(name: str) -> dict[str, Any]:
    if name == "vit":
        return {"pixel_values": torch.randn(3, 224, 224), "labels": int(torch.randint(2, ()))}
    tokens = torch.randint(1000, 20000, (LENGTH,))
    return {"input_ids": tokens, "labels": int(tokens[0] % 2) if name == "bert" else tokens}


def main() -> None:
    path = Path(sys.argv[1])
    job = json.loads(path.read_bytes())
    name = job["model"]
    torch.set_flush_denormal(True)  # sharp attention has many, and they are slow
    set_seed(0)
    kind, checkpoint = MODELS[name]
    model = kind.from_pretrained(checkpoint, dtype=torch.float32, local_files_only=True)
    if name == "lora":
        model = get_peft_model(model, LoraConfig("CAUSAL_LM", r=64, target_modules="all-linear"))
    if name == "vit":
        model.dinov2.embeddings.mask_token.requires_grad_(False)  # it is unused, which DDP refuses

    arguments = TrainingArguments(
        str(path.with_name("out")),
        max_steps=1000,
        per_device_train_batch_size=max(1, job["tokens"] // (PATCHES if name == "vit" else LENGTH)),
        ddp_find_unused_parameters=False,
        save_strategy="no",
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    trainer = Trainer(model, arguments, train_dataset=[make_sample(name) for _ in range(SAMPLES)])
    trainer.add_callback(TakeTurns(path.parent, trainer))
    trainer.train()


if __name__ == "__main__":
    main()
