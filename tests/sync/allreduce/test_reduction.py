"""The arithmetic of the quantized mean, on workers in one process."""

import math
import random

import pytest
import torch

from benchmarks.simulated_all_reduce import SimulatedAllReduce
from hf_decentral.errors import SettingsError
from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.codecs.gradients.formats import QUANTIZED, build_format
from hf_decentral.sync.codecs.gradients.tiles import compute_bits_per_element, split_gradients_into_chunks
from hf_decentral.sync.transport.collectives import WorkerPosition
from tests.sync.allreduce.given_gradients import noise


def rounded(tile, bits):
    """One tile after quantization, in float64."""
    rows = tile.abs().amax(1, keepdim=True)
    columns = (tile / rows).abs().amax(0) / {4: 7, 8: 126}[bits]
    step = rows.bfloat16().double() * columns.bfloat16().double()
    return (tile / step).round() * step


@pytest.mark.parametrize("code", ["int4", "int8"])
def test_it_follows_the_float64_oracle(code):
    """Three workers, of which each owns one square of the matrix."""
    simulated = SimulatedAllReduce(code, [("w", torch.empty(3, 72, 24))])
    assert simulated.workers[0].chunks[0].shape == (3, 24, 24)
    residuals = torch.zeros(3, 3, 24, 24, dtype=torch.float64)  # worker, owner
    for step in range(4):
        gradients = noise(step, 3, 72, 24)
        residuals += gradients.view_as(residuals)
        expected = []
        for owner in range(3):
            for worker in {0, 1, 2} - {owner}:
                sent = rounded(residuals[worker, owner], QUANTIZED[code])
                residuals[worker, owner] -= sent
                residuals[owner, owner] += sent
            expected.append(rounded(residuals[owner, owner], QUANTIZED[code]))
            residuals[owner, owner] -= expected[-1]
        simulated.reduce_({"w": gradients})
        torch.testing.assert_close(gradients[0].double(), torch.cat(expected) / 3, rtol=1e-6, atol=0)


@pytest.mark.parametrize("code", ["int4", "int8"])
def test_two_hosts_follow_the_float64_oracle_of_one_hop(code):
    simulated = SimulatedAllReduce(code, [("w", torch.empty(2, 64, 32))])
    assert simulated.workers[0].chunks[0].shape == (2, 32, 32)
    residuals = torch.zeros(4, 32, 32, dtype=torch.float64)  # two tiles of each worker
    for step in range(4):
        gradients = noise(step, 2, 64, 32)
        residuals += gradients.view_as(residuals)
        sent = torch.stack([rounded(tile, QUANTIZED[code]) for tile in residuals])
        residuals -= sent
        simulated.reduce_({"w": gradients})
        assert torch.equal(gradients[1], sent.view(2, 64, 32).mean(0).float())
        kept = torch.cat([worker.copy_residuals()["w"] for worker in simulated.workers])
        torch.testing.assert_close(kept.double(), residuals.flatten(), rtol=0, atol=1e-5)


@pytest.mark.parametrize("bits", [1, 4])
def test_two_hosts_send_each_chunk_once(bits):
    reducer = QuantizedReducer(
        {"w": (256, 256), "b": (8,)}, build_format(f"int{bits}"), WorkerPosition(1, 2), torch.device("cpu")
    )
    gradients = {"w": noise(0, 256 * 256), "b": noise(1, 8)}
    for chunk in reducer.chunks:
        collectives = reducer.iter_all_reduce_collectives(chunk, gradients)
        request = next(collectives)
        assert request.hop.is_gather and 8 * request.tensor.nbytes == chunk.message_bits
        with pytest.raises(StopIteration):
            collectives.send(torch.cat([request.tensor] * 2))


def shapes_of(seed):
    draw = random.Random(seed)
    sides = [[1, 2, 7, 64, 129, 300]] * 2 + [[0, 1, 3, 3]] * 2
    return {
        str(k): [draw.choice(side) for side in sides[: draw.choice([0, 1, 2, 2, 2, 4])]] for k in range(8)
    }


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize("bits", [1, 4])
def test_tiles_hold_every_number_once(seed, bits):
    shapes, workers = shapes_of(seed), 1 + seed
    flat = {name: noise(seed, math.prod(shape)).abs() + 1 for name, shape in shapes.items()}
    back, held = {name: torch.zeros_like(x) for name, x in flat.items()}, 0
    for piece in split_gradients_into_chunks(shapes, 20_000, workers, build_format(f"int{bits}")):
        tiles = piece.pack_into_tiles(flat, torch.float32)
        assert len(tiles) % workers == 0
        held += tiles.count_nonzero()
        piece.unpack_from_tiles(tiles, back)
    assert held == sum(map(len, flat.values()))
    torch.testing.assert_close(back, flat, rtol=0, atol=0)


@pytest.mark.parametrize("code", QUANTIZED)
@pytest.mark.parametrize("workers", [1, 2, 5])
def test_means_and_residuals_add_up_to_the_gradients(code, workers):
    """Also where a worker's own gradient is always zero, and it only adds up those of the others."""
    shapes = shapes_of(workers) | {"wide": (301, 515), "convolution": (256, 64, 3, 3)}
    missing = {name: torch.zeros(workers, *shape) for name, shape in shapes.items()}
    simulated = SimulatedAllReduce(code, missing.items())
    for step in range(3):
        gradients = {name: noise(step, *x.shape) for name, x in missing.items()}
        for name, gradient in gradients.items():
            gradient[1:2] = 0
            missing[name] += gradient
        simulated.reduce_(gradients)
        for name, mean in gradients.items():
            assert torch.equal(mean[0], mean[-1])
            missing[name] -= mean
    residuals = [worker.copy_residuals() for worker in simulated.workers]
    for name, x in missing.items():
        torch.testing.assert_close(sum(r[name] for r in residuals), x.sum(0).flatten(), rtol=0, atol=1e-4)


@pytest.mark.parametrize("code", ["int1", "int4", "subbit(32)"])
def test_a_spike_does_not_return_after_a_resume_in_other_bits(code):
    named = [("w", torch.empty(2, 256, 256))]
    before = SimulatedAllReduce("int4" if code == "int1" else "int1", named)
    before.reduce_({"w": 1000 * noise(0, 2, 256, 256)})
    after = SimulatedAllReduce(code, named)
    for saved, worker in zip(before.workers, after.workers, strict=True):
        assert not worker.load_residuals(saved.copy_residuals())
    after.reduce_({"w": (mean := noise(1, 2, 256, 256))})
    assert mean.std() < 1


@pytest.mark.parametrize("shape", [(8, 768), (768, 16), (64, 3, 3, 3), (768,), (4, 4)])
def test_tensors_for_which_factors_do_not_pay_take_more_bits(shape):
    assert compute_bits_per_element({"w": shape}, 4, build_format("int1")) == compute_bits_per_element(
        {"w": shape}, 4, build_format("int4")
    )


def test_one_and_two_bits_are_refused_on_apples_gpus():
    with pytest.raises(SettingsError, match="int1.*mps"):
        QuantizedReducer(
            {"weight": [256, 256]}, build_format("int1"), WorkerPosition(0, 2), torch.device("mps")
        )
