"""A small model's last chunks are split, which changes only when its gradients are sent."""

import math

import pytest
import torch

from benchmarks.simulated_all_reduce import simulate_collectives
from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.codecs.gradients.formats import build_format
from hf_decentral.sync.transport.collectives import WorkerPosition

# The demo's GPT-2, in the order of the backward pass.
LAYER = {"down": (512, 128), "up": (128, 512), "output": (128, 128), "qkv": (128, 384), "bias": (384,)}
GPT2 = {f"{k}.{name}": shape for k in (3, 2, 1, 0) for name, shape in LAYER.items()}
GPT2 |= {"positions": (64, 128), "tokens": (2048, 128)}


def make_reducers(name, splits, hosts=2):
    fmt, cpu = build_format(name), torch.device("cpu")
    positions = [WorkerPosition(k, hosts) for k in range(hosts)]
    return [QuantizedReducer(GPT2, fmt, position, cpu, splits_last_chunks=splits) for position in positions]


def average(reducers, seed):
    draw = torch.Generator().manual_seed(seed)
    gradients = [{n: torch.randn(math.prod(s), generator=draw) for n, s in GPT2.items()} for _ in reducers]
    for chunk in reducers[0].chunks:
        pairs = zip(reducers, gradients, strict=True)
        simulate_collectives([reducer.iter_all_reduce_collectives(chunk, own) for reducer, own in pairs])
    return gradients


@pytest.mark.parametrize("name", ["int4", "int8"])
def test_two_workers_send_the_same_bytes_sooner_and_resume_from_whole_chunks(name):
    whole, split = make_reducers(name, splits=False), make_reducers(name, splits=True)
    assert len(split[0].chunks) == len(whole[0].chunks) + 1
    assert ["0.output", "0.qkv"] in [[part.name for part in chunk.parts] for chunk in split[0].chunks]
    assert sum(c.message_bits for c in split[0].chunks) == sum(c.message_bits for c in whole[0].chunks)

    average(whole, seed=0)
    for earlier, reducer in zip(whole, split, strict=True):
        assert not reducer.load_residuals(earlier.copy_residuals())
    for seed in (1, 2):
        torch.testing.assert_close(average(split, seed), average(whole, seed), rtol=0, atol=0)


@pytest.mark.parametrize(("name", "hosts"), [("int4", 3), ("int1", 2), ("subbit", 2)])
def test_chunks_stay_whole_where_a_tiles_place_matters(name, hosts):
    assert make_reducers(name, True, hosts)[0].chunks == make_reducers(name, False, hosts)[0].chunks


def test_an_adapters_last_unquantized_chunks_are_small_and_exact():
    shapes = {str(k): (8, 1537) for k in range(48)}
    reducers = [
        QuantizedReducer(shapes, None, WorkerPosition(k, 3), torch.device("cpu"), splits_last_chunks=True)
        for k in range(3)
    ]
    gradients = [{name: torch.full((8 * 1537,), float(k)) for name in shapes} for k in range(3)]
    assert [len(chunk.parts) for chunk in reducers[0].chunks] == [21, 6, 6, 6, 3, 2, 2, 2]
    for chunk in reducers[0].chunks:
        simulate_collectives([reducers[k].iter_all_reduce_collectives(chunk, gradients[k]) for k in range(3)])
    assert all(mean.eq(1).all() for own in gradients for mean in own.values())
