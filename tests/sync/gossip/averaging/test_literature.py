"""Algorithms by name against float64 oracles, written in the papers' own variables."""

import numpy as np
import pytest
import torch

from hf_decentral import averaging, decentralize, topology
from hf_decentral.errors import MismatchError, SettingsError
from hf_decentral.optimizers import algorithms
from hf_decentral.sync.transport import InMemoryTransport
from tests.sync.gossip.averaging.rounding import rounded

N, SIZE = 8, 32
CURVATURE, CENTRE = np.random.default_rng(0).uniform(0.2, 1, (2, N, SIZE))
RING = topology.build("ring", N)(0).matrix().numpy()
RATES = [(t, 0.05 * 0.97**t) for t in range(1, 36)]  # a schedule exposes a stale rate


def g(x):
    return CURVATURE * (x - CENTRE)


def engine(name, rates=RATES, gradient=g):
    algorithm = algorithms.build(name).with_settings(averaging="dadam3(0.5)" if name == "dadam3" else None)
    x = torch.ones(N, SIZE, dtype=torch.float64, requires_grad=True)
    optimizer = decentralize(
        torch.optim.SGD([x]), transport=InMemoryTransport(N), **algorithm.to_decentralize_kwargs("ring")
    )
    for _, lr in rates:
        optimizer.param_groups[0]["lr"] = lr
        x.grad = torch.from_numpy(gradient(x.detach().numpy()))
        optimizer.step()
        yield x.detach().numpy().copy()


def od_sgd(x):
    z = x[0]
    for _, lr in RATES:
        x, z = z - lr * g(x), z - lr * g(x).mean(0)
        yield x


def ssd_sgd(x):
    z = p = x[0]
    for t, lr in RATES:
        own = g(x)
        if t % 5 == 0:
            x = p = z
        x, z = x - lr * (own + 0.5 * (p - x)), z - lr * own.mean(0)
        yield x


def lasgd(x):
    snapshot = x
    for t, lr in RATES:
        x = x - lr * g(x)
        if t % 4 == 3:
            x = snapshot = snapshot.mean(0) + x - snapshot
        yield x


def dasgd(x):
    for t, lr in RATES:
        sent, x = x, x - lr * g(x)
        if t % 4 == 1 and t > 1:
            x = 0.25 * x + 0.75 * sent.mean(0)
        yield x


def dreamddp(x):
    for t, lr in RATES:
        x = x - lr * g(x)
        part = np.split(x, 4, 1)[(t - 1) % 4]
        part[:] = part.mean(0)
        yield x


def overlap_local_sgd(x):
    z, v = x[0], 0
    for t, lr in RATES:
        x = x - lr * g(x)
        if t % 2 == 0:
            x = 0.4 * x + 0.6 * z if t > 2 else x
            v = 0.7 * v + x.mean(0) - z
            z = z + v
        yield x


def palsgd(x):
    anchor, v = x, 0
    for t, lr in RATES:
        x = x - lr * g(x)
        x = x - lr * 0.5 * (x - anchor)
        if t % 16 == 0:
            delta = anchor - x.mean(0)
            v = 0.9 * v + delta
            x = anchor = anchor - 0.7 * (delta + 0.9 * v)
        yield x


def sesgd(x):
    rounds = topology.build("random_groups", N)
    for t, lr in RATES:
        x = x - lr * g(x)
        for group in map(list, rounds(t - 1).groups):
            x[group] = x[group].sum(0) / 4
        yield x


def quantimed(x):
    for t, lr in RATES:
        q = np.stack([rounded(row, (t - 1) * N + i) for i, row in enumerate(x)])
        x = (0.5 + 0.5 / 3) * x + 0.5 * (RING - np.eye(N) / 3) @ q - lr * g(x)
        yield x


def anytime_sgd(x):
    w = x
    for t, lr in RATES:
        w = w - lr * t * g(x)
        x, w = RING @ (x + 2 / (t + 1) * (w - x)), RING @ w
        yield x


def dposg(x):
    y = x
    for _, lr in RATES:
        y = RING @ (y - lr * g(x))
        x = y - lr * g(x)
        yield x


def dadam3(x):
    y, m, v, s = x, 0, 0, 0
    for _, lr in RATES:
        m, v = 0.5 * m + 0.5 * g(x), 0.99 * v + 0.01 * g(x) ** 2
        s = 0.1 * s + 0.9 * np.maximum(s, v)
        step = lr * m / (np.sqrt(s) + 1e-8)
        y = RING @ (y - step)
        x = y - step
        yield x


LATE_OR_ANCHORED = [od_sgd, ssd_sgd, lasgd, dasgd, dreamddp, overlap_local_sgd, palsgd]


