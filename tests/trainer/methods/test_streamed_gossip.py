"""Streamed gossip under the Trainer, given by name or taken by ``auto``. All cases share one launch."""

import json
import shutil
import traceback
from pathlib import Path

import pytest
import torch
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file
from transformers import TrainerCallback

from hf_decentral.errors import CheckpointError
from hf_decentral.features.auto.first_steps import TRIAL_STEPS
from hf_decentral.features.export.export import export_checkpoint
from hf_decentral.job.checkpoint.preemption import Preempted
from hf_decentral.trainer import DecentralizedTrainer, DecentralizedTrainingArguments
from tests.cells import mark_exhaustive, select_cases
from tests.processes import run
from tests.streamed import FAST, forbid_exact_means, launched
from tests.trainer import runs
from tests.trainer.runs import Rows, shallow_model, weights
from tests.trainer.signals import Signal

pytestmark = [pytest.mark.processes, pytest.mark.exhaustive]

STREAM = {"averaging": "stream(3, 2)"}
EVERY_FOURTH = {"eval_strategy": "steps", "eval_steps": 4, "save_strategy": "steps", "save_steps": 4}
STEPS = TRIAL_STEPS + 3
SLOW = 2e4  # bits per second, for a model of 170 kbit


class Watch(TrainerCallback):
    """Keeps the weights of each evaluation, and the bytes sent between each step and its log line."""

    def __init__(self):
        self.evaluated, self.sent_before_log, self.plugin = {}, [], None

    def on_pre_optimizer_step(self, args, state, control, **kwargs):
        self.sent = sum(handle.sent_bytes for handle in self.plugin.handles)

    def on_log(self, args, state, control, logs, **kwargs):
        if "loss" in logs and state.global_step < state.max_steps:
            self.sent_before_log.append(sum(handle.sent_bytes for handle in self.plugin.handles) - self.sent)

    def on_prediction_step(self, args, state, control, model, **kwargs):
        self.evaluated[state.global_step] = {name: x.clone() for name, x in model.named_parameters()}


def make(folder, model=None, callbacks=(), model_init=None, **changed):
    options = {"optim": "accumadam", "hosts": "1,1", "max_steps": 10, "logging_steps": 1} | changed
    args = DecentralizedTrainingArguments(**runs.settings(folder, **options))
    model = None if model_init else model or shallow_model(0.1)
    data = {"train_dataset": Rows(), "eval_dataset": Rows(4)}
    return DecentralizedTrainer(model, args, callbacks=list(callbacks), model_init=model_init, **data)


def train(trainer, checkpoint=None):
    """Train, and return the weights with which all workers have ended."""
    trainer.train(checkpoint)
    first, second = trainer.plugin.gather(weights(trainer.model).float())
    assert torch.equal(first, second) and first.isfinite().all()
    return first


def is_saved(parameters, checkpoint):
    saved = load_file(Path(checkpoint, "model.safetensors"))
    return all(torch.equal(saved[name], x) for name, x in dict(parameters).items())


def has_learnt(trainer):
    losses = [line["loss"] for line in trainer.state.log_history if "loss" in line]
    return sum(losses[-3:]) < sum(losses[:3])


@forbid_exact_means()
def check_checkpoints_and_resumes(folder):
    whole = make(folder, callbacks=[watch := Watch()], **STREAM, **EVERY_FOURTH)
    watch.plugin = whole.plugin
    final = train(whole)
    assert watch.sent_before_log == [0] * 9
    assert {4, 8} <= set(watch.evaluated)
    for step, evaluated in watch.evaluated.items():
        assert is_saved(evaluated, f"{folder}/checkpoint-{step}"), step
    assert is_saved(whole.model.named_parameters(), f"{folder}/checkpoint-10")
    options = STREAM | {"eval_strategy": "steps", "eval_steps": 4}  # an evaluation draws random numbers
    again = make(f"{folder}/again", **options)
    assert torch.equal(train(again, f"{folder}/checkpoint-4"), final)
    assert torch.equal(train(make(f"{folder}/ended", **STREAM), f"{folder}/checkpoint-10"), final)
    with pytest.raises(Preempted):
        make(f"{folder}/signal", callbacks=[Signal(4)], **options).train()
    whole.plugin.gather(None)
    assert torch.equal(train(make(f"{folder}/signal", **options), True), final)


