"""Trainer scripts with habits that train on one GPU and trouble DDP. Each is a mixin for a Trainer."""

import copy
import os
from functools import partial

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from transformers import Trainer, TrainerCallback, TrainingArguments

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from tests.sharding import take_processors_for_accelerators
from tests.trainer import runs

WIDTH = 64  # matrices of this size are quantized
SCRIPT = {
    "gradient_accumulation_steps": 4, "max_steps": 5, "logging_steps": 1, "remove_unused_columns": False,
    # Updates are nearly linear in the gradient. The decay shows whether a gradient was zero or None.
    "optim": "adamw_torch", "adam_epsilon": 1.0, "learning_rate": 0.5, "weight_decay": 0.002,
    "max_grad_norm": 0.5, "ddp_bucket_cap_mb": 0.01,
}  # fmt: skip


class Net(nn.Module):
    dim = WIDTH  # DDP has an attribute of this name

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.shared, self.rare, self.head = (nn.Linear(WIDTH, WIDTH) for _ in range(4))
        self.register_buffer("offset", torch.full((), 0.1))
        self.temperature = 1.0

    def encode(self, x):
        return self.first(x).tanh() + self.offset

    def forward(self, x, repeats=1, is_reentrant=False, uses_rare=True):
        hidden = self.encode(x)
        for _ in range(repeats):
            hidden = hidden + (
                partial(checkpoint, self.shared, use_reentrant=True) if is_reentrant else self.shared
            )(hidden)
        if uses_rare:
            hidden = hidden + self.rare(hidden)
        return self.head(hidden) / self.temperature


def make_samples():
    values = torch.randn(40, WIDTH, generator=torch.Generator().manual_seed(1))
    return [{"x": x, "number": number} for number, x in enumerate(values)]


class Usual:
    arguments = ()
    outside = ()

    def set_up(self): ...

    def begin_step(self, step): ...

    def predict_batch(self, model, x, number):
        return model(x)

    def compute_loss(self, model, inputs, **_):
        return 3 * (self.predict_batch(model, **inputs) - inputs["x"]).square().mean()


class InnerModel(Usual):
    def predict_batch(self, model, x, number):
        return self.model(x)


class InnerModelInEvalMode(Usual):
    def predict_batch(self, model, x, number):
        return self.model.eval()(x)


class PartsOfTheModel(Usual):
    def predict_batch(self, model, x, number):
        return model.head(model.encode(x)) * 64 / model.dim


class LayerAfterForward(Usual):
    def predict_batch(self, model, x, number):
        return model.rare(model(x, uses_rare=False))


class NamesTypeAndAttributes(Usual):
    def predict_batch(self, model, x, number):
        assert isinstance(model, Net) and type(copy.deepcopy(model)) is Net
        assert model.state_dict().keys() == self.model.state_dict().keys()
        assert list(model.children())[-1] is self.model.head and model.train() is model
        model.temperature = 1 + self.state.global_step
        return model(x) + dict(model.named_parameters())["head.bias"]


class WrittenForDDP(Usual):
    def predict_batch(self, model, x, number):
        assert self.accelerator.unwrap_model(model) is self.model
        if self.args.world_size > 1 and not self.gossips:
            assert model.module is self.model and isinstance(model, nn.parallel.DistributedDataParallel)
        return model(x)


class CallsDependOnSamples(Usual):
    def predict_batch(self, model, x, number):
        return torch.stack([model(x * k) for k in range(1, 2 + int(number[0]) % 3)]).mean(0)


class Reentrant(Usual):
    def predict_batch(self, model, x, number):
        return model(x, repeats=2, is_reentrant=True)


class ReentrantAndEverDeeper(Usual):
    """Its gradients come in more parts than any step before has shown."""

    def predict_batch(self, model, x, number):
        return model(x, repeats=self.state.global_step + int(number[0]) % 2, is_reentrant=True)


class UnusedLayer(Usual):
    arguments = (("ddp_find_unused_parameters", False),)

    def predict_batch(self, model, x, number):
        return model(x, uses_rare=False)


class RarelyUsedLayer(UnusedLayer):
    def predict_batch(self, model, x, number):
        return model(x, uses_rare=bool((number < 4).any()))


class SkipsBatches(Usual):
    def compute_loss(self, model, inputs, **_):
        if inputs["number"][0] % 2:
            return super().compute_loss(model, inputs)
        return torch.zeros((), requires_grad=True)


