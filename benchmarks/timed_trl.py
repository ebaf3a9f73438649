"""Run one of TRL's own scripts for benchmark_job.py, and print a line just before it calls ``train()``.

    python timed_trl.py sft|dpo SLEEP ARGS

The model's layers together sleep for SLEEP seconds a sequence in a forward pass. They sleep twice as long in
a backward pass. ARGS may name a model that thin_llama.py has written.
"""

from __future__ import annotations

import runpy
import sys
import time
from functools import wraps
from typing import Any

import thin_llama  # noqa: F401 (registers the model)
import trl
from torch import Tensor, nn
from transformers.modeling_layers import GradientCheckpointingLayer


def add_sleep(model: nn.Module, seconds: float) -> None:
    """Make a model's layers take time without the processor, as they do on a GPU."""
    layers = [module for module in model.modules() if isinstance(module, GradientCheckpointingLayer)]

    def sleep(hidden: Tensor, passes: int = 2) -> None:
        time.sleep(passes * seconds * len(hidden) / len(layers))

    def sleep_in_backward(layer: nn.Module, inputs: object, hidden: Tensor) -> None:
        if hidden.requires_grad:
            hidden.register_hook(sleep)

    for layer in layers:
        layer.register_forward_pre_hook(lambda _, inputs: sleep(inputs[0], 1))
        layer.register_forward_hook(sleep_in_backward)


def main() -> None:
    job, seconds = sys.argv.pop(1), float(sys.argv.pop(1))
    trainer_class = getattr(trl, f"{job.upper()}Trainer")
    original = trainer_class.__init__

    @wraps(original)
    def create(trainer: Any, *args: Any, **kwargs: Any) -> None:
        original(trainer, *args, **kwargs)
        if seconds:
            add_sleep(trainer.model, seconds)
        trainer.accelerator.print(f"\nTraining {trainer.get_num_trainable_parameters():,} parameters")

    trainer_class.__init__ = create
    runpy.run_module(f"trl.scripts.{job}", run_name="__main__")


if __name__ == "__main__":
    main()
