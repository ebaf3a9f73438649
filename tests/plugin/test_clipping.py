"""A gossiping classifier is clipped by the workers' estimated norm, and so learns All-Reduce's beliefs."""

import math
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.sync.gossip.norms import RecentNorms
from tests.processes import run
from tests.trainer import runs


def estimate(norms, workers):
    recent = RecentNorms()
    return [float(recent.estimate_shared_norm(torch.tensor(norm), workers)) for norm in norms]


def test_one_worker_and_equal_norms_give_the_own_norm():
    assert estimate([3.0, 50.0, 0.1], workers=1) == pytest.approx([3.0, 50.0, 0.1], rel=1e-3)
    assert estimate([3.0] * 4, workers=8) == pytest.approx([3.0] * 4)


def test_a_spike_counts_as_one_workers_and_is_soon_forgotten():
    _, spike, after = estimate([1.0, 1000.0, 1.0], workers=4)
    assert spike == pytest.approx(math.sqrt((1000**2 + 3) / 4))
    assert after < 1.3


@pytest.mark.parametrize("norm", [0.0, math.inf, math.nan])
def test_a_first_norm_without_a_size_leaves_no_trace(norm):
    assert estimate([norm, 2.0], workers=4)[1] == 2.0


@pytest.mark.parametrize("norm", [math.inf, math.nan])
def test_an_overflow_shows_in_its_step_alone(norm):
    _, overflow, after = estimate([2.0, norm, 2.0], workers=4)
    assert not math.isfinite(overflow) and after == 2.0


class Coin(torch.nn.Module):
    """Learns the share of heads. Its gradients are far above the clipping threshold."""

    def __init__(self):
        super().__init__()
        self.logit = torch.nn.Parameter(torch.zeros(1))

    def forward(self, labels):
        loss = torch.nn.functional.binary_cross_entropy_with_logits(self.logit.expand_as(labels), labels)
        return {"loss": 1000 * loss}


class CoinForSequenceClassification(Coin):
    """The same under the name of a classifier."""


def train(folder, model, checkpoint=None):
    flags = {"max_steps": 150, "learning_rate": 0.05, "per_device_train_batch_size": 1, "logging_steps": 150}
    settings = runs.settings(folder, optim="accumadam", save_strategy="steps", save_steps=145, **flags)
    rows = [{"labels": label} for label in [1.0, 1.0, 1.0, 0.0] * 150]
    DecentralizedTrainer(model, DecentralizedTrainingArguments(**settings), train_dataset=rows).train(
        checkpoint
    )
    return float(load_file(Path(folder, "checkpoint-150/model.safetensors"))["logit"].sigmoid())


def learn_beliefs(rank, folder):
    whole = train(f"{folder}/whole", CoinForSequenceClassification())
    resumed = train(f"{folder}/resumed", CoinForSequenceClassification(), f"{folder}/whole/checkpoint-145")
    return whole, resumed, train(f"{folder}/own", Coin())


@pytest.mark.processes
def test_a_classifier_with_one_sample_on_each_worker_is_not_overconfident_and_resumes_exactly(tmp_path):
    [(whole, resumed, by_own_norms)] = set(run(4, learn_beliefs, str(tmp_path)))
    assert whole == pytest.approx(0.75, abs=0.1) and by_own_norms > 0.9
    assert resumed == whole
