"""A run that loses a machine saves its last complete step, and the printed line resumes from it."""

from __future__ import annotations

import os
import shutil

import pytest
import torch

from hf_decentral.job.checkpoint.folder import read_manifest
from tests.launch.rescue import SCRIPT, assert_saved, paste_resume_line
from tests.launch.rig import Machines, needs_namespaces

pytestmark = [needs_namespaces, pytest.mark.processes]


@pytest.fixture
def two(tmp_path):
    with Machines(tmp_path) as machines:
        machines.write("train.py", SCRIPT)
        for folder in machines.folders:
            (folder / "plan").mkdir()
        yield machines
        machines.wait_until_empty()


def test_plain_ddp_loses_its_link_and_then_its_first_machine_and_ends_as_if_undisturbed(two):
    alpha, beta = two.folders
    (beta / "plan/backward-3-1").touch()
    first, other = two.launch_all("--averaging plain --balance equal --set comm_timeout=8 train.py whole out")
    other.expect("paused")
    two.firewall(1, "drop", hook="output")
    for launcher in (first, other):  # DDP itself would wait for half an hour
        assert_saved(launcher, 3)
        assert "--set comm_timeout=SECONDS" in launcher.output
    two.firewall(1)

    (alpha / "plan/eval-8-0").touch()
    first, other = paste_resume_line(two, 0, first)
    first.expect("paused")
    first.process.kill()
    assert_saved(other, 8)
    two.wait_until_empty()
    assert "put HF_DECENTRAL_RESUME=out/checkpoint-8 HF_DECENTRAL_RESUME_CALL=2 before" in first.output
    at_home, elsewhere = (read_manifest(folder / "out/checkpoint-8") for folder in two.folders)
    assert at_home["token"] == elsewhere["token"]
    assert "Loading the checkpoint out/checkpoint-3" in first.output and "Sending" not in first.output

    shutil.rmtree(alpha / "out")
    first, other = paste_resume_line(two, 1, other)
    assert (first.end(), other.end()) == (0, 0), first.output
    assert "checkpoint-8 from beta to alpha" in first.output
    for folder in two.folders:
        (weights, evaluated), (expected, _) = torch.load(folder / "out.pt"), torch.load(folder / "whole.pt")
        assert torch.equal(weights, expected) and evaluated == [4, 8]


@pytest.mark.exhaustive
def test_a_balanced_quantized_run_loses_its_writer_in_a_save_and_resumes_on_one_machine(two):
    alpha, beta = two.folders
    (alpha / "plan/save-5-0").touch()
    first, other = two.launch_all("--averaging int1 --processes 2 train.py out")
    os.kill(int(first.expect(r"paused (\d+) \.")), 9)
    for launcher, folder in ((first, alpha), (other, beta)):
        assert_saved(launcher, 5)
        assert "on alpha, beta" in launcher.output
        assert os.listdir(folder / "out") == ["checkpoint-5"] and not list(folder.glob("out/*/*owed*"))
    alone = paste_resume_line(two, 1, other, alone=True)
    assert alone.end() == 0, alone.output
    assert "by 3 workers and is loaded by 1" in alone.output and alone.output.count("{'loss'") == 2


def test_plain_gossip_saves_nothing_and_names_its_last_checkpoint(two):
    (two.folders[1] / "plan/forward-6-1").touch()
    first, other = two.launch_all("--topology ring train.py out")
    other.expect("paused")
    other.process.kill()
    assert first.end() == 1
    assert "could not save" in first.output and "HF_DECENTRAL_RESUME=out/checkpoint-5 " in first.output
    assert os.listdir(two.folders[0] / "out") == ["checkpoint-5"]


def test_the_first_machine_finishes_its_script_when_another_lacks_the_final_model(two):
    two.write("merge", "")
    first, other = two.launch_all("--averaging plain --balance equal train.py out")
    first.expect("This one continues")
    (two.folders[0] / "merge").unlink()
    for launcher in (first, other):
        assert launcher.end() == 1
        verdict = launcher.output.partition("The run has failed. On beta")[2]
        assert "rank 0 alone saves" in verdict and "has finished on the first machine" in verdict
    assert (two.folders[0] / "merged/model.safetensors").exists()
