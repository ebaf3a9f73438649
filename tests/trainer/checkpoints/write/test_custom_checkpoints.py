"""A checkpoint is whatever the script wrote. Each rank's working folder stands for its disk."""

import json
import os
import shutil
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file, save_file
from transformers import Trainer, TrainingArguments

from hf_decentral import DecentralizedTrainer
from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint.folder import is_checkpoint_complete
from hf_decentral.job.checkpoint.preemption import Preempted
from tests.cells import select_cases
from tests.processes import run_cases
from tests.trainer import runs
from tests.trainer.checkpoints.custom_saves import SAVES, WORST, after_save, check, log, train, was_logged
from tests.trainer.checkpoints.saved_steps import list_steps
from tests.trainer.runs import weights

pytestmark = pytest.mark.processes


def train_until_signal(mode, stop, resume=None, **how):
    with pytest.raises(Preempted):
        train(mode, resume, stop=stop, **how)


def write_head(trainer, *_):
    (folder := Path(f"out/checkpoint-{trainer.state.global_step}")).mkdir(parents=True, exist_ok=True)
    (folder / "head.pt").write_text("mine")


def save_on_the_first_worker_alone(rank, mode):
    def end_step(trainer, *args, **kwargs):
        if trainer.control.should_save and rank == 0:
            trainer._save_checkpoint(trainer.model, None)

    trainer = train(mode, methods={"_save_checkpoint": write_head, "_maybe_log_save_evaluate": end_step})
    assert list_steps("out") == [2, 4] * (rank == 0)
    trainer = train(mode, methods={"_save_checkpoint": write_head}, save_strategy="no", max_steps=1)
    if rank == 0:
        trainer._save_checkpoint(trainer.model, None)
        assert os.listdir("out/checkpoint-1") == ["head.pt"]


def rotate_only_where_stock_does(rank, mode):
    def save(trainer, *_):
        assert trainer.args.save_total_limit == 1
        write_head(trainer)

    train(mode, methods={"_save_checkpoint": save}, save_total_limit=1)
    assert list_steps("out") == [2, 4]


def send_what_only_the_first_worker_writes(rank, mode):
    def save(trainer, folder, state_dict=None):
        if rank == 0:
            trainer.model.save_pretrained(folder)

    whole = train(mode, methods={"_save": save})
    assert rank == 0 or was_logged("lacks config.json, generation_config.json, model.safetensors")
    resumed = train(mode, "out/checkpoint-2", methods={"_save": save})
    assert resumed.taken == [3, 4] and torch.equal(weights(resumed.model), weights(whole.model))
    best = train(mode, methods={"_save": save}, **WORST)
    saved = best.model.from_pretrained("out/checkpoint-2")
    assert torch.equal(weights(best.model), weights(saved))
    assert not torch.equal(weights(best.model), weights(whole.model))


def write_a_wrapped_model_on_each_disk(rank, mode):
    class Wrapper(torch.nn.Sequential):  # as sentence-transformers' models
        def forward(self, input_ids, labels):
            return self[0](input_ids, labels=labels)

    def save(trainer, folder, state_dict=None):
        if trainer.args.should_save:
            trainer.model[0].save_pretrained(folder)

    train(mode, methods={"_save": save}, model=Wrapper(runs.shallow_model()), max_steps=2)
    assert Path("out/checkpoint-2/model.safetensors").exists()


def name_a_file_that_went_with_its_machine(rank, mode):
    train(mode, callbacks=[after_save(lambda folder: (folder / "ema.txt").touch())], max_steps=2)
    if rank == 0:
        shutil.rmtree("out")
    dist.barrier()
    assert train(mode, "auto").taken == [3, 4]
    assert rank == 0 or was_logged("It lacks ema.txt")


def resume_from_edited_files(rank, mode):
    def edit(folder):
        config = json.loads((folder / "config.json").read_text())
        (folder / "config.json").write_text(json.dumps(config | {"note": "mine"}))
        (folder / "generation_config.json").unlink()

    whole = train(mode, callbacks=[after_save(edit)])
    assert torch.equal(weights(train(mode, "out/checkpoint-2").model), weights(whole.model))
    assert rank or mode == "plain" or was_logged("loaded as it is now: config.json.")


