"""Build and run Trainers with ``same_batch``, and compare them with the stock one."""

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from tests.sharding import take_processors_for_accelerators
from tests.trainer import runs

# 37 rows are 18 micro-batches and one row, so an epoch ends with a step of three micro-batches.
TYPICAL = {
    "per_device_train_batch_size": 2, "gradient_accumulation_steps": 4, "max_steps": -1,
    "num_train_epochs": 2, "warmup_steps": 0.3, "optim": "sgd", "learning_rate": 0.2, "logging_steps": 1,
    "ddp_find_unused_parameters": False, "include_num_input_tokens_seen": "all",
}  # fmt: skip


class EndsOfSteps(TrainerCallback):
    def on_step_end(self, args, state, control, model, **kwargs):
        getattr(model, "batches", []).append(None)


def make_trainer(folder, model, data, script, ours=None, callbacks=()):
    """Return the stock Trainer, or with ``ours`` one that has these settings and ``same_batch``."""
    script, base, arguments = TYPICAL | script, Trainer, TrainingArguments
    if ours is not None:
        base, arguments = DecentralizedTrainer, DecentralizedTrainingArguments
        declared = getattr(model, "declared", None)
        script |= {"topology": "allreduce", "same_batch": True, "balance_loss": declared} | ours
    kind = type("Own", (script.pop("mixin"), base), {}) if "mixin" in script else base
    args = arguments(**runs.settings(folder, **script))
    if args.parallelism_config:
        take_processors_for_accelerators()
    return kind(model(), args, train_dataset=data(), callbacks=[EndsOfSteps, *callbacks])


def train(trainer, checkpoint=None, calls=1):
    for _ in range(calls):
        metrics = trainer.train(checkpoint).metrics
    steps = [[]]
    for batch in getattr(trainer.model, "batches", ()):
        steps.append([]) if batch is None else steps[-1].extend(batch)
    names = "step", "epoch", "learning_rate", "loss", "grad_norm", "num_input_tokens_seen"
    whole = [getattr(p, "full_tensor", p.detach)().flatten() for p in trainer.model.parameters()]
    return {
        "weights": torch.cat(whole).detach(),
        "logs": torch.tensor([[log[n] for n in names] for log in trainer.state.log_history if "loss" in log]),
        "rows": steps,
        "samples": metrics["train_samples_per_second"] / metrics["train_steps_per_second"],
        "metrics": metrics,
    }


def assert_same_run(found, expected):
    torch.testing.assert_close(found["weights"], expected["weights"], rtol=0, atol=1e-5)
    torch.testing.assert_close(found["logs"], expected["logs"], rtol=1e-4, atol=1e-7)
