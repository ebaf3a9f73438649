"""Adam's state as AccumAdam's and back, in float64."""

import copy

import pytest
import torch
from torch.optim import SGD, AdamW

from hf_decentral import AccumAdamW
from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint.mean_state import average_states
from hf_decentral.job.checkpoint.switch import Method, Switch
from hf_decentral.optimizers.conversion import convert_state, shrink_windows

KINDS = [{}, *({"accum": accum, "horizon": horizon} for accum in (3, 8) for horizon in ("steps", "windows"))]
GRADIENT = torch.tensor([2.0, -0.5, 1e-2], dtype=torch.float64)


def build(window, size=3, betas=(0.9, 0.99)):
    weight = torch.nn.Parameter(torch.zeros(size, dtype=torch.float64))
    kind = AccumAdamW if window else AdamW
    return kind([weight], lr=1.0, betas=betas, eps=0.0, weight_decay=0.0, **window)


def step(optimizer, gradient):
    """Return the update."""
    (weight,) = optimizer.param_groups[0]["params"]
    before, weight.grad = weight.detach().clone(), gradient
    optimizer.step()
    return weight.detach() - before


def load(optimizer, state, noise=1.0):
    optimizer.load_state_dict(convert_state(copy.deepcopy(state), optimizer.param_groups, noise))
    return optimizer


