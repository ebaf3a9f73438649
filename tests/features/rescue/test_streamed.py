"""Under streamed gossip, the survivor of a failure saves its replica, and all workers resume from it."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from hf_decentral.job.checkpoint.folder import read_manifest
from hf_decentral.sync.gossip.registry import STATE_KEY
from tests.launch.rescue import assert_saved, paste_resume_line
from tests.launch.rig import Machines, needs_namespaces
from tests.trainer import runs

pytestmark = [needs_namespaces, pytest.mark.processes]

# A worker that finds the file PLACE-STEP stops there, and the test then does the damage.
SCRIPT = f"""
import os, sys, time
import torch
from transformers import Trainer, TrainerCallback, TrainingArguments
from hf_decentral.sync.gossip.stream.shared_model import SharedModel
sys.path.append({str(Path(__file__).parents[3])!r})
from tests.trainer import runs

def pause(place):
    if os.path.exists(name := f"{{place}}-{{trainer.state.global_step}}"):
        os.remove(name)
        print("paused", flush=True)
        time.sleep(1000)

class Notes(TrainerCallback):
    decides_alike = True

    def on_train_begin(self, args, state, control, **_):
        torch.save(runs.weights(model), "first.pt")

    def on_step_end(self, args, state, control, **_):
        (handle,) = trainer.plugin.handles
        note = runs.weights(model), trainer.plugin.averaging, sum(handle.transport.averaged_to)
        torch.save(note, f"{{state.global_step}}.pt")

is_close = SharedModel.is_close_on_all_machines
SharedModel.is_close_on_all_machines = lambda *args: pause("catch_up") or is_close(*args)
model = runs.shallow_model()
model.register_forward_hook(lambda model, *_: pause("forward" if model.training else "eval"))
settings = runs.settings("out", max_steps=20, eval_strategy="steps", eval_steps=13, logging_steps=17)
data = dict(train_dataset=runs.Rows(), eval_dataset=runs.Rows(4))
trainer = Trainer(model, TrainingArguments(**settings), callbacks=[Notes()], **data)
trainer.train()
"""


def kill_other_and_read(machines, first, other):
    """Return the step that the first machine saves, and that checkpoint's weights."""
    other.expect("paused")
    machines.kill(1)
    step = int(first.expect(r"Step (\d+), the last complete one"))
    assert_saved(first, step)
    machines.wait_until_empty()
    folder = machines.folders[0] / f"out/checkpoint-{step}"
    state = torch.load(folder / "optimizer.pt")
    assert state["state"] and state[STATE_KEY]["step"] == step and state[STATE_KEY]["states"] == [{}]
    assert read_manifest(folder)["survivor"] == 0
    return step, runs.weights(runs.GPT2LMHeadModel.from_pretrained(folder))


@pytest.mark.exhaustive
def test_a_machine_fails_in_an_evaluation_a_step_and_the_catch_up_and_the_other_ends_alone(tmp_path):
    with Machines(tmp_path, rate="150kbit") as two:  # auto takes the stream even where steps are slow
        alpha, beta = two.folders
        two.write("train.py", SCRIPT)
        for name in ("eval-13", "forward-15", "catch_up-20"):
            (beta / name).touch()

        first, other = two.launch_all("--optim accumadam --balance equal train.py")
        step, saved = kill_other_and_read(two, first, other)
        local, chosen, _ = torch.load(alpha / "13.pt")
        assert step == 13 and chosen.startswith("stream(") and "writes no checkpoint" not in first.output
        assert torch.equal(saved, local), "it has saved the model that was being evaluated"

        first, other = paste_resume_line(two, 0, first)
        step, later = kill_other_and_read(two, first, other)
        assert "Worker 0 saved it after a machine failure" in first.output and "eval_loss" in first.output
        assert 15 <= step <= 17 and torch.equal(later, torch.load(alpha / f"{step}.pt")[0])
        for folder in two.folders:
            _, averaging, averaged_bytes = torch.load(folder / "14.pt")
            assert torch.equal(torch.load(folder / "first.pt"), saved)
            assert (averaging, averaged_bytes) == (chosen, 0)

        first, other = paste_resume_line(two, 0, first)
        step, last = kill_other_and_read(two, first, other)
        assert step == 20 and not torch.equal(last, later)

        alone = paste_resume_line(two, 0, first, alone=True)
        assert alone.end() == 0 and "eval_loss" in alone.output, alone.output


@pytest.mark.exhaustive
def test_the_last_regular_checkpoint_is_offered_where_sending_the_rescued_one_takes_longer(tmp_path):
    script = SCRIPT.replace("shallow_model()", "model(n_layer=0, n_embd=4096)")  # 44 s on this link
    with Machines(tmp_path, rate="500kbit") as two:
        two.write(
            "train.py", script.replace("max_steps=20", "max_steps=20, save_strategy='steps', save_steps=5")
        )
        (two.folders[1] / "forward-6").touch()
        flags = "--optim accumadam --balance equal --topology complete --averaging 'stream(40,2)'"
        first, other = two.launch_all(f"{flags} train.py")
        step, _ = kill_other_and_read(two, first, other)
    assert 20 < float(first.expect(r"Sending it would take about ([\d.]+) s")) < 90
    assert "HF_DECENTRAL_RESUME=out/checkpoint-5 " in first.output
    assert f"name out/checkpoint-{step} instead" in first.output


@pytest.mark.exhaustive
def test_a_node_saves_whole_local_weights_and_moments_when_the_other_fails_in_an_evaluation(tmp_path):
    with Machines(tmp_path) as two:
        alpha, beta = two.folders
        two.write(
            "train.py",
            SCRIPT.replace("os.remove(name)", "pass").replace("{state.g", "{args.process_index}-{state.g"),
        )
        (beta / "eval-13").touch()
        first, other = two.launch_all("--processes 2 --optim accumadam --averaging 'stream(4,2)' train.py")
        step, saved = kill_other_and_read(two, first, other)
        assert step == 13 and torch.equal(saved, torch.load(alpha / "1-13.pt")[0])
        moments = torch.load(alpha / "out/checkpoint-13/optimizer.pt")["state"].values()
        assert sum(entry["exp_avg"].numel() for entry in moments) == len(saved)

        (beta / "eval-13").unlink()
        first, other = paste_resume_line(two, 0, first)
        assert first.end() == 0 and "2 workers of 2 + 1 processes" in first.output, first.output


@pytest.mark.exhaustive
def test_the_first_of_three_machines_averages_through_ssh_and_saves_when_the_last_fails(tmp_path):
    script = SCRIPT.replace("sum(handle.transport.averaged_to)", "handle.transport.sent_to")
    with Machines(tmp_path, 3) as three:
        three.write("train.py", script)
        three.rent()
        (three.folders[2] / "forward-6").touch()
        first = three.launch_by_ssh("--optim accumadam --balance equal --averaging 'stream(4,3)' train.py")
        first.expect("paused")
        three.kill(2)
        step = int(first.expect(r"Step (\d+), the last complete one"))
        assert_saved(first, step)
    sends = [list(map(bool, torch.load(folder / "6.pt")[2])) for folder in three.folders]
    assert sends == [[False, True, True], [True, False, False], [True, False, False]]
    saved = runs.GPT2LMHeadModel.from_pretrained(three.folders[0] / f"out/checkpoint-{step}")
    assert step >= 6 and torch.equal(runs.weights(saved), torch.load(three.folders[0] / f"{step}.pt")[0])
