"""Replicas that drift apart after the last scheduled check do not pass unnoticed."""

import logging
from logging.handlers import BufferingHandler

import pytest
import torch
from transformers import TrainerCallback

from tests.features.elastic import hosts
from tests.features.elastic.trainers import trainer as elastic_trainer
from tests.processes import run
from tests.trainer.runs import trainer, weights

pytestmark = pytest.mark.processes


class Drift(TrainerCallback):
    decides_alike = True

    def __init__(self, amount):
        self.amount = amount

    def on_step_end(self, args, state, control, model=None, **kwargs):
        if state.global_step == 2:
            next(model.parameters()).data.add_(self.amount)


def _count_warnings(rank, folder):
    logging.getLogger("hf_decentral.job.checkpoint").addHandler(log := BufferingHandler(100))
    how, counts = {"topology": "allreduce", "averaging": "int4", "hosts": "1,1", "max_steps": 3}, []
    for amount in (0, rank):
        trainer(folder, **how, callbacks=[Drift(amount)]).train()
        counts.append(sum("processes [1]" in record.getMessage() for record in log.buffer))
    return counts


def test_the_end_of_training_warns_of_drift(tmp_path):
    assert run(2, _count_warnings, str(tmp_path)) == [[0, 1], [0, 0]]


def _train_with_lighthouse(rank, store, folder):
    own = elastic_trainer(folder, [Drift(rank)], max_steps=3, slots=2, save_strategy="no")
    own.train()
    return weights(own.model)


@pytest.mark.python313
def test_hosts_of_a_lighthouse_are_repaired_in_the_last_step(tmp_path):
    assert torch.equal(*hosts.run(2, _train_with_lighthouse, str(tmp_path)))
