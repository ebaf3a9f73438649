"""Gradients and events on which a quantized All-Reduce can train something else than stock DDP or FSDP2."""

import io
import os
from functools import cache
from itertools import product

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.errors import CheckpointError, ParameterError, PeerLost
from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
from hf_decentral.sync.codecs.gradients.formats import QUANTIZED
from tests.cells import mark_exhaustive
from tests.processes import outcomes
from tests.sync.allreduce.given_gradients import SIDE, SQUARE, Given, mean_of, noise, wrapped
from tests.sync.launches import run_among

# With a fixed k, since the default would depend on this machine's load.
CODES = {name.replace("subbit", "subbit(32)"): bits for name, bits in QUANTIZED.items()}
IN_CI = ["int4", "split", "int1"]
FURTHER = [code for code in CODES if code not in IN_CI]
pytestmark = [pytest.mark.processes, pytest.mark.parametrize("code", mark_exhaustive(CODES, FURTHER))]


def get_group(code):
    """Return the formats that share a launch with this one."""
    return IN_CI if code in IN_CI else FURTHER


def spectral(seed):
    """A few strong directions above noise, as gradients have; one step in one bit carries them well."""
    return noise(seed, SIDE, 2) @ noise(seed, 2, SIDE) + noise(seed) / 10


def probe(code):
    return noise if CODES[code] >= 4 else spectral


def small_beside_large(rank, code):
    pair = torch.tensor([1.0, 0.001])
    columns = pair.repeat(SIDE, SIDE // 2)
    gradients = pair, columns, columns.T, columns * columns.T, pair.repeat(SIDE, 64, 2, 1)
    model, _ = wrapped(code, Given(*(g.shape for g in gradients)))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1, eps=1e-12)
    for _ in range(10):
        mean_of(model, *gradients)
        optimizer.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def test_small_gradients_beside_large_ones_are_trained(code):
    tolerance = 0.1 if code == "split" else 0.01  # its signs add noise even to these exact factors
    for weights in run_among(get_group(code), 2, small_beside_large, code):
        torch.testing.assert_close(weights, -torch.ones_like(weights), rtol=tolerance, atol=0)


@cache
def error_of_light_outputs(rank, code, outputs, steps, light=0.01):
    torch.manual_seed(0)
    layer, truth = nn.Linear(32, outputs), noise(0, 32, outputs) / 4
    model = wrapped(code, layer)[0] if code else DistributedDataParallel(layer)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    for step in range(steps):
        x = noise(1 + 2 * step + rank, 32, 32)
        optimizer.zero_grad()
        ((model(x) - x @ truth).square().view(-1, 2) * torch.tensor([1.0, light])).mean().backward()
        optimizer.step()
    return (layer.weight.T - truth)[:, 1::2].square().mean().item()


def light_outputs(rank, code, outputs):
    # All outputs lag behind DDP here; light ones must not lag more.
    if (CODES[code] < 1 or code == "split") and outputs == 512:
        return [error_of_light_outputs(rank, code, outputs, 30, light) for light in (1.0, 0.01)]
    steps = 60 if (code, outputs) == ("int1", 512) else 30  # one bit lags at first; small layers get four
    return [error_of_light_outputs(rank, used, outputs, steps) for used in (None, code)]


OUTPUTS = 2, 64, 512


@pytest.mark.exhaustive
@pytest.mark.parametrize("outputs", OUTPUTS)
def test_outputs_with_a_light_loss_are_fitted(code, outputs):
    stock, ours = run_among(product(get_group(code), OUTPUTS), 2, light_outputs, code, outputs)[0]
    assert ours == pytest.approx(stock, rel=0.1)


@cache
def get_mesh():
    return init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))


def sharded(code, *shapes):
    mesh = get_mesh()
    model = fully_shard(Given(*shapes), mesh=mesh["shard"])
    coded = QuantizedAllReduce(code, mesh=mesh["replicate"])
    coded.attach(model)
    return model, coded


def in_turns(rank, code):
    model, coded = sharded(code, SQUARE, SQUARE)
    for _ in range(2):
        mean_of(model, 100 * noise(0), None)
        before = coded.state_dict()
        second = mean_of(model, None, probe(code)(1))[1].full_tensor()
    after = coded.state_dict()
    model.set_requires_all_reduce(False)
    mean_of(model, noise(0), None)
    model.set_requires_all_reduce(True)
    with pytest.raises(ParameterError, match="weights.0"):  # or it would land in the next step
        mean_of(model, None, noise(1))
    return second, before, after


