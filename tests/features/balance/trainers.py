"""Build and run Trainers that balance their batches, and compare them with the stock one."""

from functools import partial

import torch
from transformers import Trainer, TrainingArguments

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from tests.trainer import runs

SHORT = {
    "max_steps": 7, "per_device_train_batch_size": 4, "optim": "sgd", "learning_rate": 0.2,
    "logging_steps": 1, "ddp_find_unused_parameters": False,
}  # fmt: skip
TWICE = {"gradient_accumulation_steps": 2}


class InOrder:
    def _get_train_sampler(self, *_):
        return torch.utils.data.SequentialSampler(range(32))


def make_trainer(folder, model, data, more, mixin=None, balance=None, callbacks=None):
    base, arguments = Trainer, TrainingArguments
    if balance:
        base = DecentralizedTrainer
        arguments = partial(DecentralizedTrainingArguments, topology="allreduce", balance=balance)
        more = {"balance_loss": getattr(model, "declared", None)} | more
    kind = type("Own", (mixin, base), {}) if mixin else base
    args = arguments(**runs.settings(folder, **SHORT | more))
    return kind(model(), args, train_dataset=data(), callbacks=callbacks)


def train(trainer, checkpoint=None):
    metrics = trainer.train(checkpoint).metrics
    logs = [(line["loss"], line["grad_norm"]) for line in trainer.state.log_history if "loss" in line]
    return runs.weights(trainer.model), torch.tensor(logs), metrics


def assert_equals_stock(make, name, balance="3,1"):
    """Return our Trainer and its metrics, after comparing it with the stock one."""
    stock, ours = make(), make(balance=balance)
    expected, found = train(stock), train(ours)
    torch.testing.assert_close(found[0], expected[0], rtol=0, atol=1e-5, msg=lambda text: f"{name}: {text}")
    torch.testing.assert_close(found[1], expected[1], rtol=1e-4, atol=0, msg=lambda text: f"{name}: {text}")
    assert ours.state.num_input_tokens_seen == stock.state.num_input_tokens_seen, name
    assert ours.state.epoch == stock.state.epoch, name
    return ours, found[2]