@forbid_exact_means()
def check_best_model_and_second_train(folder):
    best = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}
    trainer = make(folder, **STREAM, **EVERY_FOURTH, **best)
    first = train(trainer)
    assert is_saved(trainer.model.named_parameters(), f"{folder}/checkpoint-4")
    assert trainer.evaluate()["eval_loss"] == trainer.state.best_metric
    trainer.args.load_best_model_at_end = False
    trainer.optimizer = trainer.lr_scheduler = None
    assert not torch.equal(train(trainer), first)


class Stop(TrainerCallback):
    """Stops the training in an event of step 8."""

    def __init__(self, event):
        self.event = event

    def on_step_end(self, args, state, control, **kwargs):
        control.should_training_stop |= (self.event, state.global_step) == ("step", 8)

    def on_evaluate(self, args, state, control, **kwargs):
        control.should_training_stop |= (self.event, state.global_step) == ("evaluation", 8)


@forbid_exact_means()
def check_a_callbacks_stop_has_the_workers_progress(folder):
    options = EVERY_FOURTH | {"averaging": "stream(10, 2)", "lr_scheduler_type": "constant"}
    expected = train(make(f"{folder}/whole", max_steps=8, **options))
    for event in ("step", "evaluation"):
        stopped = make(f"{folder}/{event}", callbacks=[Stop(event)], load_best_model_at_end=True, **options)
        assert torch.equal(train(stopped), expected), event


@forbid_exact_means()
def check_an_early_checkpoint_has_the_workers_progress(folder):
    class Keep(TrainerCallback):
        def on_step_end(self, args, state, control, model, **kwargs):
            local[state.global_step] = weights(model)

    local = {}
    trainer = make(folder, callbacks=[Keep()], averaging="stream(30, 2)", **EVERY_FOURTH)
    initial = weights(trainer.model)
    train(trainer)
    mean = sum(trainer.plugin.gather(local[4])) / 2
    saved = weights(type(trainer.model).from_pretrained(f"{folder}/checkpoint-4"))
    assert torch.dist(saved, mean) < 0.3 * torch.dist(initial, mean)


@forbid_exact_means()
def check_a_callback_that_waits_changes_nothing(folder):
    class Wait(TrainerCallback):
        def on_log(self, args, state, control, **kwargs):
            trainer.accelerator.wait_for_everyone()

    expected = train(make(f"{folder}/plain", **STREAM, **EVERY_FOURTH))
    trainer = make(folder, callbacks=[Wait()], **STREAM, **EVERY_FOURTH)
    assert torch.equal(train(trainer), expected)
    again = make(f"{folder}/again", **STREAM, **EVERY_FOURTH)
    assert torch.equal(train(again, f"{folder}/checkpoint-4"), expected)
    train(make(f"{folder}/longer", averaging="stream(7, 3)"), f"{folder}/checkpoint-4")


def check_an_export_after_a_signal_is_the_workers_mean(folder):
    lora = LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True)
    for kind, model in (("model", shallow_model()), ("adapter_model", get_peft_model(runs.model(), lora))):
        trainer = make(f"{folder}/{kind}", model, callbacks=[Signal(4)], averaging="stream(70, 2)")
        with pytest.raises(Preempted):
            trainer.train()
        trained = {n.replace(".default", ""): p for n, p in model.named_parameters() if p.requires_grad}
        first, second = trainer.plugin.gather(trained)
        output = Path(folder, f"{kind}-{trainer.args.process_index}")
        export_checkpoint(Path(folder, kind, "checkpoint-4"), output)
        mean = {name: (first[name] + second[name]) / 2 for name in first}
        torch.testing.assert_close(load_file(output / f"{kind}.safetensors"), mean)

        one_disk = shutil.copytree(Path(folder, kind, "checkpoint-4"), f"{output}-disk/checkpoint-4")
        Path(one_disk, "decentral_worker_1.pt").unlink()
        with pytest.raises(CheckpointError, match="needs decentral_worker_1.pt"):
            export_checkpoint(Path(one_disk), Path(f"{output}-refused"), model_only=True)


