"""A gossiping classifier is clipped by the workers' estimated norm, and so learns All-Reduce's beliefs."""

import math
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
from safetensors.torch import load_file

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.plugin import clipping
from hf_decentral.sync.gossip.norms import RecentNorms
from tests.plugin.backends import jobs
from tests.plugin.deepspeed import runs as node_runs
from tests.processes import run
from tests.trainer import runs
from tests.versions import needs_fsdp_on_cpus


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


@pytest.mark.parametrize("workers", [2, 4])
@pytest.mark.parametrize("norm", [math.inf, math.nan])
def test_an_overflow_shows_in_its_step_alone(norm, workers):
    assert estimate([2.0, norm, 2.0], workers) == pytest.approx([2.0, norm, 2.0], nan_ok=True)


@pytest.mark.parametrize(("dtype", "value"), [(torch.float16, 3e4), (torch.float32, 1e20)])
def test_finite_gradients_whose_norm_overflows_become_zero_as_in_torch(dtype, value):
    model = CoinForSequenceClassification()
    model.logit = torch.nn.Parameter(torch.zeros(64, dtype=dtype))
    model.logit.grad = torch.full_like(model.logit, value)
    accelerator = SimpleNamespace(distributed_type=None, _models=[model], sync_gradients=True)
    handle = SimpleNamespace(workers=2, recent_norms=RecentNorms())
    clipping.clip_gradients(accelerator, [handle], torch.nn.utils.clip_grad_norm_, model.parameters(), 1.0)
    assert not model.logit.grad.any()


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


def train_as_classifier(folder, library):
    with (
        patch.object(clipping, "_CLASSIFIERS", ("ForCausalLM",)),
        jobs.open_trainer(folder, library, max_grad_norm=1e-3) as trainer,
    ):
        trainer.train()
        return float(trainer.plugin.handles[0].recent_norms.mean_square), jobs.read_weights(trainer.model)


@pytest.mark.processes
@pytest.mark.exhaustive
@needs_fsdp_on_cpus
def test_all_processes_of_a_node_clip_alike_under_every_library(tmp_path):
    node_runs.write_model(tmp_path / "model")
    cases = {library: (train_as_classifier, {"library": library}) for library in ("DDP", "FSDP1", "FSDP2")}
    results = node_runs.run_on_nodes(2, tmp_path, cases)
    for library in cases:
        squares = [square for square, _ in results[library]]
        assert 0 < squares[0] == squares[1] != squares[2] == squares[3]
        node_runs.assert_close(results[library][0][1], results["DDP"][0][1], 1e-4)
