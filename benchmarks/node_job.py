"""An ordinary Trainer script whose passes sleep in place of a GPU's work; node_step.py times it.

    accelerate launch --config_file FILE benchmarks/node_job.py JOB.json

It imports nothing of hf-decentral. Its only unusual part lets FSDP and DeepSpeed run on CPUs.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
from accelerate import PartialState
from accelerate.utils import DistributedType
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

VOCABULARY, TOKENS, LAYERS = 256, 8, 2


def build_model(width: int) -> LlamaForCausalLM:
    torch.manual_seed(0)
    sizes = {"hidden_size": width, "intermediate_size": 4 * width, "num_hidden_layers": LAYERS}
    return LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, num_attention_heads=4, **sizes))


def start_deepspeed_on_cpus() -> None:
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # or it would be compiled
    deepspeed.init_distributed("gloo", auto_mpi_discovery=False)


def add_sleep(layer: torch.nn.Module, seconds: float) -> None:
    """Let a layer sleep for a third of this time in the forward pass, and for the rest in backward."""

    def sleep(_: torch.nn.Module, inputs: Any, output: torch.Tensor) -> None:
        time.sleep(seconds / 3)
        output.register_hook(lambda _: time.sleep(2 * seconds / 3))

    layer.register_forward_hook(sleep)


def main() -> None:
    job = json.loads(Path(sys.argv[1]).read_bytes())
    if uses_deepspeed := os.environ.get("ACCELERATE_USE_DEEPSPEED") == "true":
        start_deepspeed_on_cpus()
    arguments = TrainingArguments(
        per_device_train_batch_size=1,
        save_strategy="no",
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        **job["arguments"],
    )
    if not uses_deepspeed:  # Accelerate offers FSDP only on accelerators
        PartialState._shared_state["distributed_type"] = DistributedType.MULTI_GPU
    model = build_model(job["width"])
    for layer in model.model.layers:
        add_sleep(layer.mlp, job["pass_seconds"] / LAYERS)
    samples = [{"input_ids": row, "labels": row} for row in torch.randint(VOCABULARY, (4096, TOKENS))]
    trainer = Trainer(model, arguments, train_dataset=samples)
    if not (trainer.is_deepspeed_enabled if uses_deepspeed else trainer.is_fsdp_enabled):
        sys.exit("The model is not sharded. Start this script with a launch file for FSDP or DeepSpeed.")
    starts: dict[int, float] = {}  # of each step; a callback would make the workers agree in every step

    def begin_pass(*_: Any) -> None:
        starts.setdefault(trainer.state.global_step, time.monotonic())

    model.register_forward_pre_hook(begin_pass)
    trainer.train()
    if trainer.is_world_process_zero():
        plugin = getattr(trainer, "plugin", None)
        method = "stock"
        if plugin:  # averaging auto keeps its name after it has chosen a format
            method = f"{plugin.topology}, {[plugin.averaging, *plugin.handler.state.chosen_formats][-1]}"
        Path(job["result"]).write_text(json.dumps({"starts": list(starts.values()), "method": method}))


if __name__ == "__main__":
    main()
