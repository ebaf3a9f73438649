"""What each kind of save leaves on the disk, and how often its workers wait for each other."""

import os
import signal
import time
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from transformers import TrainerCallback

from hf_decentral.job.checkpoint.folder import is_checkpoint_complete, read_manifest
from hf_decentral.job.checkpoint.preemption import Preempted
from tests.processes import run_cases
from tests.trainer.runs import shallow_trainer, weights

pytestmark = pytest.mark.processes

PLAIN, GOSSIP = {"topology": "allreduce"}, {"topology": "ring"}
INT4 = {**PLAIN, "averaging": "int4", "hosts": "1,1"}
ALWAYS = {"config.json", "trainer_state.json", "rng_state_0.pth", "rng_state_1.pth"}
STOCK = {"generation_config.json", "model.safetensors", "optimizer.pt", "scheduler.pt", "training_args.bin"}
RESIDUALS = {"decentral.json", "decentral_owed_0.pt", "decentral_owed_1.pt"}
WORKERS = {"decentral.json", "decentral_worker_0.pt", "decentral_worker_1.pt"}
NO_MEAN = {"NO_MODEL_HERE.txt", "frozen_weights.pt"}
ENTRIES = {"version", "workers", "processes", "topology", "averaging", "finite", "token", "files", "crc32"}
ENTRIES |= {"has_adapter_format", "chosen_for"}
# The settings and whether a signal causes the save; its further files, its manifest's entries, its gathers.
KINDS = {
    "plain": (PLAIN, False, STOCK, set(), 8),
    "plain, signal": (PLAIN, True, STOCK, set(), 8),
    "int4": (INT4, False, STOCK | RESIDUALS, ENTRIES, 10),
    "int4, signal": (INT4, True, STOCK | RESIDUALS, ENTRIES, 10),
    "gossip": (GOSSIP, False, STOCK | WORKERS, ENTRIES, 15),
    "gossip, signal": (GOSSIP, True, NO_MEAN | WORKERS, ENTRIES | {"replicas", "postponed"}, 11),
}


def save_and_resume(rank, folder, settings, by_signal):
    gathers = []

    class Save(TrainerCallback):
        decides_alike = True

        def on_step_end(self, args, state, control, **kwargs):
            if state.global_step == 1:
                control.should_save = not by_signal
                if by_signal:
                    signal.raise_signal(signal.SIGTERM)
                gather.reset_mock()

        def on_save(self, *args, **kwargs):
            gathers.append(gather.call_count)

    whole, first, resumed = (shallow_trainer(folder, max_steps=2, **settings) for _ in range(3))
    whole.train()
    first.add_callback(Save())
    handler = first.plugin.handler
    with patch.object(handler, "gather", wraps=handler.gather) as gather, suppress(Preempted):
        first.train()
    resumed.train(True)
    assert torch.equal(weights(resumed.model), weights(whole.model))
    saved = Path(folder, "checkpoint-1")
    return set(os.listdir(saved)) ^ ALWAYS, set(read_manifest(saved)), *gathers


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    cases = {name: (str(tmp_path_factory.mktemp("save")), *kind[:2]) for name, kind in KINDS.items()}
    return run_cases(2, save_and_resume, cases)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", KINDS)
def test_files_manifest_and_gathers(results, name):
    assert results[name] == [KINDS[name][2:]] * 2


def save_with_slow_optimizer_file(rank, folder):
    """Return whether the other worker's file is there, and the checkpoint complete, at each moment."""
    saved = Path(folder, "checkpoint-1")
    other = saved / "decentral_worker_1.pt"
    save = torch.save
    moments = []

    def save_late(state, file):
        if file == str(saved / "optimizer.pt"):
            deadline = time.monotonic() + 60
            while not other.exists() and time.monotonic() < deadline:
                time.sleep(0.01)
            moments.append((other.exists(), is_checkpoint_complete(saved)))
        save(state, file)

    class Look(TrainerCallback):
        def on_save(self, *args, **kwargs):
            moments.append((other.exists(), is_checkpoint_complete(saved)))

    trainer = shallow_trainer(folder, max_steps=1, save_strategy="steps", save_steps=1, **GOSSIP)
    trainer.add_callback(Look())
    with patch("torch.save", save_late):
        trainer.train()
    return moments


def test_a_gossiping_worker_writes_its_file_without_waiting_for_the_stock_files(tmp_path):
    first, second = run_cases(2, save_with_slow_optimizer_file, {"gossip": (str(tmp_path),)})["gossip"]
    assert first == [(True, False), (True, True)]
    assert second == [(True, True)]