class DropsLosses(Usual):
    def compute_loss(self, model, inputs, **_):
        loss = super().compute_loss(model, inputs)
        return loss if inputs["number"][0] % 2 else torch.zeros((), requires_grad=True)


class Unfreezes(Usual):
    def set_up(self):
        self.create_optimizer()
        self.model.requires_grad_(False).head.requires_grad_(True)

    def begin_step(self, step):
        if step >= 2:
            self.model.requires_grad_(True)


class AddsToTheOptimizer(UnusedLayer):
    def set_up(self):
        self.model.first.requires_grad_(False)

    def begin_step(self, step):
        if step == 2:
            self.optimizer.param_groups[0]["params"] += self.model.first.requires_grad_(True).parameters()


class AlternatesLayers(UnusedLayer):
    def begin_step(self, step):
        self.model.first.requires_grad_(step % 2 == 0)
        self.model.head.requires_grad_(step % 2 == 1)


class WeightsOutside(Usual):
    def create_weights(self):
        torch.manual_seed(int(os.environ.get("RANK", 0)))
        self.projection = nn.Linear(WIDTH, WIDTH).to(self.args.device)
        self.outside = [*self.projection.parameters(), nn.Parameter(torch.ones(()))]
        torch.manual_seed(0)

    def set_up(self):
        self.create_weights()
        self.optimizer = torch.optim.SGD([*self.model.parameters(), *self.outside], lr=0.05)

    def predict_batch(self, model, x, number):
        return self.projection(model(x)) * self.outside[-1]


class SecondOptimizer(Usual):
    def set_up(self):
        self.outside = [nn.Parameter(torch.zeros(WIDTH, device=self.args.device))]
        self.second = torch.optim.SGD(self.outside, lr=1.0)

    def begin_step(self, step):
        self.second.step()
        self.second.zero_grad()

    def predict_batch(self, model, x, number):
        return model(x) + self.outside[0]


class SecondOptimizerFromStep2(SecondOptimizer):
    def set_up(self):
        self.outside = [torch.zeros(WIDTH, device=self.args.device, requires_grad=True)]
        self.second = torch.optim.SGD(self.outside, lr=1.0)

    def predict_batch(self, model, x, number):
        return model(x) + (self.outside[0] if self.state.global_step >= 2 else 0)


HABITS = {name: kind for name, kind in vars().items() if isinstance(kind, type) and issubclass(kind, Usual)}


class BeginsSteps(TrainerCallback):
    def __init__(self, trainer):
        self._trainer = trainer

    def on_step_begin(self, args, state, control, **_):
        self._trainer.begin_step(state.global_step)


def make_trainer(folder, name, ours, **changed):
    """Return the stock Trainer with a habit, or with the settings ``ours`` one that has ``same_batch``."""
    script = runs.settings(folder, **SCRIPT | dict(HABITS[name].arguments) | changed)
    if ours is None:
        base, args = Trainer, TrainingArguments(**script)
    else:
        ours = {"topology": "allreduce", "same_batch": True} | ours
        base, args = DecentralizedTrainer, DecentralizedTrainingArguments(**script | ours)
    if args.parallelism_config:
        take_processors_for_accelerators()
    trainer = type(name, (HABITS[name], base), {})(Net(), args, train_dataset=make_samples())
    trainer.add_callback(BeginsSteps(trainer))
    trainer.set_up()
    return trainer


def read_weights(trainer):
    params = [*trainer.model.parameters(), *trainer.outside]
    return torch.cat([getattr(p, "full_tensor", p.detach)().detach().flatten().cpu() for p in params])


def train(trainer, checkpoint=None):
    start = read_weights(trainer)
    trainer.train(checkpoint)
    logs = [[line["loss"], line["grad_norm"]] for line in trainer.state.log_history if "loss" in line]
    return {"start": start, "weights": read_weights(trainer), "logs": torch.tensor(logs)}


def run_alone(rank, folder, arguments):
    torch.distributed.destroy_process_group()  # or Accelerate would wrap the model in DDP
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE"):
        del os.environ[name]
    return {name: train(make_trainer(folder, name, None, **arguments)) for name in HABITS}


def measure_error(run, alone):
    """Return the distance from the weights of the run alone, divided by how far those have moved."""
    return float((run["weights"] - alone["weights"]).norm() / (alone["weights"] - alone["start"]).norm())
