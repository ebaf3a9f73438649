"""Serve warm interpreters, as tests/warm.py does, with the imports of the scripts in ``habits``.

TRL is not among them, since a script imports its trainers only after the launcher's patches.
"""

import os
import runpy
from importlib import import_module

import torch
import transformers

from tests.clients.downloads import MODELS

if __name__ == "__main__":
    for module in ("peft", "bitsandbytes", "transformers.pipelines", "torch.utils.tensorboard"):
        import_module(module)
    for class_name, _ in MODELS.values():
        getattr(transformers, class_name)
    # As in new processes, the weights that a script initializes without a seed differ between machines.
    os.register_at_fork(after_in_child=torch.default_generator.seed)
    runpy.run_module("tests.warm", run_name="__main__")
