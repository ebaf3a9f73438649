"""A script may raise events on some workers only, patch its Trainer class, and read weights in callbacks."""

from pathlib import Path

import pytest
from transformers import Seq2SeqTrainer, TrainerCallback

from hf_decentral import (
    DecentralizedSeq2SeqTrainer,
    DecentralizedSeq2SeqTrainingArguments,
    DecentralizedTrainer,
    DecentralizedTrainingArguments,
)
from tests.processes import run_cases
from tests.trainer import runs

MODES = {
    "int4": {"topology": "allreduce", "averaging": "int4", "hosts": "1,1"},
    "gossip": {"optim": "accumadam"},
}
OFTEN = {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2}


class StopsAtSecondEvaluation(TrainerCallback):
    def on_log(self, args, state, control, logs, **kwargs):
        if "eval_loss" in logs and state.global_step == 4:
            control.should_training_stop = True

    def on_evaluate(self, *args, **kwargs):
        pass

    def on_save(self, *args, **kwargs):
        pass


class EvaluatesForTheFirstWorker(DecentralizedTrainer):
    def evaluate(self, *args, **kwargs):
        metrics = self.evaluation_loop(self.get_eval_dataloader(), "Evaluation").metrics
        if self.args.should_log:
            self.log(metrics)
            self.control = self.callback_handler.on_evaluate(self.args, self.state, self.control, metrics)
            self.control = self.callback_handler.on_save(self.args, self.state, self.control)
            self.control.should_save = True  # on_save has cleared it
        self.control.should_evaluate = False
        return metrics


class LogsOnTheFirstWorker(DecentralizedTrainer):
    def log(self, *args, **kwargs):
        if self.args.should_log:
            super().log(*args, **kwargs)


class EndsStepsItself(DecentralizedTrainer):
    def _maybe_log_save_evaluate(self, *args, **kwargs):
        super()._maybe_log_save_evaluate(*args, **kwargs)
        if self.args.should_log:
            self.log({"loss": 1.0})


class SchedulesEvaluationsItself(EvaluatesForTheFirstWorker):
    def _evaluate(self, *args, **kwargs):
        return self.evaluate()


def train_with_events_on_one_worker(rank, folder, kind, mode):
    args = DecentralizedTrainingArguments(**runs.settings(folder, comm_timeout=30.0, **OFTEN, **MODES[mode]))
    data = {"train_dataset": runs.Rows(), "eval_dataset": runs.Rows(4)}
    trainer = kind(runs.shallow_model(), args, callbacks=[StopsAtSecondEvaluation()], **data)
    return trainer.train().global_step, Path(folder, "checkpoint-4/decentral.json").exists()


@pytest.mark.processes
def test_events_of_one_worker_stop_all_and_hang_none(tmp_path):
    kinds = (EvaluatesForTheFirstWorker, LogsOnTheFirstWorker, EndsStepsItself, SchedulesEvaluationsItself)
    cases = {(k.__name__, m): (str(tmp_path / k.__name__ / m), k, m) for k in kinds for m in MODES}
    assert run_cases(2, train_with_events_on_one_worker, cases) == dict.fromkeys(cases, [(4, True)] * 2)


@pytest.fixture
def seq2seq(tmp_path):
    args = DecentralizedSeq2SeqTrainingArguments(**runs.settings(tmp_path, max_steps=2))
    return DecentralizedSeq2SeqTrainer(runs.shallow_model(), args, train_dataset=runs.Rows())


def test_a_patch_of_the_trainer_class_holds_for_its_seq2seq_child(seq2seq, monkeypatch):
    def constant(self, model, inputs, **kwargs):
        return model(**inputs).loss * 0 + 7

    monkeypatch.setattr(DecentralizedTrainer, "compute_loss", constant)
    monkeypatch.setattr(DecentralizedTrainer, "prediction_step", None)
    assert isinstance(seq2seq, DecentralizedTrainer) and seq2seq.train().training_loss == 7
    assert seq2seq.prediction_step.__func__ is Seq2SeqTrainer.prediction_step  # the child's own comes first


def test_a_class_may_be_patched_after_its_trainer_is_made(seq2seq, monkeypatch):
    monkeypatch.setattr(DecentralizedTrainer, "save_model", lambda self, folder: f"mine in {folder}")
    assert seq2seq.save_model("there") == "mine in there"
