"""The format ``split`` in the simulator: its float64 oracle, and what becomes of each part of a gradient."""

import pytest
import torch

from benchmarks.simulated_all_reduce import SimulatedAllReduce, simulate_collectives
from hf_decentral.sync.codecs.gradients.formats import build_format
from hf_decentral.sync.codecs.gradients.tiles import split_gradients_into_chunks

SHAPES = {"wide": (128, 384), "odd": (131, 190), "thin": (2, 1024), "bias": (128,)}
HOSTS = pytest.mark.parametrize("hosts", [2, 3, 4])


def draw(hosts, step, shapes=SHAPES):
    seed = torch.Generator().manual_seed(step)
    return {name: torch.randn(hosts, *shape, generator=seed) for name, shape in shapes.items()}


def build(hosts, shapes=SHAPES):
    return SimulatedAllReduce("split", draw(hosts, 0, shapes).items())


def average(simulator, gradients):
    copies = {name: gradient.clone() for name, gradient in gradients.items()}
    simulator.reduce_(copies)
    for mean in copies.values():
        torch.testing.assert_close(mean, mean[:1].expand_as(mean), rtol=0, atol=0, equal_nan=True)
    return {name: mean[0] for name, mean in copies.items()}


def read_mean_residual(simulator, name):
    return (
        torch.stack([worker.copy_residuals()[name] for worker in simulator.workers])
        .mean(0)
        .view(SHAPES[name])
    )


def compute_signs(tiles):
    """Return the scaled signs of tiles without zeros, in float64."""
    sizes = tiles.double().abs()
    rows = sizes.mean(2, keepdim=True)
    return tiles.sign() * rows.bfloat16().double() * (sizes / rows).mean(1, keepdim=True).bfloat16().double()


def test_signs_are_those_of_the_oracle_and_keep_lines_of_zeros():
    codec = build_format("split").make_quantizer(128, 384, torch.device("cpu"))
    tiles = draw(3, 0)["wide"]
    message = codec.encode_signs(tiles)
    assert 8 * message.shape[1] == build_format("split").count_residual_bits(128, 384)
    assert torch.equal(codec.add_signs_(torch.zeros_like(tiles), message).double(), compute_signs(tiles))
    tiles[:, 5] = tiles[:, :, 7] = 0
    assert torch.equal(codec.add_signs_(torch.zeros_like(tiles), codec.encode_signs(tiles)) == 0, tiles == 0)


@HOSTS
def test_a_mean_is_subbits_plus_the_signs_of_the_residuals(hosts):
    """The oracle moves the signs out of the residuals of subbit(32), which has an oracle of its own."""
    shapes = {"wide": (192, 384)}
    ours, first = build(hosts, shapes), SimulatedAllReduce("subbit(32)", draw(hosts, 0, shapes).items())
    assert torch.equal(*(average(x, draw(hosts, 0, shapes))["wide"] for x in (ours, first)))
    (chunk,), states = first.workers[0].chunks, [worker.copy_residuals() for worker in first.workers]
    rests = torch.stack([chunk.pack_into_tiles(state, torch.float64) for state in states])
    total = torch.zeros_like(rests[0])
    for owner, shard in enumerate(torch.arange(len(total)).chunk(hosts)):
        for sender in [*(host for host in range(hosts) if host != owner), owner]:
            rests[sender, shard] -= (signs := compute_signs(rests[sender, shard]))
            (total if hosts == 2 or sender == owner else rests[owner])[shard] += signs
    for worker, state, rest in zip(first.workers, states, rests, strict=True):
        chunk.unpack_from_tiles(rest, state)
        worker.load_residuals(state)
    mean, leading = (average(x, draw(hosts, 1, shapes))["wide"].flatten() for x in (ours, first))
    late = chunk.pack_into_tiles({"wide": mean - leading}, torch.float64)
    errors = (late - total / hosts).norm(dim=(1, 2)) / late.norm(dim=(1, 2))
    assert errors.median() < 1e-5 and errors.max() < 0.1  # float32 may round one of a tile's scales otherwise


@HOSTS
def test_nothing_is_lost_and_a_parameter_without_gradient_gets_none(hosts):
    simulator, missing = build(hosts), dict.fromkeys(SHAPES, 0)
    for step in range(12):
        gradients = draw(hosts, step)
        gradients["odd"] *= step % 3 == 0
        gradients["wide"][0] *= step % 2
        means = average(simulator, gradients)
        assert means["odd"].any() == (step % 3 == 0)
        missing = {name: missing[name] + gradients[name].double().mean(0) - means[name] for name in SHAPES}
    for name in SHAPES:
        torch.testing.assert_close(
            missing[name].float(), read_mean_residual(simulator, name), rtol=0, atol=1e-5
        )


@pytest.mark.ci_cells("2", "3")
@HOSTS
def test_residuals_stay_bounded(hosts):
    simulator = build(hosts)
    for step in range(60):
        average(simulator, gradients := draw(hosts, step))
    assert read_mean_residual(simulator, "wide").norm() < 3 * gradients["wide"].mean(0).norm()


@HOSTS
@pytest.mark.parametrize("factor", [1e4, float("inf")])
def test_a_spike_or_an_overflow_reaches_only_its_step(hosts, factor):
    simulator = build(hosts)
    for step in range(5):
        gradients = draw(hosts, step)
        gradients["wide"][1] *= factor if step == 1 else 1
        assert (average(simulator, gradients)["wide"].std() < 2) == (step != 1)


@HOSTS
def test_a_state_that_is_saved_after_the_signs_were_sent_resumes_exactly(hosts):
    whole, resumed = build(hosts), build(hosts)
    average(whole, draw(hosts, 0))
    for chunk in whole.workers[0].list_residual_chunks():
        simulate_collectives([worker.iter_residual_collectives(chunk) for worker in whole.workers])
    for saved, worker in zip(whole.workers, resumed.workers, strict=True):
        worker.load_residuals(saved.copy_residuals())
        worker.turn = saved.turn
    undisturbed = build(hosts)
    average(undisturbed, draw(hosts, 0))
    torch.testing.assert_close(*(average(x, draw(hosts, 1)) for x in (undisturbed, resumed)), rtol=0, atol=0)


def test_an_adapter_is_sent_as_in_subbit_idle():
    shapes = {"q.lora_A.weight": (8, 512), "q.lora_B.weight": (512, 8)}
    both = build(2, shapes), SimulatedAllReduce("subbit-idle", draw(2, 0, shapes).items())
    for step in range(3):
        torch.testing.assert_close(*(average(x, draw(2, step, shapes)) for x in both), rtol=0, atol=0)


@pytest.mark.parametrize("hosts", [2, 4, 8])
def test_bits_of_an_eighth_of_a_large_models_layers(hosts):
    layer = [(512, 4096), (128, 4096), (128, 4096), (512, 4096), (1792, 4096), (1792, 4096), (512, 14336)]
    shapes = {str(index): shape for index, shape in enumerate(4 * layer)}
    chunks = split_gradients_into_chunks(shapes, 1 << 25, hosts, build_format("split"))
    numel = 4 * sum(height * width for height, width in layer)
    assert sum(chunk.message_bits for chunk in chunks) < 0.2 * numel
    assert sum(chunk.residual_bits for chunk in chunks) < 1.2 * numel