@pytest.mark.parametrize("oracle", [*LATE_OR_ANCHORED, sesgd, quantimed, anytime_sgd, dposg, dadam3])
def test_every_iterate_matches_the_oracle(oracle):
    found, expected = list(engine(oracle.__name__)), list(oracle(np.ones((N, SIZE))))
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize("how", ["no gradient", "NaN", "maximize"])
def test_the_mean_of_ssd_sgd_moves_by_true_gradients_only(how):
    x = torch.zeros(N, 1, dtype=torch.float64, requires_grad=True)
    optimizer = torch.optim.SGD([x], lr=0.1, maximize=how == "maximize")
    decentralize(
        optimizer,
        transport=InMemoryTransport(N),
        **algorithms.build("ssd_sgd").to_decentralize_kwargs("ring"),
    )
    later = {"no gradient": None, "NaN": torch.nan, "maximize": 0.0}[how]
    for value in [1.0, *[later] * 4]:
        x.grad = None if value is None else torch.full_like(x, value)
        optimizer.step()
    np.testing.assert_allclose(x.detach(), 0.1 if how == "maximize" else -0.1, rtol=1e-12)


def test_dreamddp_with_more_fragments_still_takes_the_whole_mean():
    x = torch.zeros(N, SIZE, dtype=torch.float64, requires_grad=True)
    how = algorithms.build("dreamddp").with_settings(averaging="blend(8)").to_decentralize_kwargs("ring")
    optimizer = decentralize(torch.optim.SGD([x], lr=1), transport=InMemoryTransport(N), **how)
    x.grad = -torch.from_numpy(CENTRE)
    optimizer.step()
    np.testing.assert_allclose(x.detach()[0], [*CENTRE.mean(0)[:4], *CENTRE[0, 4:]], rtol=1e-12)


def test_anytime_sgd_on_a_parabola():
    found = [x[0, 0] for x in engine("anytime_sgd", enumerate([0.1] * 3), np.copy)]
    assert found == pytest.approx([0.9, 0.78, 0.633])


@pytest.mark.parametrize(("name", "factor"), [("dpsgd", 1.01), ("dposg", (1 + 0.96**0.5) / 2)])
def test_growth_per_step_in_a_bilinear_game(name, factor):
    *_, before, last = engine(name, enumerate([0.1] * 20), lambda x: np.hstack([x[:, 16:], -x[:, :16]]))
    assert (last**2).sum() / (before**2).sum() == pytest.approx(factor, abs=1e-12)


@pytest.mark.parametrize(("bits", "top"), [(4, 7), (8, 127)])
def test_random_rounding_is_unbiased(bits, top):
    values = np.array([top, -top, 0.3, -2.8])
    errors = rounded(np.tile(values, 10_000), 0, bits).reshape(-1, 4) - values
    assert np.abs(errors).max() < 1 and np.abs(errors.mean(0)).max() < 0.02


def test_random_groups_leave_a_known_share_of_the_spread():
    x = torch.arange(6.0, dtype=torch.float64)
    draws = [r for seed in range(100) for r in topology.build("random_groups(3)", 6, seed=seed).rounds()]
    assert np.mean([(r.matrix() @ x).var() / x.var() for r in draws]) == pytest.approx(0.2, abs=0.03)
    assert sorted(map(len, topology.build("random_groups(3)", 10)(0).groups)) == [3, 3, 4]
    with pytest.raises(SettingsError, match="random_matching"):
        topology.build("random_groups(2)", 6)


@pytest.mark.parametrize(
    ("method", "setting"),
    [
        ("blend(0)", "fragments"),
        ("blend(1, 1)", "keep"),
        ("pullback(0)", "alpha"),
        ("pullback(0.5, 1)", "beta"),
        ("palsgd(-1)", "eta"),
        ("ssd_sgd(-1)", "b="),
        ("quantimed(3)", "bits"),
        ("quantimed(8, 2)", "epsilon"),
        ("anytime(3)", "power"),
        ("dadam3(0, 0.9, 1)", "beta3"),
    ],
)
def test_bad_settings_are_refused(method, setting):
    with pytest.raises(SettingsError, match=setting):
        averaging.build(method)


@pytest.mark.parametrize(
    ("given", "meant"),
    [
        ("blend", "blend(1, 0.25)"),
        ("blend(2); *.bias: own", "blend(2, 0.25); *.bias: own"),
        ("blend(2,0)", "blend(2,0)"),
    ],
)
def test_arguments_that_are_left_out_are_the_algorithms_own(given, meant):
    assert algorithms.build("dasgd").with_settings(averaging=given).averaging == meant


def test_spaces_in_a_method_do_not_make_it_another_one_on_resume():
    def optimizer(method):
        x = torch.ones(N, SIZE, requires_grad=True)
        return decentralize(
            torch.optim.SGD([x]), "complete", order="atc", averaging=method, transport=InMemoryTransport(N)
        )

    saved = optimizer("blend(1, 0.25)").state_dict()
    optimizer("blend(1,0.25)").load_state_dict(saved)
    with pytest.raises(MismatchError, match="averaging"):
        optimizer("blend(1, 0.5)").load_state_dict(saved)