def give_all_the_first_disks_weights_and_the_last_optimizer(rank, mode):
    train(mode, max_steps=2)
    if rank == 0:
        path = Path("out/checkpoint-2/model.safetensors")
        save_file({name: torch.ones_like(x) for name, x in load_file(path).items()}, path, {"format": "pt"})
        path.with_name("optimizer.pt").unlink()
    dist.barrier()
    resumed = train(mode, True, max_steps=2, save_strategy="no")
    assert (weights(resumed.model) == 1).all()
    assert {int(state["step"]) for state in resumed.optimizer.state.values()} == {2}


def refuse_a_truncated_file(rank, mode):
    train(mode, max_steps=2)
    for name in ("config.json", "model.safetensors", "optimizer.pt"):
        whole = (path := Path("out/checkpoint-2", name)).read_bytes()
        path.write_bytes(whole if rank else whole[:-10])
        dist.barrier()
        with pytest.raises(CheckpointError, match=rf"{name} has \d+ bytes, not"):
            train(mode, True)
        path.write_bytes(whole)


def copy_and_rename_a_checkpoint(rank, mode):
    def save(trainer, *args):
        DecentralizedTrainer._save_checkpoint(trainer, *args)
        if rank == 0 and trainer.state.global_step == 2:
            shutil.copytree("out/checkpoint-2", "out/copy")
        elif rank == 0:
            os.rename("out/checkpoint-4", "out/last")

    train(mode, methods={"_save_checkpoint": save})
    assert rank or (is_checkpoint_complete(Path("out/copy")) and is_checkpoint_complete(Path("out/last")))
    assert train(mode, "out/copy").taken == [3, 4]


def save_on_a_signal_although_a_subclass_skips_the_step(rank, mode):
    train_until_signal(mode, 2, methods={"_save_checkpoint": lambda *_: None})
    resumed = train(mode, "auto", save_strategy="no")
    assert resumed.taken[0] > 2
    assert torch.equal(weights(resumed.model), weights(train(mode, save_strategy="no").model))


def resume_the_latest_run(rank, mode):
    train(mode, max_steps=6)
    whole = train(mode, learning_rate=0.1, save_strategy="no")
    train_until_signal(mode, 1, learning_rate=0.1, save_steps=4)
    assert train(mode, True, max_steps=7, save_strategy="no").taken == [7]  # as the stock Trainer
    assert rank or was_logged("was saved after it, by another run")
    resumed = train(mode, "auto", learning_rate=0.1, save_strategy="no")
    assert resumed.taken[0] in (2, 3) and torch.equal(weights(resumed.model), weights(whole.model))
    assert not was_logged("not complete")


def name_a_changed_adapter(rank, mode):
    def adapt(alpha):
        return get_peft_model(runs.shallow_model(), LoraConfig(lora_alpha=alpha, target_modules=["wpe"]))

    train(mode, model=adapt(16), max_steps=2)
    train(mode, "auto", model=adapt(16), max_steps=2)
    assert not was_logged("other settings")
    train(mode, "auto", model=adapt(64))
    assert rank or was_logged("the adapter's lora_alpha was 16, and is 64")


def replace_a_far_disks_damage_and_send_it_once(rank, mode):
    whole = train(mode)
    good = (path := Path("out/checkpoint-2/model.safetensors")).read_bytes()
    if rank:
        path.write_bytes(good[:-8000] + bytes(8000))
    dist.barrier()
    for is_first_resume in (True, False):
        log.flush()
        resumed = train(mode, "out/checkpoint-2", save_strategy="no")
        assert torch.equal(weights(resumed.model), weights(whole.model)) and path.read_bytes() == good
        assert rank or was_logged("differ in model.safetensors.") == is_first_resume
    assert path.with_suffix(".safetensors.replaced").exists() == (rank == 1)


def load_the_first_disks_best_weights_and_schedule(rank, mode):
    def save(trainer, *args):
        DecentralizedTrainer._save_checkpoint(trainer, *args)
        if rank == 0:
            path = Path(f"out/checkpoint-{trainer.state.global_step}/model.safetensors")
            save_file({n: torch.ones_like(x) for n, x in load_file(path).items()}, path, {"format": "pt"})

    assert (weights(train(mode, methods={"_save_checkpoint": save}, **WORST).model) == 1).all()
    if rank == 0:
        state = Path("out/checkpoint-2/trainer_state.json")
        state.write_text(json.dumps(json.loads(state.read_text()) | {"save_steps": 3}))
    dist.barrier()
    assert train(mode, "out/checkpoint-2").state.save_steps == 3


