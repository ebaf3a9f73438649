"""A gossiping model is clipped by the workers' estimated norm, and so learns All-Reduce's beliefs."""

import math
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from accelerate import Accelerator
from safetensors.torch import load_file
from torch.nn.utils import clip_grad_norm_

from hf_decentral import (
    DecentralizedPlugin,
    DecentralizedTrainer,
    DecentralizedTrainingArguments,
    decentralize,
    gossip,
)
from hf_decentral.migrations import upgrade_gossip_state
from hf_decentral.plugin import clipping
from hf_decentral.sync.gossip.clipping import RecentSteps
from tests.features.sharded.backends import jobs
from tests.features.sharded.deepspeed import runs as node_runs
from tests.processes import run
from tests.trainer import runs
from tests.versions import needs_fsdp_on_cpus


def estimate(norms, workers):
    recent = RecentSteps()
    return [float(recent.estimate_shared_norm(torch.tensor(norm), workers)) for norm in norms]


def test_one_worker_and_equal_norms_give_the_own_norm():
    assert estimate([3.0, 50.0, 0.1], workers=1) == pytest.approx([3.0, 50.0, 0.1], rel=1e-3)
    assert estimate([3.0] * 4, workers=8) == pytest.approx([3.0] * 4)


def test_a_spike_counts_as_one_workers_and_is_soon_forgotten():
    _, spike, after = estimate([1.0, 1000.0, 1.0], workers=4)
    assert spike == pytest.approx(math.sqrt((1000**2 + 3) / 4))
    assert after < 1.3


@pytest.mark.parametrize("workers", [2, 4])
def test_a_spike_in_the_first_step_shrinks_no_later_gradient(workers):
    recent = RecentSteps()
    norms = map(torch.tensor, [1e4, 1.0, 1.0])
    estimates = [recent.estimate_shared_norm(norm, workers, step=step) for step, norm in enumerate(norms)]
    assert estimates == [1e4, 1.0, 1.0]


@pytest.mark.parametrize("before", [[], [20] * 5])
def test_steps_without_labels_do_not_inflate_the_next_gradient(before):
    recent = RecentSteps()
    counts = [recent.estimate_label_count(torch.tensor(count), 2) for count in [*before, *[0] * 30, 20]]
    assert counts[-1] == 20


@pytest.mark.parametrize("norm", [0.0, math.inf, math.nan])
def test_a_first_norm_without_a_size_leaves_no_trace(norm):
    assert estimate([norm, 2.0], workers=4)[1] == 2.0


@pytest.mark.parametrize("workers", [2, 4])
@pytest.mark.parametrize("norm", [math.inf, math.nan])
def test_an_overflow_shows_in_its_step_alone(norm, workers):
    assert estimate([2.0, norm, 2.0], workers) == pytest.approx([2.0, norm, 2.0], nan_ok=True)


def make_fakes(weights):
    accelerator = SimpleNamespace(distributed_type=None, sync_gradients=True)
    return accelerator, SimpleNamespace(
        workers=2, step=0, recent_steps=RecentSteps(), list_trained_params=lambda: weights
    )


@pytest.mark.parametrize(("dtype", "value"), [(torch.float16, 3e4), (torch.float32, 1e20)])
def test_finite_gradients_whose_norm_overflows_become_zero_as_in_torch(dtype, value):
    weight = torch.nn.Parameter(torch.zeros(64, dtype=dtype))
    weight.grad = torch.full_like(weight, value)
    accelerator, handle = make_fakes([weight])
    clipping.clip_gradients(accelerator, [handle], torch.nn.utils.clip_grad_norm_, [weight], 1.0)
    assert not weight.grad.any()


@pytest.mark.parametrize("result", [None, 10.0])
def test_a_scripts_patch_runs_and_may_return_anything(result):
    weight = torch.nn.Parameter(torch.zeros(1))
    weight.grad = torch.tensor([10.0])
    accelerator, handle = make_fakes([weight])
    original = Mock(return_value=result)
    assert clipping.clip_gradients(accelerator, [handle], original, [weight], 1.0) == result
    assert original.call_count == 1
    assert float(weight.grad) == pytest.approx(1.0)


def clip_after_a_spike(weights, parts):
    """Return the gradients of two weights, which are 10 and 1000 in two steps. Each part is clipped alone."""
    accelerator, handle = make_fakes(weights)
    for size in (10.0, 1000.0):
        handle.step += 1
        for weight in weights:
            weight.grad = torch.full_like(weight, size)
        for part in parts:
            clipping.clip_gradients(accelerator, [handle], torch.nn.utils.clip_grad_norm_, part, 1.0)
    return [float(weight.grad) for weight in weights]


def test_parts_that_are_clipped_separately_each_have_their_own_estimate():
    weights = [torch.nn.Parameter(torch.zeros(1)) for _ in range(2)]
    assert clip_after_a_spike(weights, weights) == pytest.approx([2**0.5] * 2, rel=1e-3)
    assert clip_after_a_spike(weights, [weights]) == pytest.approx([1.0] * 2, rel=1e-3)


