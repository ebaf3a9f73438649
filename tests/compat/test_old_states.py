"""Released checkpoints of quantized All-Reduce and of FSDP2 are loaded completely."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from safetensors.torch import load_file
from torch.distributed.tensor._dtensor_spec import DeviceMesh, DTensorSpec
from torch.utils._pytree import tree_leaves
from transformers import GPT2LMHeadModel, TrainerCallback

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.job.checkpoint.shards import place_shards, read_state
from hf_decentral.sync.allreduce.mean import HostMean
from tests.fixtures import write_states
from tests.fixtures.write_states import CASES, in_memory, train
from tests.processes import run
from tests.trainer import runs

ARCHIVES = sorted(
    path for path in Path(__file__).parents[1].glob("fixtures/released_*/*") if path.stem in CASES
)


@pytest.mark.processes
@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: f"{path.parent.name}-{path.stem}")
def test_weights_optimizer_state_and_residuals_are_loaded(archive, tmp_path):
    name = archive.stem
    shutil.unpack_archive(archive, tmp_path)
    states = run(CASES[name][0], train, name, str(tmp_path), True)
    for (loaded, later), saved in zip(states, torch.load(tmp_path / "expected.pt"), strict=True):
        # More than the biases have entries: the residuals of a matrix are at stake.
        assert max(torch.as_tensor(x).count_nonzero() for x in tree_leaves(saved["residuals"])) > 100
        assert len(saved["optimizer"]) == len(saved["weights"]) == 4
        if archive.match("released_e906e03/*_adapter.zip"):  # it notes that it keeps the checkpoint's bits
            del loaded["residuals"][0][f":format after {CASES[name][1]['averaging']}"]
        if "auto" in name:  # until it has fitted a format to the link, it keeps no residuals that are zero
            saved["residuals"] = [{key: x for key, x in own.items() if x.any()} for own in saved["residuals"]]
        torch.testing.assert_close(loaded, saved, rtol=0, atol=0)
        if "adafactor" in name:  # a new run would not look ahead
            assert all(own["look_ahead_pending"].any() for own in later["optimizer"].values())
        # The next step depends on the quantizer, so only its size is checked; the learning rate is 0.01.
        for before, after in zip(loaded["weights"], later["weights"], strict=True):
            assert 0 < (after - before).abs().max() < 0.05


def resume_adapter(rank, name, folder):
    """Return each resumed step's formats: from the released checkpoint, and from the one after it."""
    formats, finish_step = [], HostMean.finish_step

    def record(mean, *args):
        formats.append({type(chunk.format).__name__ for chunk in mean.reducers[""].chunks})
        finish_step(mean, *args)

    with patch.object(HostMean, "finish_step", record):
        train(rank, name, folder, True)
        if name.startswith("trainer"):  # it has saved again
            with patch.object(write_states, "STEPS", write_states.STEPS + 1):
                train(rank, name, folder, True)
    return formats


@pytest.mark.processes
@pytest.mark.parametrize(("name", "steps"), [("accelerate_int1_adapter", 1), ("trainer_subbit_adapter", 2)])
def test_an_adapter_resumes_in_the_bits_that_it_had(name, steps, tmp_path):
    shutil.unpack_archive(Path(__file__).parents[1] / f"fixtures/released_e906e03/{name}.zip", tmp_path)
    for formats in run(2, resume_adapter, name, str(tmp_path)):
        assert len(formats) == steps and all("IntegerFormat" in own for own in formats)
        assert not any("NarrowFormat" in own for own in formats)


@pytest.mark.processes
def test_an_adapter_resumes_in_its_adapter_format(tmp_path):
    name = "trainer_idle_adapter"
    shutil.unpack_archive(Path(__file__).parents[1] / f"fixtures/released_7e5d9ba/{name}.zip", tmp_path)
    for formats in run(2, resume_adapter, name, str(tmp_path)):
        assert len(formats) == 2 and all("NarrowFormat" in step for step in formats)


def resume_on_own_disk(rank, root, step):
    os.environ.update(GROUP_RANK=str(rank), LOCAL_RANK="0")
    os.chdir(Path(root, str(rank)))
    loaded = []

    class Record(TrainerCallback):
        def on_step_begin(self, args, state, control, **kwargs):
            held = in_memory(trainer.plugin, trainer.model, trainer.optimizer)
            loaded.append((state.global_step, trainer.plugin.handler.state.chosen_formats, held))

    settings = runs.settings("out", max_steps=step + 1, topology="allreduce", averaging="auto", hosts="1,1")
    model = runs.shallow_model(0.1)
    trainer = DecentralizedTrainer(
        model,
        DecentralizedTrainingArguments(**settings),
        train_dataset=runs.Rows(),
        optimizers=(torch.optim.SGD(model.parameters(), 0.1, momentum=0.9), None),
        callbacks=[Record()],
    )
    trainer.train(f"out/checkpoint-{step}")
    return loaded[0]


@pytest.mark.processes
@pytest.mark.parametrize("step", [5, 7], ids=["scheduled", "rescued"])
def test_a_default_launch_resumes_with_its_weights_momentum_and_chosen_format(step, tmp_path):
    shutil.unpack_archive(Path(__file__).parents[1] / "fixtures/released_d699a13/rescued.zip", tmp_path)
    folder = tmp_path / f"0/out/checkpoint-{step}"
    weights = list(GPT2LMHeadModel.from_pretrained(folder).parameters())
    momentum = torch.load(folder / "optimizer.pt")["state"]
    for began, chosen, held in run(2, resume_on_own_disk, str(tmp_path), step):
        assert (began, chosen) == (step, [(tmp_path / "chosen.txt").read_text()])
        torch.testing.assert_close((held["weights"], held["optimizer"]), (weights, momentum), rtol=0, atol=0)


def test_pickled_shards_open_without_torchs_classes(tmp_path, monkeypatch):
    shutil.unpack_archive(Path(__file__).parents[1] / "fixtures/released_c773a21/fsdp2_int4.zip", tmp_path)
    for kind in (DeviceMesh, DTensorSpec):
        monkeypatch.setattr(kind, "__setstate__", None, raising=False)
    allowed, folder = set(torch.serialization.get_safe_globals()), tmp_path / "checkpoint-3"
    halves = [read_state(folder / f"decentral_worker_{rank}.pt")["models"][0] for rank in (0, 1)]
    torch.testing.assert_close(
        place_shards([], *halves), load_file(folder / "model.safetensors"), rtol=0, atol=0
    )
    assert set(torch.serialization.get_safe_globals()) == allowed
