"""The global optimizer hook that finds optimizers which were not prepared, and models prepared again."""

import gc

import pytest
import torch
from accelerate.utils.operations import ConvertOutputsToFp32
from torch.optim.optimizer import register_optimizer_step_pre_hook

from hf_decentral.plugin.plugin import DecentralizedPlugin
from tests.plugin.loops import accelerator
from tests.processes import run
from tests.trainer import runs

pytestmark = pytest.mark.processes


def _collect_inside_a_step(rank):
    held = [accelerator()]
    DecentralizedPlugin("ring").attach(held[0])

    def collect(*_):
        held.clear()
        gc.collect()

    weight = torch.zeros(1, requires_grad=True)
    weight.sum().backward()
    with register_optimizer_step_pre_hook(collect), register_optimizer_step_pre_hook(lambda *_: None):
        torch.optim.SGD([weight], lr=1.0).step()
    return weight.item()


def test_an_accelerator_may_be_collected_while_another_optimizer_steps():
    assert run(1, _collect_inside_a_step) == [-1.0]


def _count_forward_wrappers(rank, folder):
    torch.compiler.set_stance("force_eager")  # wraps the model, but takes no time to trace it
    counts = []
    for topology in ("ring", "allreduce"):
        how = {"topology": topology, "bf16": True, "torch_compile_backend": "eager", "max_steps": 1}
        trainer = runs.shallow_trainer(folder, **how)
        for _ in range(3):
            trainer.train()
            forward, count = trainer.model.forward, 0
            while forward := getattr(forward, "__wrapped__", None):
                count += isinstance(forward, ConvertOutputsToFp32)
            counts.append(count)
    return counts


def test_a_model_that_trains_again_keeps_one_autocast_wrapper(tmp_path):
    assert run(2, _count_forward_wrappers, tmp_path) == [[1] * 6] * 2