@forbid_exact_means()
def check_unequal_machines_with_the_same_batch(folder):
    options = {"same_batch": True, "balance": "3,1", "gradient_accumulation_steps": 4, "max_steps": 6}
    final = train(whole := make(folder, **STREAM, **EVERY_FOURTH, **options))
    assert has_learnt(whole) and whole.plugin.handler.state.shares.is_balanced
    assert torch.equal(train(make(f"{folder}/again", **STREAM, **options), f"{folder}/checkpoint-4"), final)


@forbid_exact_means()
def check_bf16_weights(folder):
    final = train(whole := make(folder, shallow_model().bfloat16(), **STREAM, **EVERY_FOURTH))
    again = make(f"{folder}/again", shallow_model().bfloat16(), **STREAM)
    assert has_learnt(whole) and torch.equal(train(again, f"{folder}/checkpoint-4"), final)


@forbid_exact_means()
def check_lora(folder):
    def adapt():
        return get_peft_model(runs.model(), LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True))

    final = train(make(folder, adapt(), **STREAM, **EVERY_FOURTH, max_steps=6))
    again = make(f"{folder}/again", adapt(), **STREAM, max_steps=6)
    assert torch.equal(train(again, f"{folder}/checkpoint-4"), final)
    assert not torch.equal(final, weights(adapt()))


@forbid_exact_means()
def check_trl(folder):
    from tests.features.trl.trainers import make_trainer

    train(trainer := make_trainer(folder, "SFT", "equal", averaging="stream(3, 2)"))
    assert trainer.plugin.handles[0].stream is not None


@forbid_exact_means()
def check_slow_link(folder):
    with launched(SLOW):
        final = train(whole := make(folder, max_steps=STEPS, save_strategy="steps", save_steps=STEPS - 2))
    assert whole.plugin.topology == "complete" and whole.plugin.averaging.startswith("stream(")
    manifest = json.loads(Path(folder, f"checkpoint-{STEPS - 2}", "decentral.json").read_text())
    assert manifest["averaging"] == whole.plugin.averaging and has_learnt(whole)
    with launched(SLOW):
        again = make(f"{folder}/again", max_steps=STEPS)
        assert torch.equal(train(again, f"{folder}/checkpoint-{STEPS - 2}"), final)


def check_one_machine_continues_what_the_launcher_chose(folder):
    with launched(SLOW):
        train(make(folder, max_steps=STEPS, save_strategy="steps", save_steps=STEPS - 2))
    with launched(0.0, [2]):
        train(make(f"{folder}/again", max_steps=STEPS, hosts=None), f"{folder}/checkpoint-{STEPS - 2}")


@forbid_exact_means()
def check_early_evaluations_on_a_slow_link(folder):
    early = EVERY_FOURTH | {"eval_steps": 1, "save_steps": 1, "max_steps": 3}
    with launched(SLOW):
        final = train(whole := make(folder, eval_on_start=True, **early))
        assert whole.plugin.averaging.startswith("stream(")
        assert torch.equal(train(make(f"{folder}/again", **early), f"{folder}/checkpoint-1"), final)
        train(make(f"{folder}/short", max_steps=3))
        final = train(make(f"{folder}/saves", max_steps=4, save_strategy="steps", save_steps=2))
        assert torch.equal(train(make(f"{folder}/rest", max_steps=4), f"{folder}/saves/checkpoint-2"), final)


