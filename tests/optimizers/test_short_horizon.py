"""Our variant of AccumAdam for short runs: its float64 oracle, its resumes, and its way to and from AdamW."""

from copy import deepcopy

import pytest
import torch
from torch import nn

from hf_decentral import AccumAdam, AccumAdamW, decentralize
from hf_decentral.optimizers import describe_horizon
from hf_decentral.optimizers.accum_adam import TrainerAccumAdam
from hf_decentral.optimizers.conversion import convert_state, read_moments
from hf_decentral.sync.transport import InMemoryTransport

DRAW = torch.Generator().manual_seed(0)
START = torch.randn(2, 2016, dtype=torch.float64, generator=DRAW)
GRADIENTS = torch.randn(23, *START.shape, dtype=torch.float64, generator=DRAW)
LR, DECAY, EPS = 0.02, 0.3, 1e-3


def compute_oracle(windows, betas=(0.9, 0.999), l2=0.0, decay=0.0, scale=1.0, gossips=False, share=0.15):
    """Return the weights after ``GRADIENTS``, given the lengths of the windows."""
    (b1, b2), x, m, v = betas, START, torch.zeros_like(START), torch.zeros_like(START)
    gradients, t, unseen = iter(GRADIENTS), 0, 1.0
    bound = (1 - b1) ** 2 / ((1 - b2) * (1 - b1**2 / b2)) if b1**2 < b2 else 1 / (1 - b2)
    for s in windows:
        a, big_b = 0, b2**s
        unseen *= big_b
        for _, g in zip(range(s), gradients, strict=False):
            t += 1
            x = x.mean(0) if gossips else x
            g = g + l2 * x
            w = torch.maximum(big_b * v + (1 - big_b) * a**2, m**2 / bound) + (1 - big_b) * g**2
            m = b1 * m + (1 - b1) * g
            numerator = (1 - share) * m / (1 - b1**t) + share * g
            x = (1 - LR * decay) * x - scale * LR * numerator / ((w / (1 - unseen)).sqrt() + EPS)
            a = a + g / s
        v = torch.maximum(big_b * v + (1 - big_b) * a**2, m**2 / bound)
    return x


def build(kind=AccumAdamW, dtype=torch.float64, has_gaps=False, **settings):
    weight = START.to(dtype, copy=True)
    if has_gaps:  # Adam's kernel cannot take such a tensor
        weight = torch.stack([weight, weight], -1)[..., 0]
    return kind([nn.Parameter(weight)], LR, eps=EPS, **{"horizon": "short", "weight_decay": 0.0} | settings)


def train(optimizer, gradients=GRADIENTS):
    (weight,) = optimizer.param_groups[0]["params"]
    for gradient in gradients:
        weight.grad = gradient.to(weight.dtype)
        optimizer.step()
    return weight.detach().clone()


@pytest.mark.parametrize("has_gaps", [False, True])
@pytest.mark.parametrize("betas", [(0.9, 0.999), (0.95, 0.95), (0.0, 0.999), (0.5, 0.0)], ids=str)
@pytest.mark.parametrize("accum", [1, 4])
def test_the_rule(accum, betas, has_gaps):
    """With a beta2 of 0, a step amplifies rounding errors where the penalty cancels the gradient."""
    settings = {"accum": accum, "betas": betas, "weight_decay": DECAY, "has_gaps": has_gaps}
    windows = [accum] * len(GRADIENTS)
    found = [train(build(AccumAdam, **settings)), train(build(step_scale=0.5, **settings))]
    expected = [
        compute_oracle(windows, betas, l2=DECAY),
        compute_oracle(windows, betas, decay=DECAY, scale=0.5),
    ]
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-11 if betas[1] else 1e-7)


def test_a_tensor_that_does_not_fill_a_cpus_vectors():
    optimizer = AccumAdam([nn.Parameter(START[0, :7].clone())], LR, eps=EPS, horizon="short")
    weights = train(optimizer, GRADIENTS[:, 0, :7])
    torch.testing.assert_close(weights, compute_oracle([4] * 6)[0, :7], rtol=0, atol=1e-12)


def test_the_rule_under_gossip():
    optimizer = decentralize(build(weight_decay=DECAY), "complete", transport=InMemoryTransport(2))
    weights = train(optimizer)
    torch.testing.assert_close(
        weights, compute_oracle([4] * 6, decay=DECAY, gossips=True), rtol=0, atol=1e-12
    )


