"""Hosts that start from different states train one model, the one that DDP trains."""

import shutil
from functools import partial
from itertools import count

import pytest
import torch
from torch import nn
from transformers import Trainer, TrainingArguments

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.errors import ParameterError
from tests import processes
from tests.features.elastic import hosts
from tests.trainer.runs import settings, weights

pytestmark = [pytest.mark.processes, pytest.mark.python313, pytest.mark.exhaustive]
ROWS = [{"x": x} for x in torch.randn(24, 4, generator=torch.Generator().manual_seed(0))]
SAVING = {"max_steps": 8, "save_strategy": "steps", "save_steps": 2, "ddp_find_unused_parameters": False}
WARM_UP = {"lr_scheduler_type": "cosine", "warmup_steps": 2}
PLATEAU = {
    "lr_scheduler_type": "reduce_lr_on_plateau", "lr_scheduler_kwargs": {"patience": 1, "threshold": 0.9},
    "eval_strategy": "steps", "eval_steps": 1, "metric_for_best_model": "loss", "eval_on_start": True,
}  # fmt: skip


class Net(nn.Module):
    def __init__(self, seed=0, ignored=()):
        super().__init__()
        torch.manual_seed(seed)
        self.head = nn.Linear(4, 1)
        self.register_buffer("projection", torch.randn(4, 4), persistent=False)
        self.register_buffer("seen", torch.zeros(()))
        self._ddp_params_and_buffers_to_ignore = ignored

    def forward(self, x, return_loss=True):
        self.seen += x.sum()
        return {"loss": (self.head(x @ self.projection) - x[:, :1]).square().mean()}


def train(classes, folder, net, options, resume=None):
    args = classes[1](**settings(folder, **SAVING, **options))
    classes[0](net, args, train_dataset=ROWS, eval_dataset=ROWS[:4]).train(resume)
    return {"weights": weights(net), "seen": net.seen}


def with_ddp(rank, folder):
    stock = partial(train, (Trainer, TrainingArguments), folder)
    return {
        "seeds": stock(Net(rank), WARM_UP),
        "ignored": stock(Net(0, ["seen"]), WARM_UP),
        "plateau": stock(Net(), PLATEAU),
    }


def with_lighthouse(rank, store, folder):
    hosts.as_under_torchrun()
    numbers, classes = count(), (DecentralizedTrainer, DecentralizedTrainingArguments)

    def ours(name, net, options, resume=None):
        result = train(classes, f"{folder}/{name}", net, {**options, "slots": 2}, resume)
        number = next(numbers)
        store.set(f"{rank} has {number}", "")
        store.wait([f"{host} has {number}" for host in range(2)])
        if resume or name != "empty":  # one restart meets the lighthouse of its first run
            hosts.start_lighthouse(rank, store)
        return result

    def restart(name, options, last_steps):
        ours(name, Net(), options)
        for step in range(last_steps[rank] + 2, 10, 2):
            shutil.rmtree(f"{folder}/{name}/slot-{rank}/checkpoint-{step}")
        return ours(name, Net(), options, "auto")

    results = {
        "seeds": ours("seeds", Net(rank), WARM_UP),
        "ignored": ours("ignored", Net(0, ["seen"]), WARM_UP),
        "empty disk": restart("empty", WARM_UP, (4, 0)),
        "other steps": restart("other", PLATEAU, (2, 4)),
    }
    try:
        results["own weights"] = ours("own", Net(0, ["head.weight"]), WARM_UP)
    except ParameterError as error:
        results["own weights"] = str(error)
    return results


@pytest.fixture(scope="module")
def pairs(tmp_path_factory):
    stock = processes.run(2, with_ddp, str(tmp_path_factory.mktemp("stock")))
    return list(zip(hosts.run(2, with_lighthouse, str(tmp_path_factory.mktemp("hosts"))), stock, strict=True))


# meta-pytorch/torchft#117
def test_hosts_with_other_seeds_take_the_first_ones_non_persistent_buffers(pairs):
    for ours, stock in pairs:
        torch.testing.assert_close(ours["seeds"]["weights"], stock["seeds"]["weights"])


# pytorch/torchtitan#4598
def test_a_joiner_takes_its_first_step_at_the_learning_rate_of_the_run(pairs):
    for ours, stock in pairs:
        torch.testing.assert_close(ours["empty disk"]["weights"], stock["seeds"]["weights"])


# pytorch/torchtitan#4686
def test_checkpoints_of_different_steps_continue_the_data_and_schedule_of_the_newest(pairs):
    for ours, stock in pairs:
        torch.testing.assert_close(ours["other steps"]["weights"], stock["plateau"]["weights"])


# pytorch/pytorch#43690
def test_ignored_buffers_stay_with_each_host_and_ignored_weights_are_refused(pairs):
    for ours, stock in pairs:
        torch.testing.assert_close(ours["ignored"], stock["ignored"])
        assert "head.weight" in ours["own weights"]
