"""No optimizer, averaging method or gradient format moves a weight much further than its stock counterpart.

A float64 oracle follows the formula that it was given, so it cannot find a formula that divides by zero.
"""

from copy import deepcopy
from functools import cache, partial

import pytest
import torch
from torch import nn

from benchmarks.simulated_all_reduce import SimulatedAllReduce
from hf_decentral import AccumAdamW, averaging, decentralize, gossip
from hf_decentral.job.checkpoint.mean_state import average_states
from hf_decentral.optimizers import HORIZONS, algorithms, table
from hf_decentral.optimizers.conversion import convert_state, convert_state_loaded_into_adam
from hf_decentral.sync.allreduce.look_ahead import LookAhead
from hf_decentral.sync.codecs.gradients import formats
from hf_decentral.sync.gossip.consensus import average_optimizer_state
from hf_decentral.sync.transport import InMemoryTransport
from tests.processes import run

WORKERS, STEPS, LR = 4, 64, 1e-3
SMALL_MULTIPLE = 3
# Above the huge scale, a gradient's norm overflows float32, and stock clipping fails too.
SCALES = {"tiny": 1e-20, "unit": 1.0, "huge": 1e15}
DTYPES = {"float32": torch.float32, "bf16": torch.bfloat16}
EVERY_GRADIENT = pytest.mark.parametrize(
    ("scale", "dtype"),
    [
        pytest.param(scale, dtype, id=f"{scale_name}-{dtype_name}")
        for scale_name, scale in SCALES.items()
        for dtype_name, dtype in DTYPES.items()
    ],
)
IN_CI = pytest.mark.ci_cells("*unit-float32*", "*huge-bf16*")


@cache
def make_gradients(scale, dtype, shape=(16, 32)):
    """Return each step's gradients ``[workers, *shape]``, as an embedding's rows get them.

    The first half of the rows get six gradients, which often cancel, and otherwise zeros. Some get theirs at
    the start and some later, some on all workers and some on one. The other rows are noisy, rare or unused.
    """
    draw = torch.Generator().manual_seed(0)
    gradients = torch.zeros(STEPS, WORKERS, *shape)
    all_early, all_late, one_early, each_late, noisy, rare, constant, _unused = gradients.chunk(8, 2)
    bursts = torch.randint(-2, 3, all_early[:6].shape, generator=draw) / 2
    all_early[:6] = bursts[:, :1]
    all_late[18:24] = bursts[:, :1]
    one_early[:6, 0] = bursts[:, 0]
    each_late[16:22] = bursts
    noisy.normal_(generator=draw)
    rare.normal_(generator=draw).mul_(torch.rand(*rare.shape[:3], 1, generator=draw) < 0.03)
    constant[:20] = 1
    return (scale * gradients).to(dtype)


def make_weight(gradients):
    return nn.Parameter(torch.zeros_like(gradients[0]))


def measure_largest_move(optimizer, gradients):
    """Step along the gradients, and return how far a weight has come from zero at most."""
    (weight,) = optimizer.param_groups[0]["params"]
    moves = []
    for gradient in gradients:
        weight.grad = gradient.clone()
        optimizer.step()
        moves.append(weight.detach().abs().max())
    largest = torch.stack(moves).max()
    assert largest.isfinite()
    return float(largest)


@cache
def measure_stock_move(gradients, kind=torch.optim.AdamW):
    """Return the largest move of a stock optimizer, along the workers' mean or one worker's gradients."""
    rows = torch.cat([gradients, gradients.mean(1, keepdim=True)], 1).flatten(1, 2)
    return measure_largest_move(kind([make_weight(rows)], lr=LR, weight_decay=0.0), rows)


# Several methods keep SGD's momentum themselves.
HeavyBall = partial(torch.optim.SGD, momentum=0.9)
STOCK_OPTIMIZERS = {"sgd": HeavyBall, "muon": torch.optim.Muon}


