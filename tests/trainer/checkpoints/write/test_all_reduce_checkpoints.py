"""Plain All-Reduce writes the stock Trainer's files, but keeps checkpoints as every other run does."""

import json
import os
import time
from pathlib import Path

import pytest
import torch
from transformers import TrainerCallback

from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint.commit import CheckpointWriter
from hf_decentral.job.checkpoint.directory import TRAINER_PREFIX, CheckpointDir
from hf_decentral.job.checkpoint.folder import is_checkpoint_complete
from hf_decentral.trainer.checkpoints.write.disk_space import rotate_checkpoints
from tests.processes import outcomes, run_cases
from tests.trainer.checkpoints.saved_steps import list_steps
from tests.trainer.runs import shallow_trainer

EACH_STEP = {"topology": "allreduce", "save_strategy": "steps", "save_steps": 1, "max_steps": 2}


def read_files(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def fail(*_):
    raise OSError("no space left")


def with_own_save(trainer, save):
    kind = type("Saving", (type(trainer),), {"_save_checkpoint": save})
    return kind(trainer.model, trainer.args, train_dataset=trainer.train_dataset)


def delete_only_after_all_have_written(rank, folder, averaging):
    trainer = shallow_trainer(folder, averaging=averaging, save_total_limit=1, **EACH_STEP)
    write, seen = trainer._save_rng_state, []

    def write_last(path):
        while rank and not Path(path, "trainer_state.json").exists():
            time.sleep(0.01)
        time.sleep(0.2 * rank)  # in which the first worker could rotate
        seen.append(list_steps(folder))
        write(path)

    trainer._save_rng_state = write_last
    trainer.train()
    assert seen[-1] == [1, 2] and list_steps(folder) == [2]


def keep_the_last_finite(rank, folder, averaging):
    class Diverge(TrainerCallback):
        def on_step_end(self, args, state, control, model, **kwargs):
            if state.global_step == 2:
                next(model.parameters()).data.fill_(torch.nan)

    how = EACH_STEP | {"max_steps": 3, "save_total_limit": 1, "callbacks": [Diverge()]}
    shallow_trainer(folder, averaging=averaging, **how).train()
    assert list_steps(folder) == [1, 3]


def keep_files_from_before_the_save(rank, folder, averaging):
    class Note(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            (own := Path(folder, f"checkpoint-{state.global_step}")).mkdir(parents=True, exist_ok=True)
            (own / f"samples-{rank}.txt").write_text("mine")
            (own / f"empty-{rank}").mkdir()
            (own / f"link-{rank}").symlink_to(Path(folder).parent)

    shallow_trainer(folder, averaging=averaging, callbacks=[Note()], **EACH_STEP).train()
    saved = Path(folder, "checkpoint-2")
    assert (saved / f"samples-{rank}.txt").read_text() == "mine"
    assert (saved / f"empty-{rank}").is_dir() and (saved / f"link-{rank}").is_symlink()


def prefer_this_trainings_checkpoints(rank, folder, averaging):
    shallow_trainer(folder, averaging=averaging, **EACH_STEP | {"max_steps": 4, "save_steps": 4}).train()

    class TouchAll(TrainerCallback):
        def on_save(self, *args, **kwargs):
            for path in Path(folder).glob("checkpoint-*"):
                os.utime(path, (2e9, 2e9))

    how = EACH_STEP | {"save_total_limit": 2, "callbacks": [TouchAll()]}
    shallow_trainer(folder, averaging=averaging, **how).train()
    assert list_steps(folder) == [1, 2]


def keep_a_stock_checkpoint_if_its_replacement_fails(rank, folder, averaging):
    shallow_trainer(folder, averaging="plain", **EACH_STEP).train()
    before = read_files(first := Path(folder, "checkpoint-1"))
    again = shallow_trainer(folder, averaging=averaging, learning_rate=0.1, **EACH_STEP)
    again._save_optimizer_and_scheduler = fail
    with pytest.raises(OSError if averaging == "plain" else CheckpointError, match="no space left"):
        again.train()
    assert rank or read_files(first) == before


def leave_no_state_of_a_replaced_stock_checkpoint(rank, folder, averaging):
    shallow_trainer(folder, averaging="plain", **EACH_STEP).train()
    Path(folder, "checkpoint-1/model_ema.safetensors").write_text("mine")
    shallow_trainer(folder, averaging=averaging, save_only_model=True, **EACH_STEP).train()
    left = set(os.listdir(Path(folder, "checkpoint-1")))
    assert "model_ema.safetensors" in left and not {"optimizer.pt", "scheduler.pt"} & left


def lose_nothing_if_a_subclass_skips_a_save(rank, folder, averaging):
    how = EACH_STEP | {"averaging": averaging, "save_total_limit": 1}
    shallow_trainer(folder, **how | {"max_steps": 1}).train()
    before, trainer = read_files(Path(folder, "checkpoint-1")), shallow_trainer(folder, **how)
    with_own_save(trainer, lambda *_: None).train()
    assert list_steps(folder) == [1] and read_files(Path(folder, "checkpoint-1")) == before


def raise_on_all_if_one_cannot_write_its_model(rank, folder, averaging):
    best = {"eval_strategy": "steps", "eval_steps": 1, "metric_for_best_model": "loss"}  # adds a barrier
    trainer = shallow_trainer(folder, averaging=averaging, **EACH_STEP, **best)
    trainer._save = trainer._save if rank else fail
    with pytest.raises(OSError if (averaging, rank) == ("plain", 0) else CheckpointError, match="no space"):
        trainer.train()


def upload_only_a_finished_checkpoint(rank, folder, averaging):
    shallow_trainer(folder, averaging=averaging, **EACH_STEP).train()
    trainer, seen = shallow_trainer(folder, averaging=averaging, **EACH_STEP), []
    trainer.args.push_to_hub = True
    trainer._push_from_checkpoint = lambda path: seen.append((Path(path).name, [*Path(folder).glob(".c*")]))
    trainer.train()
    assert rank or seen == [("checkpoint-1", []), ("checkpoint-2", [])]


def leave_a_linked_checkpoints_files_where_they_are(rank, folder, averaging):
    shallow_trainer(archive := Path(folder, "archive"), averaging=averaging, **EACH_STEP).train()
    if rank == 0:
        (archive / "checkpoint-1/notes.txt").write_text("mine")
        Path(folder, "checkpoint-1").symlink_to(archive / "checkpoint-1")
    before = read_files(archive / "checkpoint-1")
    shallow_trainer(folder, averaging=averaging, learning_rate=0.1, **EACH_STEP).train()
    assert rank or (read_files(archive / "checkpoint-1") == before and not any(Path(folder).glob(".c*")))


LAWS = [
    leave_a_linked_checkpoints_files_where_they_are,
    raise_on_all_if_one_cannot_write_its_model,
    upload_only_a_finished_checkpoint,
    lose_nothing_if_a_subclass_skips_a_save,
    delete_only_after_all_have_written,
    keep_the_last_finite,
    keep_files_from_before_the_save,
    prefer_this_trainings_checkpoints,
    keep_a_stock_checkpoint_if_its_replacement_fails,
    leave_no_state_of_a_replaced_stock_checkpoint,
]
CASES = {f"{law.__name__}-{averaging}": (law, averaging) for law in LAWS for averaging in ("plain", "bf16")}


def check(rank, folder, law, averaging):
    try:
        law(rank, folder, averaging)
    except (AssertionError, FileNotFoundError) as error:  # the other worker goes on to the next case
        return repr(error)


@pytest.fixture(scope="module")
def failures(tmp_path_factory):
    cases = {name: (str(tmp_path_factory.mktemp("save")), *case) for name, case in CASES.items()}
    return run_cases(2, check, cases)


@pytest.mark.exhaustive
@pytest.mark.processes
@pytest.mark.parametrize("name", CASES)
def test_with_and_without_a_manifest(failures, name):
    assert failures[name] == [None, None]


def test_a_script_may_still_edit_a_stock_checkpoint(tmp_path):
    shallow_trainer(tmp_path, **EACH_STEP).train()
    state = tmp_path / "checkpoint-1/trainer_state.json"
    state.write_text(json.dumps(json.loads(state.read_text()) | {"log_history": []}))
    (tmp_path / "checkpoint-1/optimizer.pt").unlink()
    assert shallow_trainer(tmp_path, **EACH_STEP).train(str(state.parent)).global_step == 2


def test_a_subclass_may_rename_a_stock_checkpoint_and_keeps_the_limit(tmp_path):
    trainer = shallow_trainer(tmp_path, save_total_limit=1, **EACH_STEP)

    class Renaming(type(trainer)):
        def _save_checkpoint(self, *args):
            super()._save_checkpoint(*args)
            step = self.state.global_step
            (tmp_path / f"checkpoint-{step}").rename(tmp_path / f"checkpoint-epoch-{step}")
            os.utime(tmp_path / f"checkpoint-epoch-{step}", (step * 10, step * 10))

    Renaming(trainer.model, trainer.args, train_dataset=trainer.train_dataset).train()
    assert os.listdir(tmp_path) == ["checkpoint-epoch-2"]
    assert is_checkpoint_complete(tmp_path / "checkpoint-epoch-2")


def test_a_scripts_own_folder_is_as_new_as_its_file_time(tmp_path):
    for name in ("1", "2", "best", "3"):
        (tmp_path / f"checkpoint-{name}").mkdir()
        os.utime(tmp_path / f"checkpoint-{name}", (now := 10 * len(os.listdir(tmp_path)), now))
    rotate_checkpoints(str(tmp_path), 3, None, [tmp_path / f"checkpoint-{step}" for step in (1, 2, 3)])
    assert sorted(os.listdir(tmp_path)) == ["checkpoint-2", "checkpoint-3", "checkpoint-best"]


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_killed_stock_save_replaces_nothing_before_its_commit(tmp_path, is_committed):
    (target := tmp_path / "checkpoint-1").mkdir()
    (target / "trainer_state.json").write_text('"old"')
    writer = CheckpointWriter(target, 0, lambda value: [value], in_place=True, is_stock=True)
    writer.elect_writers_and_create_folder()
    (target / "trainer_state.json").write_text('"new"')  # another rank may not have written yet
    if is_committed:
        writer.commit({})
    CheckpointDir(tmp_path, TRAINER_PREFIX).restore_backups(0, lambda value: [value])
    assert json.loads((target / "trainer_state.json").read_text()) == ("new" if is_committed else "old")
    assert os.listdir(tmp_path) == ["checkpoint-1"]


def fail_on_one_rank_before_the_stock_save(rank, folder, averaging):
    trainer = shallow_trainer(folder, averaging=averaging, **EACH_STEP)
    (trainer if rank else with_own_save(trainer, fail)).train()


@pytest.mark.processes
@pytest.mark.parametrize("averaging", ["plain", "bf16"])
def test_an_error_before_the_stock_save_ends_the_run(tmp_path, averaging):
    first, second = outcomes(2, fail_on_one_rank_before_the_stock_save, str(tmp_path), averaging)
    assert "OSError: no space left" in first.error and second.error


def test_a_subclass_that_saves_one_file_leaves_the_earlier_checkpoint_whole(tmp_path):
    def save_head(trainer, *_):
        (tmp_path / f"checkpoint-{trainer.state.global_step}/head.pt").write_text("new")

    shallow_trainer(tmp_path, **EACH_STEP).train()
    before = read_files(tmp_path / "checkpoint-1")
    with_own_save(shallow_trainer(tmp_path, **EACH_STEP), save_head).train()
    assert read_files(tmp_path / "checkpoint-1") == before | {"head.pt": b"new"}


def test_a_failed_save_keeps_a_prepared_folder_but_not_as_a_checkpoint(tmp_path):
    (folder := tmp_path / "checkpoint-1").mkdir()
    (folder / ("a" * 32)).write_text("named by its digest")
    trainer = shallow_trainer(tmp_path, **EACH_STEP)
    trainer._save = fail
    with pytest.raises(OSError, match="no space left"):
        trainer.train()
    assert not is_checkpoint_complete(folder)
    shallow_trainer(tmp_path, **EACH_STEP).train()
    assert is_checkpoint_complete(folder) and (folder / ("a" * 32)).read_text() == "named by its digest"


@pytest.mark.parametrize(("new", "is_kept"), [("adapter_model", True), ("model-00001-of-00002", False)])
def test_a_replaced_model_file_is_kept_only_beside_an_adapter(tmp_path, new, is_kept):
    (target := tmp_path / "checkpoint-1").mkdir()
    for weights in ("model", new):
        writer = CheckpointWriter(target, 0, lambda value: [value], in_place=True, is_stock=True)
        writer.elect_writers_and_create_folder()
        (target / f"{weights}.safetensors").touch()
        (target / "trainer_state.json").write_text("{}")
        writer.commit({})
    assert (target / "model.safetensors").exists() == is_kept
