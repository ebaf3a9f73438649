"""A second fold or trial needs no more memory, process groups or threads than the first."""

import gc
import os
import time
import weakref

import psutil
import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator
from transformers import TrainerCallback

from hf_decentral import DecentralizedPlugin, DecentralizedTrainer, DecentralizedTrainingArguments
from tests.processes import run
from tests.trainer import runs

pytestmark = pytest.mark.processes

STREAM = {"topology": "complete", "averaging": "stream(2, 1)", "hosts": "2,2"}
INT4 = {"topology": "allreduce", "averaging": "int4", "hosts": "2,2"}


class Usage(TrainerCallback):
    """Compares the resources at the end of each training with those of the first."""

    def __init__(self):
        self.weights, self.groups, self.threads = [], [], []

    def check(self, model):
        assert not any(weight() is not None for weight in self.weights), "an earlier model is alive"
        self.weights.append(weakref.ref(next(model.parameters())))
        self.groups.append(len(dist.distributed_c10d._world.pg_map))
        assert self.groups[-1] <= self.groups[0], self.groups
        for _ in range(200):  # threads end in their own time
            threads = psutil.Process().num_threads()
            if not self.threads or threads <= self.threads[0]:
                break
            time.sleep(0.05)
        self.threads.append(threads)
        assert threads <= self.threads[0], self.threads

    def on_train_end(self, args, state, control, model, **kwargs):
        self.check(model)


def train_fold(accelerator, usage):
    model = torch.nn.Linear(64, 64)
    model, optimizer = accelerator.prepare(model, torch.optim.Adam(model.parameters()))
    for _ in range(2):
        accelerator.backward(model(torch.ones(64)).sum())
        optimizer.step()
        optimizer.zero_grad()
    usage.check(model)
    accelerator.free_memory()


def run_folds(rank, settings):
    gc.disable()  # or a collection could hide a leak by chance
    os.environ.update(LOCAL_WORLD_SIZE="4", MASTER_ADDR="127.0.0.1")
    accelerator = Accelerator(cpu=True)
    DecentralizedPlugin(**settings).attach(accelerator)
    usage = Usage()
    for _ in range(3):
        train_fold(accelerator, usage)


@pytest.mark.ci_cells("stream")
@pytest.mark.parametrize("settings", [STREAM, INT4, {"topology": "ring"}], ids=["stream", "int4", "ring"])
def test_a_fold_leaves_nothing_to_the_next(settings):
    run(4, run_folds, settings)


def run_search(rank, folder, settings):
    args = DecentralizedTrainingArguments(**runs.settings(folder, max_steps=2, **settings))
    usage = Usage()
    trainer = DecentralizedTrainer(
        args=args,
        model_init=lambda: runs.shallow_model(),
        train_dataset=runs.Rows(),
        eval_dataset=runs.Rows(4),
        callbacks=[usage],
    )
    trainer.hyperparameter_search(lambda trial: {"seed": 1}, n_trials=2, backend="optuna")
    assert len(usage.weights) == 2


@pytest.mark.ci_cells("stream")
@pytest.mark.parametrize("settings", [STREAM, INT4], ids=["stream", "int4"])
def test_a_trial_leaves_nothing_to_the_next(settings, tmp_path):
    pytest.importorskip("optuna")
    run(4, run_search, tmp_path, settings)