@EVERY_GRADIENT
@pytest.mark.parametrize("name", table.OPTIMIZERS)
def test_optimizers(name, scale, dtype):
    gradients = make_gradients(scale, dtype)
    limit = SMALL_MULTIPLE * measure_stock_move(gradients, STOCK_OPTIMIZERS.get(name, torch.optim.AdamW))
    variants = [{}]
    if "horizon" in table.get_optimizer_argument_names(name):
        variants = [{"horizon": horizon, "accum": accum} for horizon in HORIZONS for accum in (1, 4, 16)]
    for settings in variants:
        optimizer = table.build(name, [make_weight(gradients[:, 0])], lr=LR, weight_decay=0.0, **settings)
        assert measure_largest_move(optimizer, gradients[:, 0]) <= limit, settings


@pytest.mark.parametrize(
    "betas", [(0.9, 0.95), (0.95, 0.95), (0.9, 0.8101), (0.9, 0.5), (0.0, 0.999)], ids=str
)
def test_our_variant_with_other_betas(betas):
    gradients = make_gradients(1.0, torch.float32)[:, 0]
    optimizer = AccumAdamW([make_weight(gradients)], LR, betas, weight_decay=0.0, horizon="short")
    assert measure_largest_move(optimizer, gradients) <= SMALL_MULTIPLE * STEPS * LR


def build_gossip(method, gradients):
    """Return gossip as a method's published algorithm runs it, and the stock optimizer to compare with.

    A method that takes any optimizer gets the one of ``--optim accumadam``.
    """
    rows = (row for row in algorithms.TABLE.values() if row.averaging.partition("(")[0] == method)
    row = next(rows, algorithms.Algorithm("", "", order="awc", averaging=method))
    settings = row.to_decentralize_kwargs("complete")
    weight = make_weight(gradients)
    if method in NEED_SGD:
        optimizer = torch.optim.SGD([weight], LR)
    else:
        optimizer = AccumAdamW([weight], LR, weight_decay=0.0, horizon="short")
    decentralize(optimizer, transport=InMemoryTransport(WORKERS), **settings)
    gossip(optimizer).loss = torch.ones(WORKERS)
    return optimizer, NEED_SGD.get(method, torch.optim.AdamW)


NEED_SGD = {
    **dict.fromkeys(["amsgrad", "dadam3", "qg_dadam"], torch.optim.AdamW),
    **dict.fromkeys(["dc_s3gd", "decentlam", "qg_dsgdm", "ssd_sgd"], HeavyBall),
}
# These published rules take longer steps by design. Nothing chooses them for a user, and their docs say so.
LONGER_STEPS = {
    "anytime": STEPS / 2,  # its steps grow with their number
    "qg_dadam": 10,  # it lacks Adam's factor 1 - beta1
}


@pytest.mark.slow
@IN_CI
@EVERY_GRADIENT
@pytest.mark.parametrize("method", averaging.names())
def test_averaging_methods(method, scale, dtype):
    gradients = make_gradients(scale, dtype)
    optimizer, stock = build_gossip(method, gradients)
    # This method normalizes its update, so tiny gradients move it as far as ordinary ones.
    compared = make_gradients(1.0, dtype) if method == "qg_dadam" else gradients
    limit = LONGER_STEPS.get(method, SMALL_MULTIPLE) * measure_stock_move(compared, stock)
    if method == "amsgrad":  # as published, it divides a first gradient by the root of `least`
        limit += SMALL_MULTIPLE * measure_stock_move(gradients, torch.optim.SGD) / 1e-6**0.5
    assert measure_largest_move(optimizer, gradients) <= limit


@pytest.mark.slow
@IN_CI
@EVERY_GRADIENT
@pytest.mark.parametrize("is_adapter", [False, True], ids=["matrix", "adapter"])
@pytest.mark.parametrize("name", formats.QUANTIZED)
def test_gradient_formats(name, is_adapter, scale, dtype):
    """The shapes are the smallest that the formats below 4 bits take."""
    key, shape = ("lora_A.weight", (8, 512)) if is_adapter else ("weight", (128, 128))
    gradients = make_gradients(scale, dtype, shape)
    averaged = gradients[:, :2].clone()
    simulator = SimulatedAllReduce(name, [(key, averaged[0])])
    for step in averaged:
        simulator.reduce_({key: step})
    optimizer = torch.optim.AdamW([make_weight(averaged[:, 0])], LR, weight_decay=0.0)
    look_ahead = LookAhead(optimizer, formats.resolve_look_ahead_setting(name, None))
    assert measure_largest_move(optimizer, averaged[:, 0]) <= SMALL_MULTIPLE * measure_stock_move(gradients)
    look_ahead.remove()


