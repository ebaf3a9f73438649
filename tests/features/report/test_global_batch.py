"""A run's first line states its global batch, and says whether the workers have enlarged it."""

import logging
import os

import pytest
import torch
from accelerate import Accelerator, DataLoaderConfiguration
from accelerate.state import AcceleratorState, GradientState
from torch.utils.data import DataLoader

from hf_decentral import DecentralizedPlugin
from hf_decentral.script_patches.plain_loop import PlainDDPLoopPatches
from tests import processes
from tests.features.balance.fallbacks import record_fallback_warnings
from tests.features.elastic import hosts
from tests.trainer import runs

ADVICE = "Add --same-batch to keep the global batch at {}, unless the script divides its batch by WORLD_SIZE."
SHARED = "shared by all workers.\n  If the script divides its batch by WORLD_SIZE, leave out --same-batch."


def record_lines():
    os.environ.update(processes.OUR_LAUNCHER)
    logging.getLogger("hf_decentral").setLevel(logging.INFO)
    return record_fallback_warnings("Global batch")


def start_trainers(rank, folder):
    take_lines, lines = record_lines(), []
    for same_batch in (False, True):
        more = {"gradient_accumulation_steps": 4, "max_steps": 1, "same_batch": same_batch}
        trainer = runs.trainer(folder, topology="allreduce", **more)
        trainer.train()
        trainer.train()
        lines.append(take_lines())
    trainer.args.gradient_accumulation_steps = 2
    trainer.train()
    return [*lines, take_lines()]


@pytest.mark.processes
def test_a_trainer_states_its_batch_once_and_again_if_it_changes(tmp_path):
    ((grown,), (kept,), (changed,)), others = processes.run(2, start_trainers, str(tmp_path))
    assert grown.startswith("hf-decentral: 2 workers on 1 machine") and not any(others)
    assert grown.endswith(
        ".\n  Optimizer: AdamW."
        "\n  Global batch: 16 samples (batch size 2 x gradient accumulation 4 x 2 processes)."
        f"\n  {ADVICE.format(8)}\n  Device: CPU."
    )
    assert kept.endswith(
        "Settings: same_batch=True.\n  Optimizer: AdamW.\n"
        f"  Global batch: 8 samples (batch size 2 x gradient accumulation 4), {SHARED}\n  Device: CPU."
    )
    assert (
        changed == f"hf-decentral: Global batch: 4 samples (batch size 2 x gradient accumulation 2), {SHARED}"
    )


def start_loops(rank, folder):
    take_lines, lines = record_lines(), {}
    runs.settings(folder)  # for the variables that it sets
    for name in ("plugin", "unmodified", "loader last", "split_batches"):
        AcceleratorState._reset_state(reset_partial_state=True)
        GradientState._reset_state()
        config = DataLoaderConfiguration(split_batches=name == "split_batches")
        accelerator = Accelerator(cpu=True, gradient_accumulation_steps=3, dataloader_config=config)
        plugin = DecentralizedPlugin("allreduce")
        PlainDDPLoopPatches(accelerator, plugin.settings) if name == "unmodified" else plugin.attach(
            accelerator
        )
        model, loaders = torch.nn.Linear(1, 1), [DataLoader(range(32), size) for size in (4, 16)]
        accelerator.prepare(model, *([] if name == "loader last" else loaders))
        accelerator.prepare(*(loaders if name == "loader last" else [DataLoader(range(32), 2)]))
        lines[name] = take_lines()
    return lines


def start_elastic_runs(rank, store, folder):
    take_lines = record_lines()
    plugin = DecentralizedPlugin("allreduce").attach(accelerator := Accelerator(cpu=True))
    accelerator.prepare(torch.nn.Linear(1, 1), plugin.shard(DataLoader(range(32), 4)))
    runs.trainer(folder, topology="allreduce", max_steps=1).train()
    return take_lines()


@pytest.mark.python313
@pytest.mark.processes
def test_an_elastic_run_counts_all_machines(tmp_path):
    loop, trainer = hosts.run(3, start_elastic_runs, str(tmp_path))[0]
    assert loop.endswith(
        "first loader: 12 samples (batch size 4 x gradient accumulation 1 x 3 processes).\n  Device: CPU."
    )
    assert trainer.endswith(
        f"Global batch: 6 samples (batch size 2 x gradient accumulation 1 x 3 processes)."
        f"\n  {ADVICE.format(2)}\n  Device: CPU."
    )


@pytest.mark.processes
def test_a_loop_states_the_batch_of_its_first_loader(tmp_path):
    lines = processes.run(2, start_loops, str(tmp_path))[0]
    start = "hf-decentral: 2 workers on 1 machine average gradients by plain All-Reduce."
    grown = (
        "Global batch of the first loader: 24 samples (batch size 4 x gradient accumulation 3 x 2 processes)."
    )
    split = "12 samples (batch size 4 x gradient accumulation 3), shared by all workers"
    assert lines == {
        "plugin": [f"{start}\n  {grown}\n  Device: CPU."],
        "unmodified": [f"{start}\n  {grown}\n  Device: CPU."],
        "loader last": [f"hf-decentral: {grown}"],
        "split_batches": [f"{start}\n  Global batch of the first loader: {split}.\n  Device: CPU."],
    }
