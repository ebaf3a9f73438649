"""A small model's chunks are split or joined, which changes only when its gradients are sent."""

import pytest
import torch

from benchmarks.format_work import echo_collectives
from benchmarks.simulated_all_reduce import simulate_collectives
from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.allreduce.small_models import ChunkOptions, join_small_chunks
from hf_decentral.sync.codecs.gradients.formats import build_format
from hf_decentral.sync.transport.collectives import WorkerPosition
from tests.virtual_gpu.kernel_counter import Kernels

# The demo's GPT-2, in the order of the backward pass.
LAYER = {"down": (512, 128), "up": (128, 512), "output": (128, 128), "qkv": (128, 384), "bias": (384,)}
GPT2 = {f"{k}.{name}": shape for k in (3, 2, 1, 0) for name, shape in LAYER.items()}
GPT2 |= {"positions": (64, 128), "tokens": (2048, 128)}


def make_reducers(name, splits, hosts=2):
    fmt, cpu = build_format(name), torch.device("cpu")
    positions = [WorkerPosition(k, hosts) for k in range(hosts)]
    return [
        QuantizedReducer(GPT2, fmt, position, cpu, options=ChunkOptions(splits)) for position in positions
    ]


def average(reducers, seed):
    draw = torch.Generator().manual_seed(seed)
    gradients = [{n: torch.randn(size, generator=draw) for n, size in own.sizes.items()} for own in reducers]
    for chunk in reducers[0].list_residual_chunks():
        simulate_collectives([reducer.iter_residual_collectives(chunk) for reducer in reducers])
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


@pytest.mark.parametrize("name", ["int4", "split"])
@pytest.mark.parametrize(("workers_per_host", "may_have_cpu_peers"), [(1, True), (2, False)])
def test_a_gpu_keeps_a_cpus_chunks_beside_cpus_and_where_tiles_would_change_their_owner(
    name, workers_per_host, may_have_cpu_peers
):
    def plan(device, workers_per_host, **options):
        shapes = {str(k): (256, 256) for k in range(64)}
        position = WorkerPosition(0, 2, 0, workers_per_host)
        fmt = build_format(name)
        return QuantizedReducer(
            shapes, fmt, position, torch.device(device), options=ChunkOptions(**options)
        ).chunks

    assert len(plan("meta", 1)) < len(plan("cpu", 1))
    on_gpu = plan("meta", workers_per_host, may_have_cpu_peers=may_have_cpu_peers)
    assert on_gpu == plan("cpu", workers_per_host)


class JoiningReducer(QuantizedReducer):
    def plan_chunks(self, fmt):
        return join_small_chunks(super().plan_chunks(fmt), workers=2)


@pytest.mark.parametrize("name", ["int4", "int1", "split"])
def test_joined_chunks_resume_from_whole_ones_and_give_the_same_means_and_checkpoints(name, monkeypatch):
    monkeypatch.setattr("hf_decentral.sync.codecs.gradients.tiles.SMALLEST_CHUNK", 1 << 15)
    monkeypatch.setattr(type(build_format(name)), "scale_chunk_size", lambda *_: 1 << 15)
    shapes = {str(k): (128, 128) for k in range(6)}
    whole, joined = (
        [kind(shapes, build_format(name), WorkerPosition(k, 2), torch.device("cpu")) for k in range(2)]
        for kind in (QuantizedReducer, JoiningReducer)
    )
    assert (len(whole[0].chunks), len(joined[0].chunks)) == (3, 1)

    average(whole, seed=0)
    for earlier, reducer in zip(whole, joined, strict=True):
        assert not reducer.load_residuals(earlier.copy_residuals())
    torch.testing.assert_close(average(joined, seed=1), average(whole, seed=1))
    torch.testing.assert_close(joined[0].copy_residuals(), whole[0].copy_residuals())


@pytest.mark.parametrize("name", ["int4", "split"])
def test_288_small_tensors_take_a_gpu_under_300_kernels(name):
    layer = [(96, 96)] * 4 + [(256, 96)] * 2 + [(96, 256)] + [(96,)] * 2
    shapes = {str(k): shape for k, shape in enumerate(layer * 32)}
    position = WorkerPosition(0, 2)
    reducer = QuantizedReducer(shapes, build_format(name), position, torch.device("meta"))
    gradients = {key: torch.empty(size, device="meta") for key, size in reducer.sizes.items()}
    with Kernels() as seen:
        for chunk in reducer.list_residual_chunks():
            echo_collectives(reducer.iter_residual_collectives(chunk), position)
        for chunk in reducer.chunks:
            echo_collectives(reducer.iter_all_reduce_collectives(chunk, gradients), position)
        reducer.finish_step(reducer.checksum)
    assert 100 < seen.total < 300


def test_an_adapters_last_unquantized_chunks_are_small_and_exact():
    shapes = {str(k): (8, 1537) for k in range(48)}
    reducers = [
        QuantizedReducer(shapes, None, WorkerPosition(k, 3), torch.device("cpu"), options=ChunkOptions(True))
        for k in range(3)
    ]
    gradients = [{name: torch.full((8 * 1537,), float(k)) for name in shapes} for k in range(3)]
    assert [len(chunk.parts) for chunk in reducers[0].chunks] == [21, 6, 6, 6, 3, 2, 2, 2]
    for chunk in reducers[0].chunks:
        simulate_collectives([reducers[k].iter_all_reduce_collectives(chunk, gradients[k]) for k in range(3)])
    assert all(mean.eq(1).all() for own in gradients for mean in own.values())
