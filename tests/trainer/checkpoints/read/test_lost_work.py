"""A resume is honoured or refused before the first step, and deletes no checkpoint that it has skipped.

Each rank's working folder is its disk.
"""

import json
import os
import shutil
import sys
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.utils import ProjectConfiguration
from transformers import EarlyStoppingCallback

from hf_decentral.errors import CheckpointError
from hf_decentral.features.export.export import export_checkpoint
from hf_decentral.job.checkpoint import request
from hf_decentral.job.checkpoint.folder import MANIFEST
from tests.cells import select_cases
from tests.job.checkpoint.numbered_folders import make_numbered_run
from tests.plugin import loops
from tests.processes import run_cases
from tests.trainer.checkpoints.custom_saves import WORST, build, check, train, was_logged
from tests.trainer.runs import weights

pytestmark = pytest.mark.processes
NO_SAVES = {"save_strategy": "no"}


def read_files(folder):
    return {path.relative_to(folder): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def damage(folder, mode):
    name = "trainer_state.json" if mode == "plain" else MANIFEST
    Path(folder, name).unlink()
    dist.barrier()
    return name


def assert_refused(mode, words, resume=None, **how):
    before = read_files("out")
    trainer = build(mode, **how)
    with pytest.raises(CheckpointError, match=words):
        trainer.train(resume)
    assert not trainer.taken and read_files("out") == before


def ask_new_process_to_resume(value):
    os.environ["HF_DECENTRAL_RESUME"] = value
    request._is_request_served = False


def refuse_to_start_over_beside_a_damaged_checkpoint(rank, mode):
    train(mode, max_steps=2)
    missing = damage("out/checkpoint-2", mode)
    for resume in (True,) if mode == "plain" else ("auto", True):
        assert_refused(mode, f"checkpoint-2 cannot be resumed, since its {missing}", resume)
    ask_new_process_to_resume("out/checkpoint-2")
    assert_refused(mode, f"'out/checkpoint-2', but its {missing} is missing")
    ask_new_process_to_resume("out/checkpoint-3")
    assert_refused(mode, "'out/checkpoint-3', but there is no such folder")


def start_over_beside_a_save_that_never_finished(rank, mode):
    train(mode, max_steps=2)
    damage("out/checkpoint-2", mode)
    if mode != "plain":  # A stock save leaves no marker, so its folder may hold finished work.
        Path("out/checkpoint-2", "0" * 32).touch()
    assert train(mode, "auto", max_steps=2).taken == [1, 2]
    assert Path("out/_skipped/checkpoint-2").exists() == (mode == "plain")


def keep_a_skipped_checkpoint(rank, mode):
    train(mode)
    for kept in ("checkpoint-4", "checkpoint-4.2"):
        damage("out/checkpoint-4", mode)
        before = read_files("out/checkpoint-4")
        assert train(mode, "auto").taken == [3, 4]
        assert read_files(f"out/_skipped/{kept}") == before and was_logged(f"kept as out/_skipped/{kept}")


def keep_a_loops_skipped_checkpoint(rank, mode):
    loop = make_numbered_run(Path("out"))
    loop.accelerator.project_configuration.total_limit = 2
    for _ in range(2):
        loop.accelerator.save_state()
    damage("out/checkpoints/checkpoint_1", mode)
    before = read_files("out/checkpoints/checkpoint_1")
    loop.accelerator.load_state()
    for _ in range(3):
        loop.accelerator.save_state()
    assert read_files("out/_skipped/checkpoint_1") == before


def resume_exactly_if_one_disk_has_lost_a_file(rank, mode):
    whole = weights(train(mode).model)
    for disk, name in (
        (0, "optimizer.pt"),
        (1, "optimizer.pt"),
        (0, "scheduler.pt"),
        (0, "model.safetensors"),
    ):
        if rank == disk:
            Path("out/checkpoint-2", name).unlink()
        dist.barrier()
        assert torch.equal(weights(train(mode, "out/checkpoint-2", **NO_SAVES).model), whole), (disk, name)


def refuse_a_later_format(rank, mode):
    def raise_version_on_second_disk(folder):
        if rank == 1:
            path = Path(folder, MANIFEST)
            path.write_text(json.dumps(json.loads(path.read_text()) | {"version": 99}))

    words = "version 99.\n.*This release reads up to version 2"
    train(mode, max_steps=2)
    raise_version_on_second_disk("out/checkpoint-2")
    shutil.copytree("out", "elsewhere")
    assert_refused(mode, words, "auto")
    assert_refused(mode, words, "elsewhere/checkpoint-2", output_dir="new")
    if rank == 1:
        with pytest.raises(CheckpointError, match=words):
            export_checkpoint(Path("out/checkpoint-2"), Path("exported"), model_only=True)

    accelerator = loops.Run().accelerator
    accelerator.save_state("state")
    raise_version_on_second_disk("state")
    with pytest.raises(CheckpointError, match=words):
        accelerator.load_state("state")
    accelerator.save_state("state")  # as a new run may


def refuse_a_disk_that_is_too_small(rank, mode):
    train(mode, max_steps=2)
    size = sum(map(len, read_files("out").values()))
    shutil.rmtree("out")
    usage = shutil.disk_usage(".")
    with patch("shutil.disk_usage", return_value=usage._replace(free=2 * size) if rank else usage):
        assert_refused(mode, "will not fit the disk: 10 of about", max_steps=20)
        assert train(mode, max_steps=20, callbacks=[EarlyStoppingCallback()], **WORST).taken[-1] < 20


def refuse_a_loop_that_does_not_load(rank, mode):
    loops.Run().accelerator.save_state("out/state")
    before = read_files("out")
    named = {"project_config": ProjectConfiguration("out")}
    for value, settings in (("out/state", {}), ("auto", named)):
        ask_new_process_to_resume(value)
        with pytest.raises(CheckpointError, match="without having loaded out/state"):
            loops.Run(**settings).train(1)

    sys.argv.append("--another-command")
    loop = loops.Run()  # Nothing tells where this one saves.
    loop.train(1)
    for _ in range(2):
        loop.accelerator.save_state("other")
    with pytest.raises(CheckpointError, match="without having loaded out/state"):
        loop.accelerator.save_state("out/state")
    assert read_files("out") == before
    sys.argv.pop()

    ask_new_process_to_resume("out/state")
    loop = loops.Run(**named)
    loop.accelerator.load_state("other")
    with pytest.raises(CheckpointError, match="without having loaded out/state"):
        loop.train(1)
    loop.accelerator.load_state("out/state")
    loop.train(1)
    loop.accelerator.save_state("out/state")


def run_the_overrides_of_a_subclass(rank, mode):
    class Custom(Accelerator):
        def save_state(self, output_dir=None, **kwargs):
            folder = super().save_state(output_dir, **kwargs)
            Path(folder, "note.txt").write_text("saved")
            return folder

        def load_state(self, input_dir=None, load_kwargs=None):
            Accelerator.load_state(self, input_dir, load_kwargs)
            return Path(input_dir, "note.txt").read_text()

        def get_state_dict(self, model, unwrap=True):
            return {"first": super().get_state_dict(model, unwrap)["0.weight"]}

    stock = dict(vars(Accelerator))
    with patch.object(loops, "Accelerator", Custom):
        loop = loops.Run()
    loop.train(2)
    saved = loop.state()
    loop.accelerator.save_state("state")
    loop.train(1)
    assert loop.accelerator.load_state("state") == "saved" and loops.same(loop.state(), saved)
    mean = torch.stack(loop.plugin.gather(saved["0.weight"])).mean(0)
    torch.testing.assert_close(loop.accelerator.get_state_dict(loop.model), {"first": mean})
    assert dict(vars(Accelerator)) == stock

    with patch.object(Accelerator, "get_state_dict", lambda *args: {"all": stock["get_state_dict"](*args)}):
        loop = loops.Run()
        assert list(loop.accelerator.get_state_dict(loop.model)) == ["all"]
    with (
        patch.object(Accelerator, "save_state", lambda *args: stock["save_state"](*args)),
        pytest.raises(CheckpointError, match=r"own function to Accelerator\.save_state"),
    ):
        loops.Run()


LAWS = {
    refuse_to_start_over_beside_a_damaged_checkpoint: "plain gossip",
    start_over_beside_a_save_that_never_finished: "plain gossip",
    keep_a_skipped_checkpoint: "plain gossip",
    keep_a_loops_skipped_checkpoint: "gossip",
    resume_exactly_if_one_disk_has_lost_a_file: "plain int4 gossip",
    refuse_a_later_format: "int4 gossip",
    refuse_a_disk_that_is_too_small: "plain gossip",
    refuse_a_loop_that_does_not_load: "gossip",
    run_the_overrides_of_a_subclass: "gossip",
}
CASES = {f"{law.__name__}-{mode}": (law, mode) for law, modes in LAWS.items() for mode in modes.split()}


@pytest.fixture(scope="module")
def passed(request, tmp_path_factory):
    cases = {name: (str(tmp_path_factory.mktemp("disks")), *case) for name, case in CASES.items()}
    return run_cases(2, check, select_cases(request, cases))


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", CASES)
def test_two_machines(passed, name):
    assert passed[name] == [name.partition("-")[0]] * 2