def test_the_rule_after_a_warmup():
    weights = train(build(TrainerAccumAdam, accum_warmup=8))
    torch.testing.assert_close(weights, compute_oracle([1] * 8 + [4] * 4), rtol=0, atol=1e-12)


def test_16_bit_weights_take_a_larger_share_of_the_newest_gradient():
    weights = train(build(dtype=torch.float16, betas=(0.9, 0.99)))
    errors = [(weights - compute_oracle([4] * 6, (0.9, 0.99), share=f)).abs().mean() for f in (0.3, 0.15)]
    assert errors[0] < errors[1] / 5


def test_one_large_gradient_in_a_window_makes_no_long_step():
    """The first moment holds that gradient before the second does."""
    optimizer = build()
    before = train(optimizer, [*(1e-6 * GRADIENTS[:8]), GRADIENTS[8]])
    assert (train(optimizer, 1e-6 * GRADIENTS[9:10]) - before).abs().max() < LR


def make_cancelling_gradients(zeros):
    ones = torch.ones_like(START)
    return [ones, -ones, *[0 * ones] * zeros]


@pytest.mark.parametrize("has_gaps", [False, True])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_gradients_that_cancel_in_a_window_make_no_long_steps(dtype, has_gaps):
    weight = torch.zeros(*START.shape, 2 if has_gaps else 1, dtype=dtype)[..., 0]
    optimizer = AccumAdam([nn.Parameter(weight)], 1e-3, horizon="short")
    assert train(optimizer, make_cancelling_gradients(40)).abs().max() < 0.06


def test_a_checkpoint_from_before_the_floor_resumes_with_it():
    optimizer = AccumAdam([nn.Parameter(torch.zeros_like(START))], 1e-3, horizon="short")
    gradients = make_cancelling_gradients(40)
    train(optimizer, gradients[:4])
    state = deepcopy(optimizer.state_dict())
    state["state"][0]["exp_avg_sq"].zero_()  # as release 0.7.0 left it
    optimizer.load_state_dict(state)
    assert train(optimizer, gradients[4:]).abs().max() < 0.06


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("steps", [6, 8])
def test_a_resume_is_exact_and_keeps_the_rule(steps, dtype):
    whole, resumed = build(dtype=dtype), build(dtype=dtype, horizon="windows")
    resumed.param_groups[0]["params"][0].data.copy_(train(whole, GRADIENTS[:steps]))
    resumed.load_state_dict(deepcopy(whole.state_dict()))
    assert torch.equal(train(resumed, GRADIENTS[steps:]), train(whole, GRADIENTS[steps:]))


@pytest.mark.parametrize("steps", [3, 8, 14])
def test_the_first_moment_is_adams_at_every_step(steps):
    ours, adam = build(), torch.optim.AdamW([nn.Parameter(START.clone())])
    means = []
    for optimizer in ours, adam:
        train(optimizer, GRADIENTS[:steps])
        means.append(read_moments(optimizer.state_dict()["state"][0], optimizer.param_groups[0]).mean)
    torch.testing.assert_close(*means, rtol=0, atol=1e-12)


@pytest.mark.parametrize("steps", [98, 100])
@pytest.mark.parametrize("goes_back", [False, True])
def test_a_switch_takes_steps_as_long_as_if_the_new_optimizer_had_always_run(goes_back, steps):
    """The conversion takes the first moment's noise for signal, which shows until that moment has decayed."""
    gradients = torch.randn(136, *START.shape, dtype=torch.float64, generator=DRAW.manual_seed(1))

    def make_adam():
        return torch.optim.AdamW([nn.Parameter(START.clone())], LR, eps=EPS, weight_decay=0.0)

    def measure_steps(optimizer):
        before = train(optimizer, gradients[steps:112])
        return float((train(optimizer, gradients[112:]) - before).square().mean().sqrt())

    make_old, make_new = (build, make_adam) if goes_back else (make_adam, build)
    old, switched, always = make_old(), make_new(), make_new()
    for optimizer in old, always:
        train(optimizer, gradients[:steps])
    switched.load_state_dict(convert_state(old.state_dict(), switched.param_groups))
    assert measure_steps(switched) == pytest.approx(measure_steps(always), rel=0.15)


@pytest.mark.parametrize(
    ("horizon", "unit"), [("steps", "steps"), ("short", "steps"), ("windows", "windows of 4 steps")]
)
def test_describe_horizon_names_the_unit(horizon, unit):
    assert describe_horizon({"horizon": horizon, "accum": 4}) == unit
