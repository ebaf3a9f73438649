"""A resume keeps the best checkpoint, and goes to the ``train()`` that was stopped."""

import os
from pathlib import Path

import pytest
import torch

from hf_decentral.errors import SettingsError
from hf_decentral.job.checkpoint.preemption import Preempted
from hf_decentral.trainer.checkpoints.read import train_calls
from tests.processes import run_cases
from tests.trainer.runs import shallow_trainer, weights
from tests.trainer.signals import Steps

pytestmark = pytest.mark.processes


def build(folder, stop=0, **changed):
    settings = {"max_steps": 4, "save_strategy": "steps", "save_steps": 1, "save_total_limit": 1} | changed
    trainer = shallow_trainer(folder, callbacks=[steps := Steps(stop)], **settings)
    trainer.taken = steps.taken
    return trainer


def train(folder, resume=None, **changed):
    (trainer := build(folder, **changed)).train(resume)
    return trainer


def stop(trainer, **variables):
    """Train until the signal, and then begin the script again with these variables."""
    with pytest.raises(Preempted):
        trainer.train()
    train_calls.history.clear()
    os.environ.update(variables)


def a_moved_folder_keeps_its_best():
    best = {
        "eval_strategy": "steps",
        "eval_steps": 1,
        "load_best_model_at_end": True,
        "greater_is_better": True,
    }
    stop(first := build("before", 1, **best))
    os.rename("before", "after")
    assert torch.equal(weights(train("after", True, **best).model), weights(first.model))


def a_finished_stage_is_skipped():
    train("first")
    stop(build("second", 2), HF_DECENTRAL_RESUME="second/checkpoint-2", HF_DECENTRAL_RESUME_CALL="2")
    stop(again := build("second", 3), HF_DECENTRAL_RESUME="auto", HF_DECENTRAL_RESUME_CALL="")
    assert (again.taken, train("second").taken) == ([3], [4])


def a_path_goes_to_the_call_that_saved_it():
    train("shared", save_strategy="no")
    stop(build("shared", 2), HF_DECENTRAL_RESUME="shared/checkpoint-2")
    assert (train("shared").taken, train("shared").taken) == ([1, 2, 3, 4], [3, 4])
    assert os.listdir("shared") == ["checkpoint-4"]


def a_call_that_has_only_raised_does_not_count():
    def run_script(trainer):
        try:
            trainer.train(resume_from_checkpoint=True)
        except ValueError:
            trainer.train()
        return trainer.taken

    for folder, request in (("tried", "auto"), ("named", "named/checkpoint-2")):
        os.environ.pop("HF_DECENTRAL_RESUME", None)
        with pytest.raises(Preempted):
            run_script(build(folder, 2))
        train_calls.history.clear()
        os.environ["HF_DECENTRAL_RESUME"] = request
        assert run_script(build(folder)) == [3, 4]
        train_calls.history.clear()


def a_stage_is_known_by_its_settings_if_the_one_before_is_skipped():
    train("stages", learning_rate=0.1)
    stop(build("stages", 2), HF_DECENTRAL_RESUME="auto")
    assert train("stages").taken == [3, 4]


def a_scripts_wrapper_sees_the_signals_checkpoint():
    trainer = build("wrapped", 2, save_strategy="no")
    save, trainer._checkpoints = trainer._save_checkpoint, []  # a name that a subclass may use
    trainer._save_checkpoint = lambda *args: trainer._checkpoints.append(save(*args))
    stop(trainer)
    assert len(trainer._checkpoints) == 1 and Path("wrapped/checkpoint-2").is_dir()


def a_bad_call_number_is_refused_before_the_first_step():
    for number in ("0", "-1", "second"):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("HF_DECENTRAL_RESUME", "auto")
            patch.setenv("HF_DECENTRAL_RESUME_CALL", number)
            with pytest.raises(SettingsError, match=f"HF_DECENTRAL_RESUME_CALL is '{number}'"):
                (trainer := build("refused")).train()
        assert not trainer.taken


def run_in(rank, folder, case):
    os.chdir(folder)
    train_calls.history.clear()
    case()


def test_resumed_calls(tmp_path):
    cases = {name: (str(tmp_path), case) for name, case in globals().items() if name.startswith("a_")}
    assert len(run_cases(1, run_in, cases)) == 7