def check_fast_link(folder):
    """On a fast link ``auto`` takes ``aer``. It chooses again after a checkpoint that it did not choose."""
    with launched(FAST):
        train(trainer := make(f"{folder}/auto", max_steps=STEPS, eval_strategy="steps", eval_steps=1))
    assert (trainer.plugin.topology, trainer.plugin.averaging) == ("aer", "plain")
    with launched(0.0, [2]):
        train(trainer := make(folder, hosts=None, **EVERY_FOURTH))
    assert trainer.plugin.auto is None and trainer.plugin.topology == "aer"
    with launched(SLOW):
        train(again := make(f"{folder}/again", max_steps=4 + STEPS), f"{folder}/checkpoint-4")
        assert again.plugin.averaging.startswith("stream(")
        for said in ({"topology": "ring"}, {"averaging": "int8"}, {"order": "atc"}):
            assert make(folder, **said).plugin.auto is None


def check_the_steps_are_scaled_only_on_request(folder):
    for given, said in (
        ({}, "accum=4."),
        ({"accum": 4}, "accum=4."),
        ({"optim_args": "accum=2"}, "accum=2."),
        ({"optim_args": "step_scale=0.7"}, "accum=4, step_scale=0.7."),
    ):
        train(trainer := make(folder, max_steps=1, **given))
        assert trainer.plugin.report.optimizer.startswith(f"accumadam with the window {said}")


def check_a_model_that_is_compiled_as_one_graph(folder):
    class Net(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.table = torch.nn.Parameter(torch.ones(runs.VOCABULARY, 64))

        def forward(self, input_ids, labels):
            return {"loss": self.table[input_ids].square().mean()}

    (net := Net()).compile(backend="eager", fullgraph=True)
    with launched(SLOW):
        train(trainer := make(folder, net, max_steps=STEPS))
    assert trainer.plugin.averaging.startswith("stream(")


@forbid_exact_means()
def check_a_hyperparameter_search(folder):
    def space(trial):
        return {"learning_rate": trial.suggest_float("learning_rate", 1e-3, 1e-2)}

    with launched(SLOW):
        trainer = make(folder, model_init=lambda: shallow_model(), max_steps=TRIAL_STEPS + 1)
        trainer.hyperparameter_search(space, n_trials=2, backend="optuna")
    assert trainer.plugin.averaging.startswith("stream(")


CHECKS = {name.removeprefix("check_"): check for name, check in globals().items() if "check_" in name}


def run_checks(rank, folder, names):
    errors = {}
    for name in names:
        try:
            CHECKS[name](f"{folder}/{name}")
        except Exception:
            errors[name] = traceback.format_exc()
    return errors


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("stream")


@pytest.fixture(scope="module")
def errors(request, folder):
    return run(2, run_checks, str(folder), list(select_cases(request, CHECKS)), timeout=280)


@pytest.mark.parametrize(
    "name", mark_exhaustive(CHECKS, ("bf16_weights", "trl", "unequal_machines_with_the_same_batch"))
)
def test_two_machines(errors, name):
    for by_check in errors:
        assert name not in by_check, by_check[name]


def resume_alone(rank, folder):
    finals = []
    for name, options, step in (("checkpoints_and_resumes", STREAM, 8), ("slow_link", {}, STEPS - 2)):
        with launched(0.0, [1]):
            trainer = make(f"{folder}/alone", hosts=None, max_steps=step + 1, learning_rate=0.0, **options)
            trainer.train(checkpoint := f"{folder}/{name}/checkpoint-{step}")
        saved = type(trainer.model).from_pretrained(checkpoint)
        change = (weights(trainer.model) - weights(saved)).abs().max()
        finals.append((trainer.state.global_step - step, change))
    return finals


def test_one_worker_continues_the_checkpoint_of_two(errors, folder):
    for steps, change in run(1, resume_alone, str(folder))[0]:
        assert steps == 1 and change < 0.02
