"""Released checkpoints of quantized All-Reduce and of FSDP2 are loaded completely."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
import torch
from torch.utils._pytree import tree_leaves
from transformers import GPT2LMHeadModel, TrainerCallback

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from tests.fixtures.write_states import CASES, in_memory, train
from tests.processes import run
from tests.trainer import runs

ARCHIVES = sorted(path for path in Path(__file__).parent.glob("fixtures/released_*/*") if path.stem in CASES)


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
        torch.testing.assert_close(loaded, saved, rtol=0, atol=0)
        if "adafactor" in name:  # a new run would not look ahead
            assert all(own["look_ahead_offset"].any() for own in later["optimizer"].values())
        # The next step depends on the quantizer, so only its size is checked; the learning rate is 0.01.
        for before, after in zip(loaded["weights"], later["weights"], strict=True):
            assert 0 < (after - before).abs().max() < 0.05


def resume_on_own_disk(rank, root, step):
    os.environ.update(GROUP_RANK=str(rank), LOCAL_RANK="0")
    os.chdir(Path(root, str(rank)))
    loaded = []

    class Record(TrainerCallback):
        def on_step_begin(self, args, state, control, **kwargs):
            held = in_memory(trainer.plugin, trainer.model, trainer.optimizer)
            loaded.append((state.global_step, trainer.plugin.handler.tally.chosen_formats, held))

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


@pytest.mark.parametrize("step", [5, 7], ids=["scheduled", "rescued"])
def test_a_default_launch_resumes_with_its_weights_momentum_and_chosen_format(step, tmp_path):
    shutil.unpack_archive(Path(__file__).parent / "fixtures/released_d699a13/rescued.zip", tmp_path)
    folder = tmp_path / f"0/out/checkpoint-{step}"
    weights = list(GPT2LMHeadModel.from_pretrained(folder).parameters())
    momentum = torch.load(folder / "optimizer.pt")["state"]
    for began, chosen, held in run(2, resume_on_own_disk, str(tmp_path), step):
        assert (began, chosen) == (step, [(tmp_path / "chosen.txt").read_text()])
        torch.testing.assert_close((held["weights"], held["optimizer"]), (weights, momentum), rtol=0, atol=0)