@pytest.mark.parametrize("steps", [8, 13, 24])
@pytest.mark.parametrize("window", KINDS[1:])
@pytest.mark.parametrize("goes_back", [False, True])
def test_a_constant_gradient_still_moves_by_the_learning_rate(steps, window, goes_back):
    """That holds only if both bias corrections are right, and no signal is scaled as noise."""
    old, new = (build(window), build({})) if goes_back else (build({}), build(window))
    for _ in range(steps):
        step(old, GRADIENT)
    load(new, old.state_dict(), noise=5.0)
    counted = steps if goes_back else -(-steps // window["accum"]) * window["accum"]
    assert new.state_dict()["state"][0]["step"] == counted
    for _ in range(20):
        torch.testing.assert_close(step(new, GRADIENT), -GRADIENT.sign(), rtol=0, atol=1e-12)


def test_a_partly_filled_window_enters_the_first_moment():
    old = build({"accum": 4, "horizon": "steps"})
    for scale in (1, 1, 1, 1, 3, 3):
        step(old, scale * GRADIENT)
    adam = build({})
    for scale in (1, 1, 1, 1, 3, 3):
        step(adam, scale * GRADIENT)
    converted = load(build({}), old.state_dict()).state_dict()["state"][0]
    torch.testing.assert_close(
        converted["exp_avg"], adam.state_dict()["state"][0]["exp_avg"], rtol=1e-12, atol=0
    )


def test_a_state_before_its_first_whole_window_has_moments():
    old = build({"accum": 4})
    step(old, GRADIENT)
    update = step(load(build({}), old.state_dict()), GRADIENT)
    assert ((update / -GRADIENT.sign() - 1).abs() < 0.3).all()


@pytest.mark.parametrize("window", [*KINDS[1:], {"accum": 4, "horizon": "short"}])
def test_there_and_back_gives_the_same_state(window):
    old, generator = build({}, 50), torch.Generator().manual_seed(0)
    for _ in range(24):
        step(old, torch.randn(50, dtype=torch.float64, generator=generator))
    there = load(build(window, 50), old.state_dict(), noise=16)
    back = load(build({}, 50), there.state_dict(), noise=1 / 16).state_dict()
    torch.testing.assert_close(back["state"], old.state_dict()["state"], rtol=1e-12, atol=0)
    assert back["param_groups"] == old.state_dict()["param_groups"]


def train_on_noise(optimizers, steps, workers, clip, generator):
    """Return the size of the last updates and the gradient's norm. One optimizer stands for All-Reduce."""
    updates = []
    for _ in range(steps):
        gradients = torch.randn(workers, 400, dtype=torch.float64, generator=generator)
        if len(optimizers) == 1:
            gradients = gradients.mean(0, keepdim=True)
        norms = gradients.norm(dim=1, keepdim=True)
        updates.append(torch.stack(list(map(step, optimizers, gradients * (clip / norms).clamp(max=1)))))
    return float(torch.stack(updates[-12:]).mean(1).square().mean().sqrt()), float(norms.mean())


@pytest.mark.ci_cells("12-2-steps-workers clip", "2-6-steps-*", "2-4-short-all clip")
@pytest.mark.parametrize("clip", [float("inf"), 10.0, 1.0], ids=["unclipped", "workers clip", "all clip"])
@pytest.mark.parametrize(
    ("workers", "accum", "horizon"), [(12, 2, "steps"), (2, 6, "steps"), (2, 4, "short")]
)
def test_the_steps_after_a_switch_are_as_long_as_if_the_method_had_always_run(workers, accum, horizon, clip):
    generator, window = torch.Generator().manual_seed(0), {"accum": accum, "horizon": horizon}
    methods = Method(), Method("aer", workers)

    def start(method):
        return [
            build(window if method.gossips else {}, 400, (0.9, 0.999)) for _ in range(method.workers or 1)
        ]

    continued, switched = [], []
    for saved, current in (methods, methods[::-1]):
        old, new = start(saved), start(current)
        _, norm = train_on_noise(old, 96, workers, clip, generator)
        states = [optimizer.state_dict() for optimizer in old]
        (mean,) = average_states(states[:1], [[[state]] for state in states])
        for optimizer in new:
            load(optimizer, mean, Switch(saved, current, clip / norm).compute_noise(0))
        continued.append(train_on_noise(old, 24, workers, clip, generator)[0])
        switched.append(train_on_noise(new, 24, workers, clip, generator)[0])
    assert switched == pytest.approx(continued[::-1], rel=0.2)


def test_workers_that_have_skipped_steps_count_with_their_own_correction():
    workers = [build({"accum": 2}) for _ in range(3)]
    for optimizer, steps, scale in zip(workers, (8, 2, 0), (1, 3, 0), strict=True):
        for _ in range(steps):
            step(optimizer, scale * GRADIENT)
    states = [optimizer.state_dict() for optimizer in workers]
    mean = average_states(states[:1], [[[state]] for state in states])[0]["state"][0]
    torch.testing.assert_close(mean["exp_avg"], 2 * GRADIENT * (1 - 0.9**4), rtol=1e-12, atol=0)
    torch.testing.assert_close(mean["exp_avg_sq"], 5 * GRADIENT**2 * (1 - 0.99**4), rtol=1e-12, atol=0)
    assert mean["step"] == 8


@pytest.mark.parametrize("make", [lambda p: SGD(p, momentum=0.9), lambda p: AdamW(p, amsgrad=True)])
def test_another_optimizers_state_is_refused(make):
    old = make(build({}).param_groups[0]["params"])
    step(old, GRADIENT)
    with pytest.raises(CheckpointError, match="Only Adam, AdamW and AccumAdam"):
        load(build({"accum": 4}), old.state_dict())


@pytest.mark.parametrize("make", [AccumAdamW, lambda params: SGD(params, momentum=0.9)])
def test_the_mean_keeps_the_memory_layout(make):
    weight = torch.nn.Parameter(torch.randn(2, 3, 4, 5).to(memory_format=torch.channels_last))
    step(optimizer := make([weight]), torch.ones_like(weight))
    state = optimizer.state_dict()
    mean = average_states([state], [[[state]]] * 2)[0]["state"][0]
    assert {value.stride() for name, value in mean.items() if name != "step"} == {weight.stride()}


@pytest.mark.parametrize(("steps", "tolerance"), [(8, 0), (10, 1e-2)])
def test_a_state_of_adams_size_continues_alike(steps, tolerance):
    old, new = build({"accum": 4}), build({"accum": 4})
    for k in range(steps):
        step(old, GRADIENT * (1 + k / 7))
    small = copy.deepcopy(shrink_windows(old.state_dict()))
    assert sum(x.nbytes for x in small["state"][0].values() if x.dim()) <= 2 * GRADIENT.nbytes
    new.load_state_dict(small)
    for _ in range(6):
        torch.testing.assert_close(step(new, GRADIENT), step(old, GRADIENT), rtol=tolerance, atol=1e-12)
