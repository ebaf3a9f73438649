"""What a user does to checkpoints on the first machine decides. Each rank's working folder is its disk."""

import os
import shutil
import socket
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file, save_file
from transformers.trainer_utils import get_last_checkpoint

from hf_decentral.job.checkpoint.commit import write_manifest
from hf_decentral.job.checkpoint.folder import MANIFEST, RESCUED, read_manifest
from tests.cells import select_cases
from tests.job.checkpoint.numbered_folders import make_numbered_run
from tests.plugin.loops import same
from tests.processes import run_cases
from tests.trainer.checkpoints.custom_saves import WORST, after_save, check, train, was_logged
from tests.trainer.runs import weights

pytestmark = pytest.mark.processes

NO_SAVES = {"save_strategy": "no"}


def delete_on_first_disk(*names):
    dist.barrier()
    for name in names if dist.get_rank() == 0 else ():
        shutil.rmtree(name) if os.path.isdir(name) else os.remove(name)
    dist.barrier()


def roll_back_by_deleting_a_checkpoint(rank, mode):
    train(mode, max_steps=2)
    train(mode, True)
    delete_on_first_disk("out/checkpoint-4")
    for request in (True, "auto", get_last_checkpoint("out")):
        assert train(mode, request, **NO_SAVES).taken == [3, 4]
    assert rank or (was_logged("checkpoint-4 was deleted") and not was_logged("not complete"))
    assert train(mode, "out/checkpoint-4", max_steps=5, **NO_SAVES).taken == [5]


def roll_back_a_second_call(rank, mode):
    def run_script():
        trainer = train(mode)
        trainer.taken.clear()
        trainer.train()
        return trainer.taken

    run_script()
    delete_on_first_disk("out/checkpoint-4")
    os.environ["HF_DECENTRAL_RESUME"] = "auto"
    assert run_script() == [3, 4]


def roll_back_a_loop(rank, mode):
    loop, states = make_numbered_run(Path("out")), []
    for _ in range(2):
        loop.train(1)
        states.append(loop.state())
        loop.accelerator.save_state()
    delete_on_first_disk("out/checkpoints/checkpoint_1")
    loop.accelerator.load_state()
    assert same(states[0], loop.state()) and (rank or was_logged("checkpoint_1 was deleted"))


def get_what_the_first_machine_never_had(rank, mode):
    train(mode)
    delete_on_first_disk("out/checkpoint-4")
    with patch.object(socket, "gethostname", lambda: f"new{rank}"):  # with a copy of checkpoint-2
        assert train(mode, True, max_steps=5, **NO_SAVES).taken == [5]
    delete_on_first_disk("out/checkpoint-4")
    if manifest := read_manifest(folder := Path("out/checkpoint-4")):
        (folder / MANIFEST).unlink()
        write_manifest(folder, manifest | {RESCUED: True})
    assert train(mode, True, max_steps=5, **NO_SAVES).taken == [5]


def restart_a_deleted_optimizer(rank, mode):
    how = {"lr_scheduler_type": "constant", "optim": "accumadam"}
    train(mode, learning_rate=0.05, **how)
    os.remove("out/checkpoint-4/scheduler.pt")
    # Without the first worker's state, the other disk's optimizer is of no use.
    delete_on_first_disk("out/checkpoint-2/optimizer.pt", "out/checkpoint-2/decentral_worker_0.pt")
    for step in (2, 4):
        resumed = train(mode, f"out/checkpoint-{step}", learning_rate=0.005, max_steps=5, **how, **NO_SAVES)
        assert resumed.taken[0] == step + 1 and resumed.optimizer.param_groups[0]["lr"] == 0.005


def resume_from_edited_weights_and_learning_rate(rank, mode):
    train(mode, max_steps=2)
    if rank == 0:
        path = Path("out/checkpoint-2/model.safetensors")
        save_file({name: torch.ones_like(x) for name, x in load_file(path).items()}, path, {"format": "pt"})
        state = torch.load(path := path.with_name("scheduler.pt"))
        torch.save(state | {"base_lrs": [0.0, 0.0]}, path)
    dist.barrier()
    assert (weights(train(mode, True, **NO_SAVES).model) == 1).all()


def load_the_custom_files_of_the_latest_run(rank, mode):
    def load(trainer):
        trainer.heads = [path.read_text() for path in Path("out/checkpoint-2").glob("head?.bin")]

    for run in "ab":
        save = after_save(lambda folder, run=run: (folder / f"head{rank}.bin").write_text(run), (0, 1))
        assert train(mode, methods={"_load_best_model": load}, callbacks=[save], **WORST).heads == [run, run]


def edit_and_delete_a_custom_file(rank, mode):
    train(mode, callbacks=[after_save(lambda folder: (folder / "head.txt").write_text("a"))], max_steps=2)
    path = Path("out/checkpoint-2/head.txt")
    for text in "abc":
        if rank == 0:
            path.write_text(text)
        train(mode, True, max_steps=2, **NO_SAVES)
        assert path.read_text() == text
    delete_on_first_disk(path)
    train(mode, True, max_steps=2, **NO_SAVES)
    assert not path.exists()


def write_all_stock_files_on_the_first_worker(rank, mode):
    def save(trainer, *_):
        if rank == 0:
            trainer.model.save_pretrained(folder := f"out/checkpoint-{trainer.state.global_step}")
            torch.save(trainer.optimizer.state_dict(), f"{folder}/optimizer.pt")
            torch.save(trainer.lr_scheduler.state_dict(), f"{folder}/scheduler.pt")
            if trainer.state.global_step == 4:
                trainer.state.stateful_callbacks["TrainerControl"] = trainer.control.state()
            trainer.state.save_to_json(f"{folder}/trainer_state.json")

    whole = train(mode, methods={"_save_checkpoint": save})
    resumed = train(mode, "out/checkpoint-2", **NO_SAVES)
    assert resumed.taken == [3, 4] and torch.equal(weights(resumed.model), weights(whole.model))
    assert train(mode, "auto", max_steps=5, **NO_SAVES).taken == [5]


LAWS = {
    roll_back_by_deleting_a_checkpoint: "plain int4 gossip",
    roll_back_a_second_call: "plain",
    get_what_the_first_machine_never_had: "int4",
    restart_a_deleted_optimizer: "gossip",
    resume_from_edited_weights_and_learning_rate: "gossip",
    load_the_custom_files_of_the_latest_run: "plain int4",
    edit_and_delete_a_custom_file: "plain int4",
    write_all_stock_files_on_the_first_worker: "plain int4 gossip",
    roll_back_a_loop: "gossip",
}
CASES = {f"{law.__name__}-{mode}": (law, mode) for law, modes in LAWS.items() for mode in modes.split()}


@pytest.fixture(scope="module")
def passed(request, tmp_path_factory):
    cases = {name: (str(tmp_path_factory.mktemp("first")), *case) for name, case in CASES.items()}
    return run_cases(2, check, select_cases(request, cases))


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", CASES)
def test_a_user_of_two_disks_may(passed, name):
    assert passed[name] == [name.partition("-")[0]] * 2