def delete_a_file_for_good(rank, mode):
    train(mode, callbacks=[after_save(lambda folder: (folder / "generation_config.json").unlink())])
    train(mode, "auto")
    assert rank or not (Path("out/checkpoint-4/generation_config.json").exists() or was_logged("lacks"))


def keep_an_overrides_files_through_a_signal(rank, mode):
    train_until_signal(mode, 3, methods={"_save_checkpoint": write_head}, save_total_limit=1, max_steps=9)
    last = Path(f"out/checkpoint-{list_steps('out')[-1]}")
    assert (
        list_steps("out")[0] == 2 and (last / "head.pt").exists() and (last / "trainer_state.json").exists()
    )


def resume_after_a_signal_although_a_subclass_renames(rank, mode):
    def save(trainer, *args):
        DecentralizedTrainer._save_checkpoint(trainer, *args)
        os.rename(f"out/checkpoint-{trainer.state.global_step}", f"out/step-{trainer.state.global_step}")

    train_until_signal(mode, 1, methods={"_save_checkpoint": save}, save_strategy="no")
    resumed = train(mode, True, save_strategy="no")
    assert torch.equal(weights(resumed.model), weights(train(mode, save_strategy="no").model))


def save_into_another_folder(rank, mode):
    def save(trainer, *args):
        trainer.args.output_dir = "out" if trainer.state.global_step == 2 else "elsewhere"
        DecentralizedTrainer._save_checkpoint(trainer, *args)
        trainer.args.output_dir = "out"

    train(mode, methods={"_save_checkpoint": save}, save_total_limit=1)
    assert (list_steps("out"), list_steps("elsewhere")) == ([2], [4])


def tell_stock_checkpoints_from_before_and_after_a_run(rank, mode):
    def train_stock(steps):
        args = TrainingArguments(**runs.settings("out", **SAVES | {"max_steps": steps, "save_steps": steps}))
        Trainer(runs.shallow_model(), args, train_dataset=runs.Rows()).train()
        dist.barrier()

    train_stock(4)
    train(mode, max_steps=2)
    assert train(mode, "auto", max_steps=3, save_strategy="no").taken == [3]
    train_stock(6)
    assert train(mode, "auto", max_steps=7, save_strategy="no").taken == [7]


LAWS = {
    replace_a_far_disks_damage_and_send_it_once: "plain int4",
    load_the_first_disks_best_weights_and_schedule: "plain int4 gossip",
    delete_a_file_for_good: "plain",
    keep_an_overrides_files_through_a_signal: "plain int4",
    resume_after_a_signal_although_a_subclass_renames: "gossip",
    save_into_another_folder: "plain int4",
    tell_stock_checkpoints_from_before_and_after_a_run: "plain",
    save_on_the_first_worker_alone: "plain int4",
    rotate_only_where_stock_does: "plain int4 gossip",
    send_what_only_the_first_worker_writes: "plain int4 gossip",
    write_a_wrapped_model_on_each_disk: "plain gossip",
    name_a_file_that_went_with_its_machine: "plain int4",
    resume_from_edited_files: "plain int4 gossip",
    give_all_the_first_disks_weights_and_the_last_optimizer: "plain int4",
    refuse_a_truncated_file: "int4",
    copy_and_rename_a_checkpoint: "plain int4 gossip",
    save_on_a_signal_although_a_subclass_skips_the_step: "plain int4 gossip",
    resume_the_latest_run: "plain int4 gossip",
    name_a_changed_adapter: "int4",
}
CASES = {f"{law.__name__}-{mode}": (law, mode) for law, modes in LAWS.items() for mode in modes.split()}


@pytest.fixture(scope="module")
def passed(request, tmp_path_factory):
    cases = {name: (str(tmp_path_factory.mktemp("own")), *case) for name, case in CASES.items()}
    return run_cases(2, check, select_cases(request, cases))


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", CASES)
def test_a_script_on_two_disks_may(passed, name):
    assert passed[name] == [name.partition("-")[0]] * 2