def test_residuals_of_a_sharded_module_belong_to_their_parameters(code):
    for second, before, after in run_among(get_group(code), 4, in_turns, code):
        assert abs(second.norm() / probe(code)(1).norm() - 1) < 0.03
        assert before["weights.0"].any() and torch.equal(before["weights.0"], after["weights.0"])


def experts_in_turns(rank, code):
    """A shared matrix goes with a strong and a weak expert in turns; then the weak one has a spike."""
    model, coded = sharded(code, SQUARE, SQUARE, SQUARE)
    missing, entries = 0, []
    for step in range(3):
        mean_of(model, noise(9), 100 * noise(step), None)
        mean = mean_of(model, noise(9), None, noise(step))[2]
        missing += noise(step).chunk(2)[rank % 2] - mean.to_local()
        entries.append(len(coded.state_dict()))
    lost = missing.flatten() - coded.state_dict()["weights.2"]
    mean_of(model, noise(9), None, 1000 * noise(4))
    following = mean_of(model, None, None, probe(code)(5))[2].full_tensor()
    mean_of(model, noise(9), None, noise(6))
    return lost, following.norm() / probe(code)(5).norm(), {*entries, len(coded.state_dict())}


def test_spikes_are_judged_per_parameter_when_the_layout_changes(code):
    lost, ratios, entries = zip(*run_among(get_group(code), 4, experts_in_turns, code), strict=True)
    assert ratios == pytest.approx([1] * 4, rel=0.03)
    assert all((lost[shard] + lost[shard + 2]).abs().max() < 1e-4 for shard in (0, 1))
    assert all(len(counts) == 1 for counts in entries)


def after_overflow(rank, code, shards):
    """The overflow is in a vector, and in one shard of it; the matrix is finite and of the usual size."""
    shapes = SQUARE, (4,)
    model, idle = ((sharded(code, *shapes) if shards else wrapped(code, Given(*shapes)))[0] for _ in range(2))
    spoilt = torch.tensor([7000, 200, 0, torch.inf if rank == 1 else 0])
    steps = [(noise(rank), torch.zeros(4)), (noise(9), spoilt), (noise(rank), torch.zeros(4))]
    for _ in range(2):  # a message may depend on the step's number
        mean_of(idle, *map(torch.zeros, shapes))
    means = [mean_of(idle, *steps[0]), *[mean_of(model, *step) for step in steps][1:]]
    return [[g.full_tensor() if shards else g for g in mean] for mean in means]


@pytest.mark.parametrize("shards", [False, True])
def test_nothing_of_a_skipped_step_comes_back(code, shards):
    cases = product(get_group(code), [shards])
    for first, skipped, following in run_among(cases, 4 if shards else 2, after_overflow, code, shards):
        assert not skipped[1].isfinite().all()
        torch.testing.assert_close(following, first, rtol=0, atol=0)


def after_spike(rank, code, factor):
    """The spike is in a small matrix that shares its piece with a large one."""
    model, _ = wrapped(code, Given(SQUARE, (448, 512)))
    large = noise(7, 448, 512)
    usual = probe(code)
    mean_of(model, noise(rank) * factor if rank == 1 else usual(rank), large)
    return [mean_of(model, usual(step), large)[0].norm() / usual(step).norm() for step in (2, 3)]


# The residual of a gradient up to five times as large is kept, which adds up to 15 % to the norm.
SPIKES = {30: 0.15, 1000: 0.03}


@pytest.mark.parametrize(("factor", "tolerance"), SPIKES.items())
def test_a_spike_on_one_worker_does_not_come_back(code, factor, tolerance):
    ratios = run_among(product(get_group(code), SPIKES), 2, after_spike, code, factor)[0]
    assert ratios == pytest.approx([1, 1], rel=tolerance)


def peaked_in_turns(rank, code):
    model, coded = wrapped(code, Given((128, 128), (128, 128)), find_unused_parameters=True)
    gradient, total = torch.eye(128) + 0.005, 0
    for step in range(60):
        total += mean_of(model, gradient, None)[0]
        if step < 3 or step % 10 == 9:
            mean_of(model, None, gradient)
    return 60 * gradient - total, coded.state_dict()["weights.0"].view_as(total)


@pytest.mark.exhaustive
def test_residuals_build_up_beside_peaks_and_while_a_parameter_is_unused(code):
    (missing, one), (_, other) = run_among(get_group(code), 2, peaked_in_turns, code)
    torch.testing.assert_close(missing, (one + other) / 2, rtol=0, atol=1e-3)
    if CODES[code] >= 4:
        assert missing.abs().max() < 0.08  # half a step; each entry sums to 0.3
    else:
        assert missing.diagonal().mean() < 32  # a message carries 4 of a tile's 64 peaks in a step


