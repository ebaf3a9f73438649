"""Situations from public scripts and reports, in one launch of two workers."""

import os
import signal
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from transformers import TrainerCallback

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.errors import CheckpointError, LaunchError, SettingsError
from hf_decentral.job.checkpoint.preemption import Preempted
from hf_decentral.plugin import launch
from tests.processes import run
from tests.trainer.runs import Rows, model, settings, shallow_trainer, trainer, weights
from tests.versions import IS_OLD, needs_exact_losses

INT4 = {"topology": "allreduce", "averaging": "int4", "hosts": "1,1"}


class TwoPoints(torch.optim.SGD):
    """Like a schedule-free optimizer, it evaluates at other weights than it trains at."""

    training = True

    @torch.no_grad()
    def _switch(self, training):
        if training != self.training:
            self.training = training
            for p in self.param_groups[0]["params"]:
                p.mul_(2.0 if training else 0.5)

    def train(self):
        self._switch(True)

    def eval(self):
        self._switch(False)


class Signal(TrainerCallback):
    def __init__(self, number, step):
        self.number, self.step = number, step

    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step == self.step:
            signal.raise_signal(self.number)


def schedule_free(folder):
    def train(**evaluation):
        net, args = model(), DecentralizedTrainingArguments(**settings(folder, topology="ring", **evaluation))
        optimizers = TwoPoints(net.parameters(), lr=0.1), None
        own = DecentralizedTrainer(
            net, args, train_dataset=Rows(), eval_dataset=Rows(9), optimizers=optimizers
        )
        own.train()
        return own

    watched, unwatched = train(eval_strategy="steps", eval_steps=2), train()
    evaluated = watched.state.log_history[-2]["eval_loss"]
    return evaluated, watched.evaluate()["eval_loss"], unwatched.evaluate()["eval_loss"]


def compiled(folder):
    own = trainer(folder, **INT4, torch_compile=True, torch_compile_backend="eager", max_steps=2)
    own.model.forward = lambda input_ids, labels, **_: {"loss": own.model.lm_head.weight.square().sum()}
    if own.args.process_index:  # it has the same wrappers, and would only trace the same code
        torch.compiler.set_stance("force_eager")
    before = weights(own.model)
    try:
        own.train()
    finally:
        for name in [name for name in os.environ if name.startswith("ACCELERATE_DYNAMO")]:
            del os.environ[name]
    return not torch.equal(before, weights(own.model))


def worker_losses(folder):
    own = trainer(folder, **INT4, learning_rate=0.0, logging_steps=1)
    own.train()
    return [(line["loss_worker_min"], line["loss_worker_max"]) for line in own.state.log_history[:-1]]


def statuses(folder):
    def status(own):
        try:
            own.train()
        except Preempted as stop:
            return stop.code, [path.name for path in Path(own.args.output_dir).glob("checkpoint-*")]
        return 0, []

    for number in (signal.SIGHUP, signal.SIGUSR1):
        assert signal.getsignal(number) == signal.SIG_DFL
    return [
        status(shallow_trainer(f"{folder}/usr1", **INT4, callbacks=[Signal(signal.SIGUSR1, 2)])),
        status(shallow_trainer(f"{folder}/hup", **INT4, callbacks=[Signal(signal.SIGHUP, 2)])),
        status(shallow_trainer(f"{folder}/first", **INT4, callbacks=[Signal(signal.SIGTERM, 6)])),
        status(shallow_trainer(f"{folder}/second", **INT4)),
        status(shallow_trainer(f"{folder}/third", **INT4)),
    ]


def earlier_optimizer(folder):
    """Release c773a21 trained an algorithm of the environment with AdamW, as ``adamw_torch`` does today."""
    options = {"algorithm": "dpsgd", "save_strategy": "steps", "save_steps": 3}
    whole = shallow_trainer(folder, **options, optim="adamw_torch")
    whole.train()
    resumed = shallow_trainer(folder, **options)
    resumed.train(f"{folder}/checkpoint-3")
    with pytest.raises(CheckpointError):
        shallow_trainer(folder, **options, optim="dsgd").train(f"{folder}/checkpoint-3")
    return (weights(whole.model) - weights(resumed.model)).abs().max().item()


def sharded_by_transformers(folder):
    if IS_OLD:  # it has no such loading
        return
    net = model()
    net._is_distributed_loading_by_transformers = True
    with pytest.raises(LaunchError, match="distributed_config"):
        DecentralizedTrainer(net, DecentralizedTrainingArguments(**settings(folder, **INT4)))


SCENARIOS = (schedule_free, worker_losses, statuses, earlier_optimizer, sharded_by_transformers, compiled)


def all_scenarios(rank, folder):
    return {scenario.__name__: scenario(f"{folder}/{scenario.__name__}") for scenario in SCENARIOS}


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    return run(2, all_scenarios, str(tmp_path_factory.mktemp("reports")))[0]


@pytest.mark.exhaustive
@pytest.mark.processes
@needs_exact_losses
def test_situations_from_public_reports(results):
    during, after, without_evaluations = results["schedule_free"]
    assert after == pytest.approx(during, abs=1e-6) == pytest.approx(without_evaluations, abs=1e-5)
    assert results["compiled"]
    # An untrained model's loss is about ln 32 on any rows, however many tokens they hold.
    assert all(3.3 < low <= high < 3.65 for low, high in results["worker_losses"])
    assert [status for status, _ in results["statuses"]] == [138, 129, 0, 143, 0]
    assert [len(saved) for _, saved in results["statuses"]] == [1, 1, 0, 1, 0]
    assert results["earlier_optimizer"] < 1e-6


def test_a_missing_checkpoint_is_reported_in_the_words_of_transformers(tmp_path):
    with pytest.raises(SettingsError, match="No valid checkpoint found in output directory"):
        trainer(tmp_path).train(True)


@pytest.mark.parametrize("kind", ["xpu", "npu"])
def test_other_accelerators_are_refused(kind):
    with pytest.raises(LaunchError, match=kind):
        launch.check_device_type_supported(
            SimpleNamespace(device=SimpleNamespace(type=kind), num_processes=2)
        )
