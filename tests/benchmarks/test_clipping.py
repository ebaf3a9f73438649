"""The controls of step_ratios.py tell the effect of each worker's own clipping from that of gossip."""

import importlib
from types import SimpleNamespace

import pytest
import torch

from tests.scripts.launches import ROOT


class Coin(torch.nn.Module):
    """A classifier without inputs. Its gradients are far above the clipping threshold."""

    def __init__(self):
        super().__init__()
        self.logit = torch.nn.Parameter(torch.zeros(1))

    def forward(self, labels, **_):
        loss = torch.nn.functional.binary_cross_entropy_with_logits(self.logit.expand_as(labels), labels)
        return SimpleNamespace(loss=1000 * loss)


@pytest.mark.parametrize("method", ["clip_each", "gossip"])
def test_clipping_single_samples_makes_a_classifier_overconfident(monkeypatch, method):
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    benchmark = importlib.import_module("step_ratios")
    rows = {"labels": torch.tensor([1.0, 1.0, 1.0, 0.0]).repeat(100)}
    task = benchmark.Task(Coin(), rows, lambda model: {"belief": model.logit.sigmoid().item()})
    run = benchmark.Run(rate=0.1, steps=100, batch=4, method=method, machines=4)

    assert benchmark.train(task, run, seed=0)["belief"] > 0.9
    unclipped = benchmark.train(task, run._replace(max_grad_norm=0), seed=0)
    assert unclipped["belief"] == pytest.approx(0.75, abs=0.07)