def unusual(rank, code):
    frozen = DistributedDataParallel(Given(SQUARE, SQUARE), find_unused_parameters=True)
    frozen.module.weights[1].requires_grad_(False)
    coded = QuantizedAllReduce(code)
    with pytest.raises(ParameterError, match="group of 1"):
        coded.attach(
            DistributedDataParallel(Given((2,)), process_group=torch.distributed.new_subgroups(1)[0])
        )
    coded.attach(frozen)
    means = [mean_of(frozen, probe(code)(rank), None)[0] for _ in range(2)]
    coded.sent_bytes = 0
    assert coded.sent_bytes == 0
    model, _ = wrapped(code, nn.Linear(*SQUARE, dtype=torch.complex64))
    (model(torch.eye(SIDE) + 0j).imag * probe(code)(rank).T).sum().backward()
    return [*means, model.module.weight.grad.imag.clone()]


def test_parameters_frozen_after_wrapping_and_complex_ones(code):
    exact = (probe(code)(0) + probe(code)(1)) / 2
    for one, other in zip(*run_among(get_group(code), 2, unusual, code), strict=True):
        assert torch.equal(one, other) and (one - exact).norm() < 0.25 * exact.norm()


def resumed(rank, code):
    shapes = (600, 500), (7,), (70, 90), (8, 300), (500, 600)
    steps = [[noise(10 * step + rank, *shape) for shape in shapes] for step in range(3)]
    steps[1][0] *= 100  # the checkpoint follows a spike
    model, coded = wrapped(code, Given(*shapes), [0, 0, 1, 1], bucket_cap_mb=0.01)
    again, loaded = wrapped(code, Given(*shapes), [0, 0, 1, 1])
    for step in steps[:2]:
        mean_of(model, *step)
    loaded.load_state_dict(coded.state_dict())
    return all(map(torch.equal, mean_of(model, *steps[2]), mean_of(again, *steps[2])))


def test_resume_is_bitwise_whatever_the_buckets(code):
    assert all(run_among(get_group(code), 4, resumed, code))


def foreign_residuals(rank, code):
    model, coded = wrapped(code, Given(SQUARE, (5,)), [0, 0, 1, 1])
    with pytest.raises(CheckpointError, match="weights.1"):
        coded.load_state_dict({"weights.1": torch.ones(6)})
    coded.load_state_dict({"weights.0": torch.full((SIDE**2,), 0.01), "weights.1": torch.ones(5)})
    matrix, vector = mean_of(model, noise(0), torch.zeros(5))
    return matrix + coded.state_dict()["weights.0"].view(SQUARE), vector


def test_residuals_of_another_layout_are_sent_whole(code):
    """The second checkpoint format has residuals of vectors, and divides a host's sum in another way."""
    matrices, vectors = zip(*run_among(get_group(code), 4, foreign_residuals, code), strict=True)
    torch.testing.assert_close(sum(matrices) / 4, noise(0) + 0.01)
    assert vectors[0].tolist() == [1] * 5


def abandoned(rank, code):
    model, _ = wrapped(code, Given(SQUARE))
    for _ in range(2):
        mean_of(model, noise(0))
    torch.distributed.barrier()
    if rank == 1:
        os._exit(0)
    with pytest.raises(PeerLost) as error:
        mean_of(model, noise(0))
    return error.value.workers


@pytest.mark.ci_cells("int4")
def test_a_lost_worker_is_named(code):
    survivor = outcomes(2, abandoned, code)[0]
    assert survivor.value == (1,), survivor.error


def saved_and_closed(rank, code):
    model, coded = wrapped(code, Given(SQUARE))
    mean_of(model, noise(rank))
    torch.save(model, file := io.BytesIO())
    copy = torch.load(io.BytesIO(file.getvalue()), weights_only=False)
    coded.close()
    with pytest.raises(ParameterError, match="closed"):
        mean_of(model, noise(rank))
    return mean_of(copy, noise(rank))[0], coded.waited_seconds


def test_the_wrapper_can_be_saved_and_a_closed_one_refuses_to_train(code):
    mean, waited = run_among(get_group(code), 2, saved_and_closed, code)[0]
    torch.testing.assert_close(mean, (noise(0) + noise(1)) / 2)
    assert waited > 0
