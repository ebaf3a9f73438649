"""Under gossip, the log leaves out losses that are not finite, and a worker that stays NaN ends the run."""

import math
from statistics import fmean

import pytest
import torch
from torch import nn

from hf_decentral import decentralize, gossip
from hf_decentral.errors import DivergenceError
from hf_decentral.sync.transport import InMemoryTransport
from tests.processes import outcomes, run
from tests.trainer import runs

METHODS = [{"topology": "ring"}, {"averaging": "stream(3, 2)", "hosts": "1,1"}]


def make_failing_trainer(rank, folder, factor, bad_steps, **how):
    """Return a Trainer whose worker 1 multiplies some losses by ``factor``, and its finite losses."""
    trainer = runs.shallow_trainer(folder, **how)
    finite = []

    def spoil(module, args, kwargs, output):
        if rank == 1 and trainer.state.global_step + 1 in bad_steps:
            output.loss = output.loss * factor
        else:
            weight = kwargs["labels"][:, 1:].ne(-100).sum() / kwargs["num_items_in_batch"]
            finite.append((trainer.state.global_step + 1, (output.loss / weight).item(), weight.item()))

    trainer.model.register_forward_hook(spoil, with_kwargs=True)
    return trainer, finite


def _log_finite_losses(rank, folder):
    for how, factor in zip(METHODS, (math.nan, math.inf), strict=True):
        trainer, finite = make_failing_trainer(rank, folder, factor, range(4, 8), max_steps=7, **how)
        trainer.train()
        finite = [entry for part in trainer.plugin.handler.gather(finite) for entry in part]
        windows = [[entry[1:] for entry in finite if end - 2 < entry[0] <= end] for end in (2, 4, 6, 8)]
        means = [fmean(*zip(*window, strict=True)) for window in windows]
        *entries, final = trainer.state.log_history
        assert [entry["loss"] for entry in entries] == pytest.approx(means[:3], rel=1e-5)
        assert final["train_loss"] == pytest.approx((2 * sum(means[:3]) + means[3]) / 7, rel=1e-5)
        assert [entry.get("dropped_updates") for entry in entries] == [None, 1, 3]
        assert entries[2]["loss_worker_min"] == pytest.approx(means[2], rel=1e-5)
        assert runs.weights(trainer.model).isfinite().all()


@pytest.mark.processes
def test_the_log_has_the_mean_of_the_finite_losses_and_counts_dropped_updates(tmp_path):
    run(2, _log_finite_losses, str(tmp_path))


def _stay_nan(rank, folder, how):
    trainer, _ = make_failing_trainer(rank, folder, math.nan, range(5, 61), max_steps=60, **how)
    trainer.train()


@pytest.mark.processes
@pytest.mark.parametrize("how", METHODS)
def test_a_worker_that_stays_nan_ends_the_run_on_all_workers(tmp_path, how):
    first, second = outcomes(2, _stay_nan, str(tmp_path), how)
    problem = "The gradient of worker 1 was NaN or infinite in each of the 10 steps since step 5"
    assert f"PeerDiverged: {problem}" in first.error
    assert f"DivergenceError: {problem}" in second.error


def train_loop(factors, scaler):
    weight = nn.Parameter(torch.ones(2, 1))
    optimizer = decentralize(torch.optim.SGD([weight], 0.1), "ring", transport=InMemoryTransport(2))
    for factor in factors:
        optimizer.zero_grad()
        scaler.scale((weight.half() * factor).float().sum()).backward()
        scaler.step(optimizer)
        scaler.update()
    return gossip(optimizer).skipped, weight.detach().mean().item()


def test_a_loop_ends_only_after_ten_bad_steps_in_a_row():
    no_scaler = torch.amp.GradScaler("cpu", enabled=False)
    assert train_loop(([math.inf] * 9 + [1.0]) * 2, no_scaler) == (18, pytest.approx(0.8))
    with pytest.raises(DivergenceError, match="since step 2"):
        train_loop([1.0] + [math.inf] * 10, no_scaler)


def test_overflows_end_a_run_only_if_no_loss_scale_helps():
    assert train_loop([1.0] * 30, torch.amp.GradScaler("cpu", init_scale=2.0**40)) == (0, pytest.approx(0.5))
    with pytest.raises(DivergenceError, match="each of the 50 steps"):
        train_loop([math.nan] * 50, torch.amp.GradScaler("cpu"))