def start_training(horizon, gradients):
    """Return AccumAdam, or AdamW without a horizon, after these gradients."""
    kind = partial(AccumAdamW, horizon=horizon) if horizon else torch.optim.AdamW
    optimizer = kind([make_weight(gradients)], LR, weight_decay=0.0)
    measure_largest_move(optimizer, gradients)
    return optimizer


def check_continuation(optimizer, state, gradients):
    """Check that a loaded state moves no weight far, although no further gradient arrives."""
    optimizer.load_state_dict(state)
    convert_state_loaded_into_adam(optimizer)
    zeros = torch.zeros_like(gradients[:, 0])
    assert measure_largest_move(optimizer, zeros) <= SMALL_MULTIPLE * measure_stock_move(gradients)


# Some rows have their first gradients in steps 19 to 24, and windows end after steps 20 and 24.
SAVED_STEPS = pytest.mark.parametrize("steps", [2, 19, 20, 22, 24])
SWITCHES = [(horizon, None) for horizon in HORIZONS] + [(None, horizon) for horizon in HORIZONS]


@SAVED_STEPS
@pytest.mark.parametrize("dtype", DTYPES.values(), ids=DTYPES)
@pytest.mark.parametrize(("before", "after"), SWITCHES)
def test_conversions_to_and_from_adamw(before, after, dtype, steps):
    gradients = make_gradients(1.0, dtype)
    saved = start_training(before, gradients[:steps, 0]).state_dict()
    for noise in (1 / 16, 16):
        resumed = start_training(after, 0 * gradients[:1, 0])
        check_continuation(resumed, convert_state(saved, resumed.param_groups, noise), gradients)


@SAVED_STEPS
def test_a_script_that_loads_our_state_into_adamw_by_itself(steps):
    gradients = make_gradients(1.0, torch.float32)
    saved = start_training("short", gradients[:steps, 0]).state_dict()
    check_continuation(start_training(None, 0 * gradients[:1, 0]), deepcopy(saved), gradients)


@SAVED_STEPS
@pytest.mark.parametrize("horizon", [None, *HORIZONS])
def test_the_mean_of_the_workers_saved_states(horizon, steps):
    gradients = make_gradients(1.0, torch.float32)
    states = [start_training(horizon, rows).state_dict() for rows in gradients[:steps].unbind(1)]
    (mean,) = average_states(states[:1], [[[state]] for state in states])
    check_continuation(start_training(horizon, 0 * gradients[:1, 0]), mean, gradients)


def switch_to_all_reduce(rank):
    """Return the squared step of Adam after the switch, where all workers had the same constant gradient."""
    optimizer = torch.optim.AdamW([nn.Parameter(torch.zeros(3))], LR, (0.9, 0.95))
    decentralize(optimizer, "complete")
    measure_largest_move(optimizer, torch.ones(100, 3))
    handle = gossip(optimizer)
    average_optimizer_state(optimizer, handle.transport)
    handle.remove()
    (state,) = optimizer.state.values()
    return float((state["exp_avg"] ** 2 / state["exp_avg_sq"]).max())


@pytest.mark.processes
def test_a_switch_to_all_reduce_keeps_adams_bound():
    bound = 0.1**2 / (0.05 * (1 - 0.9**2 / 0.95))
    assert run(2, switch_to_all_reduce) == pytest.approx([bound, bound], rel=1e-5)


class NormalizesFirst(torch.optim.Optimizer):
    """Keeps the momentum of normalized gradients, as LaProp and ADOPT do, so Adam's bound does not apply."""

    def __init__(self, params):
        super().__init__(params, {"lr": LR, "betas": (0.9, 0.999)})
        for p in params:
            self.state[p] = {"exp_avg": torch.full_like(p, 0.5), "exp_avg_sq": torch.full_like(p, 1e-8)}


def test_a_switch_to_all_reduce_never_raises_a_second_moment_above_the_workers_mean():
    optimizer = NormalizesFirst([nn.Parameter(torch.zeros(3))])
    decentralize(optimizer, "complete")
    average_optimizer_state(optimizer, gossip(optimizer).transport)
    (state,) = optimizer.state.values()
    assert state["exp_avg_sq"].tolist() == pytest.approx([1e-8] * 3)