def test_a_state_of_an_earlier_release_keeps_its_rule_and_its_norm():
    recent = RecentSteps()
    recent.load_state_dict(upgrade_gossip_state({"step": 5, "mean_square_norm": 0.0}))
    assert not recent.is_used
    recent.load_state_dict(upgrade_gossip_state({"step": 5, "mean_square_norm": 7.0}))
    assert recent.is_used
    assert float(recent.estimate_shared_norm(torch.tensor(1.0), workers=2)) == 2.0
    assert float(recent.estimate_label_count(torch.tensor(6), samples=2)) == 6.0


class Coin(torch.nn.Module):
    """Learns the share of heads. Its gradients are far above the clipping threshold."""

    def __init__(self):
        super().__init__()
        self.logit = torch.nn.Parameter(torch.zeros(1))

    def forward(self, labels):
        loss = torch.nn.functional.binary_cross_entropy_with_logits(self.logit.expand_as(labels), labels)
        return {"loss": 1000 * loss}


def train(folder, checkpoint=None):
    flags = {"max_steps": 150, "learning_rate": 0.05, "per_device_train_batch_size": 1, "logging_steps": 150}
    settings = runs.settings(folder, optim="accumadam", save_strategy="steps", save_steps=145, **flags)
    rows = [{"labels": label} for label in [1.0, 1.0, 1.0, 0.0] * 150]
    DecentralizedTrainer(Coin(), DecentralizedTrainingArguments(**settings), train_dataset=rows).train(
        checkpoint
    )
    return float(load_file(Path(folder, "checkpoint-150/model.safetensors"))["logit"].sigmoid())


def train_loop(rank, folder, start=0, is_papers_rule=False):
    """Train a loop that saves its state five steps before its end."""
    accelerator = Accelerator(cpu=True)
    plugin = DecentralizedPlugin("aer").attach(accelerator)
    coin = Coin()
    model, optimizer = accelerator.prepare(coin, torch.optim.SGD(coin.parameters(), lr=1.0))
    plugin.handles[0].recent_steps.is_used = not is_papers_rule
    labels = (torch.rand(150, 1, generator=torch.Generator().manual_seed(rank)) < 0.75).float()
    if start:
        accelerator.load_state(folder)
    for step in range(start, 150):
        if step == 145 and not start:
            accelerator.save_state(folder)
        optimizer.param_groups[0]["lr"] = 0.3 * (1 - step / 150)
        accelerator.backward(model(labels[step])["loss"])
        accelerator.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    plugin.average_parameters()
    return float(coin.logit.detach().sigmoid())


def train_with_torchs_clipping(rank, is_papers_rule):
    coin = Coin()
    optimizer = decentralize(torch.optim.SGD(coin.parameters(), lr=1.0), "aer")
    gossip(optimizer).recent_steps.is_used = not is_papers_rule
    labels = (torch.rand(150, 1, generator=torch.Generator().manual_seed(rank)) < 0.75).float()
    for step in range(150):
        optimizer.param_groups[0]["lr"] = 0.3 * (1 - step / 150)
        coin(labels[step])["loss"].backward()
        own_norm = coin.logit.grad.norm()
        assert clip_grad_norm_(coin.parameters(), 1.0) == own_norm
        optimizer.step()
        optimizer.zero_grad()
    gossip(optimizer).average_parameters()
    return float(coin.logit.detach().sigmoid())


def learn_with_torchs_clipping(rank):
    return train_with_torchs_clipping(rank, False), train_with_torchs_clipping(rank, True)


@pytest.mark.processes
def test_torchs_own_function_clips_by_the_estimate_too():
    [(by_estimate, by_own_norms)] = set(run(4, learn_with_torchs_clipping))
    assert by_estimate < 0.9 < 0.99 < by_own_norms


def learn_beliefs(rank, folder):
    trainer = train(f"{folder}/whole"), train(f"{folder}/resumed", f"{folder}/whole/checkpoint-145")
    loop = partial(train_loop, rank, f"{folder}/loop")
    return trainer, (loop(), loop(start=145)), loop(is_papers_rule=True)


@pytest.mark.exhaustive
@pytest.mark.processes
def test_a_classifier_with_one_sample_on_each_worker_is_not_overconfident_and_resumes_exactly(tmp_path):
    [(trainer, loop, by_own_norms)] = set(run(4, learn_beliefs, str(tmp_path)))
    assert trainer[1] == trainer[0] == pytest.approx(0.75, abs=0.1)
    assert loop[1] == loop[0] < 0.9 < 0.99 < by_own_norms


def train_on_nodes(folder, library):
    with jobs.open_trainer(folder, library, max_grad_norm=1e-3) as trainer:
        trainer.train()
        return trainer.plugin.handles[0].state_dict()["mean_square_norm"], jobs.read_weights(trainer.model)


@pytest.mark.processes
@pytest.mark.exhaustive
@needs_fsdp_on_cpus
def test_all_processes_of_a_node_clip_alike_under_every_library(tmp_path):
    node_runs.write_model(tmp_path / "model")
    libraries = ("DDP", "FSDP1", "FSDP2", "ZeRO-2", "ZeRO-3")
    cases = {library: (train_on_nodes, {"library": library}) for library in libraries}
    results = node_runs.run_on_nodes(2, tmp_path, cases)
    for library in cases:
        squares = [square for square, _ in results[library]]
        assert 0 < squares[0] == squares[1] != squares[2] == squares[3]
        node_runs.assert_close(results[library][0][1], results["DDP"][0][1], 1e-4)
