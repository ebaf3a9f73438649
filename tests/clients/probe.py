"""What the scripts in ``habits`` import to have their results recorded. It adds no callback or hook.

Many scripts set no seed, and seeding them here would hide that. So importing this module records the random
state that the process has, and the run alone starts from the one that the first machine recorded.
Without ``--same-batch``, ``alone.py`` stores a different state for each machine beforehand.
"""

import os
import random
from contextlib import contextmanager
from pathlib import Path

import datasets
import numpy as np
import torch

# With this epsilon an update is nearly linear in the gradient, so Adam does not amplify rounding errors.
SMALL = {"learning_rate": 0.05, "adam_epsilon": 1.0, "logging_steps": 1, "bf16": False, "disable_tqdm": True}
FOLDER = Path(".probe").absolute()
_results = {"trainings": [], "values": []}


def compute_accuracy(output):
    return {"accuracy": (output.predictions.argmax(-1) == output.label_ids).mean()}


def record(**values):
    """Record values that must equal those of the run alone."""
    _results["values"].append(values)
    _save_results()


@contextmanager
def watch(trained):
    """Record the weights of a Trainer or model before and after the block, and a Trainer's log."""
    is_model = isinstance(trained, torch.nn.Module)

    def copy_weights():
        weights = (trained if is_model else trained.model).named_parameters()
        return {name: weight.detach().clone() for name, weight in weights if weight.is_floating_point()}

    start = copy_weights()
    try:
        yield
    finally:
        log = [] if is_model else list(trained.state.log_history)
        _results["trainings"].append({"start": start, "weights": copy_weights(), "log": log})
        _save_results()


def _save_results():
    # The launcher may end this process at any moment, once another worker has failed.
    torch.save(_results, staged := FOLDER / f"results.{os.getpid()}")
    staged.replace(FOLDER / "results.pt")


def _record_or_replay_random_state(path):
    if path.exists():
        python_state, numpy_state, torch_state, gpu_states = torch.load(path, weights_only=False)
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        torch.set_rng_state(torch_state)
        torch.cuda.set_rng_state_all(gpu_states)
    else:
        gpu_states = torch.cuda.get_rng_state_all()
        torch.save((random.getstate(), np.random.get_state(), torch.get_rng_state(), gpu_states), path)


FOLDER.mkdir(exist_ok=True)
datasets.config.HF_DATASETS_CACHE = FOLDER / "cache"  # the emulated machines share HF_HOME
_record_or_replay_random_state(FOLDER / "random.pt")
