"""Weights that the optimizer trains outside the model, as a loss's classifier, see the rows of stock DDP."""

import pytest
import torch

from tests import processes
from tests.features.balance import cases
from tests.features.balance.fallbacks import record_fallback_warnings
from tests.features.balance.trainers import TWICE, make_trainer
from tests.trainer import runs


class LossWithWeight:
    def create_optimizer(self, *args):
        self.scale = torch.nn.Parameter(torch.ones(1))
        self.optimizer = torch.optim.SGD([*self.model.parameters(), self.scale], lr=0.01)
        return self.optimizer

    def compute_loss(self, *args, **kwargs):
        return self.scale.squeeze() * super().compute_loss(*args, **kwargs)


def compare_with_stock(rank, folder):
    take_warnings, found = record_fallback_warnings(), []
    for balance in (None, "3,1"):
        trainer = make_trainer(folder, cases.SumOverLabels, cases.Rows, TWICE, LossWithWeight, balance)
        trainer.train()
        found.append((runs.weights(trainer.model), trainer.scale.detach()))
    assert found[0][1] != 1
    torch.testing.assert_close(*found, rtol=0, atol=0)
    assert rank or "outside the model" in take_warnings()[0]


@pytest.mark.processes
def test_weights_outside_the_model_keep_equal_shares(tmp_path):
    processes.run(2, compare_with_stock, str(tmp_path))
