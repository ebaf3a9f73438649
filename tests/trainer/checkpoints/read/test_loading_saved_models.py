"""A script loads what it has saved on its next line, on two disks and with two workers on one."""

import logging
import os
import time
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from accelerate.state import AcceleratorState
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file
from transformers import GPT2LMHeadModel

from hf_decentral.job.checkpoint import model_files
from tests.plugin.loops import Run
from tests.processes import run_cases
from tests.trainer import runs
from tests.trainer.checkpoints.custom_saves import build, log, train, was_logged
from tests.trainer.runs import weights

pytestmark = pytest.mark.processes


def load(folder):
    return weights(GPT2LMHeadModel.from_pretrained(folder))


def merge_a_saved_adapter(rank):
    for mode in ("plain", "gossip"):  # into the same folders
        model = get_peft_model(runs.shallow_model(), LoraConfig(target_modules=["wpe"]))
        trainer = train(mode, model=model, max_steps=2, save_strategy="no")
        merged = []
        for folder, save in {"trainer": trainer.save_model, "peft": model.save_pretrained}.items():
            time.sleep(0.2 * (rank == 0))
            save(folder)
            merged.append(PeftModel.from_pretrained(runs.shallow_model(), folder).merge_and_unload())
        merged[0].save_pretrained("merged")
        expected = weights(model.merge_and_unload())
        assert torch.equal(load("merged"), expected) and torch.equal(weights(merged[1]), expected)


def save_on_the_first_worker_alone(rank):
    trainer = build("int4", max_steps=1, save_strategy="no")
    if rank == 0:
        trainer.save_model("final")
        trainer.model.save_pretrained("final")
        trainer.accelerator.save_model(trainer.model, "loop")
    trainer.model.save_pretrained(f"of{rank}", is_main_process=rank == 0)
    assert Path(f"of{rank}/config.json").exists() == (rank == 0)
    trainer.train()
    time.sleep(0.2 * (rank == 0))
    trainer.save_model("final")
    assert torch.equal(load("final"), weights(trainer.model))


def prepare_and_edit_the_folder_on_the_first_worker(rank):
    trainer = build("plain")
    if rank == 0:
        time.sleep(0.3)
        os.mkdir("early")
        Path("early/README.md").write_text("mine")
    trainer.save_model("early")
    if rank:
        dist.barrier()
    trainer.save_model("late")
    if rank == 0:
        Path("late/config.json").write_text("mine")
        dist.barrier()
    dist.barrier()
    assert rank or Path("early/README.md").read_text() == Path("late/config.json").read_text() == "mine"


def save_although_the_first_worker_is_late(rank):
    model = build("plain").model
    torch.nn.init.constant_(model.transformer.ln_f.bias, rank)
    if rank == 0:
        dist.barrier()
    with patch.object(model_files, "_WAIT_SECONDS", 0.1):
        model.save_pretrained("final")
    assert torch.equal(load("final"), weights(model))
    if rank:
        dist.barrier()


def replace_shards(rank):
    model = build("plain").model
    model.save_pretrained("final", max_shard_size="10KB")
    assert torch.equal(load("final"), weights(model)) and list(Path("final").glob("model-*"))
    dist.barrier()
    model.save_pretrained(save_directory=Path("final"))
    assert not list(Path("final").glob("model-*"))


def name_a_folder_that_only_the_first_worker_can_write(rank):
    trainer = build("plain")
    Path("file").touch()
    with patch.object(model_files, "_WAIT_SECONDS", 0):
        trainer.save_model("file/final" if rank else "final")
    assert was_logged("file/final was not saved") == (rank == 1)
    if rank == 0:
        with pytest.raises(NotADirectoryError, match="file/final"):
            trainer.save_model("file/final")


def load_the_mean_that_a_loop_has_saved(rank):
    loop = Run("ring")
    loop.train(1)
    loop.accelerator.save_model(loop.model, "final")
    saved, mean = load_file("final/model.safetensors"), loop.accelerator.get_state_dict(loop.model)
    assert saved and all(torch.equal(tensor, mean[name]) for name, tensor in saved.items())


LAWS = (
    merge_a_saved_adapter,
    save_on_the_first_worker_alone,
    prepare_and_edit_the_folder_on_the_first_worker,
    save_although_the_first_worker_is_late,
    replace_shards,
    name_a_folder_that_only_the_first_worker_can_write,
    load_the_mean_that_a_loop_has_saved,
)
CASES = {f"{law.__name__}-{disks}": (law, disks) for law in LAWS for disks in (1, 2)}


def check(rank, root, law, disks):
    os.environ.update(GROUP_RANK=str(rank % disks), LOCAL_RANK=str(rank // disks))
    (disk := Path(root, str(rank % disks))).mkdir(exist_ok=True)
    os.chdir(disk)
    logging.getLogger("hf_decentral").addHandler(log)
    log.flush()
    AcceleratorState._reset_state(True)
    law(rank)
    dist.barrier()
    return [str(path) for path in disk.rglob(".*")]


@pytest.fixture(scope="module")
def leftovers(tmp_path_factory):
    cases = {name: (str(tmp_path_factory.mktemp("saved")), *case) for name, case in CASES.items()}
    return run_cases(2, check, cases)


@pytest.mark.parametrize("name", CASES)
def test_a_script_may(leftovers, name):
    assert leftovers[name] == [[], []]
