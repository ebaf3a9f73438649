"""The quantizer of gradient tiles, eager and compiled."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import torch

from benchmarks.simulated_all_reduce import SimulatedAllReduce
from hf_decentral.sync.codecs.gradients import compiling
from hf_decentral.sync.codecs.gradients.quantizer import Quantizer
from hf_decentral.utils.log import warn_once

CPU = torch.device("cpu")


def tiles():
    draw = torch.Generator().manual_seed(0)
    rows, columns = torch.logspace(-12, 6, 40)[:, None], torch.logspace(-4, 0, 24)
    x = torch.randn(50, 40, 24, generator=draw) * rows * columns
    x[0], x[1, 3], x[2, :, 5] = 0, 0, 0
    return x


@torch.no_grad()
def round_trip(codec):
    residual = torch.zeros_like(tiles())
    return codec.decode(codec.encode(tiles(), residual)), residual


@torch.no_grad()
def decode_mean_of_two(codec):
    return codec.decode_mean(*(codec.encode(x, torch.zeros_like(x)) for x in (tiles(), tiles().flip(0))))


@pytest.mark.parametrize(("bits", "error"), [(4, 0.3), (8, 0.03)])
def test_every_row_and_column_keeps_its_precision_and_zeros_stay(bits, error):
    x, (decoded, residual) = tiles(), round_trip(Quantizer(bits, 40, 24))
    torch.testing.assert_close(decoded + residual, x, rtol=1e-6, atol=0)
    assert not decoded[x == 0].any()
    for others in ((0, 1), (0, 2)):
        assert (residual.norm(dim=others) / x.norm(dim=others)).max() < error


@pytest.mark.exhaustive
@pytest.mark.needs("g++")  # for torch.compile
@pytest.mark.timeout(900)  # an empty compiler cache on busy cores
@pytest.mark.slow
def test_compiled_kernels_run_on_another_thread_and_return_the_eager_bits(monkeypatch):
    # Inductor would first compile a trial program for each of the processor's instruction sets.
    monkeypatch.setattr("torch._inductor.config.cpp.vec_isa_ok", True)
    monkeypatch.setattr("torch._inductor.config.cpp.simdlen", 256)
    monkeypatch.setattr("torch._inductor.config.compile_threads", 1)  # no pool of new interpreters
    codec = Quantizer(4, 40, 24)
    eager = round_trip(codec), decode_mean_of_two(codec)
    assert codec.compile_kernels([50], CPU) and codec.compile_kernels([50], CPU, for_means=True)

    def profiled():
        with torch.autograd.profiler.profile() as profile:
            result = round_trip(codec), decode_mean_of_two(codec)
        return result, {event.name for event in profile.function_events}

    with ThreadPoolExecutor(1) as thread:
        compiled, operations = thread.submit(profiled).result()
    assert "aten::cat" in operations and not {"aten::round_", "aten::amax"} & operations
    torch.testing.assert_close(compiled, eager, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.ci_cells("split-2-eager")  # that backend traces the kernels, and takes seconds
@pytest.mark.needs("g++")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("backend", ["eager", "inductor"])
@pytest.mark.parametrize("hosts", [2, 3])
@pytest.mark.parametrize("name", ["split", "subbit(8)", "int1", "int2"])
@torch.no_grad()
def test_below_4_bits_a_compiled_worker_decodes_the_bits_of_eager_ones(monkeypatch, name, hosts, backend):
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=backend))
    torch.compiler.reset()
    gradients = torch.randn(3, hosts, 384, 512, generator=torch.Generator().manual_seed(0))
    simulator = SimulatedAllReduce(name, [("weight", gradients[0])])
    worker = simulator.workers[0]
    (chunk,) = worker.chunks
    worker._quantizers[chunk] = chunk.format.make_quantizer(*chunk.shape[1:], CPU)  # not the shared one
    assert worker.compile_quantizers()

    sent = gradients.clone()
    with torch.autograd.profiler.profile() as profile:
        for step in sent:
            simulator.reduce_({"weight": step})
    assert any("Compiled Region" in event.name for event in profile.function_events)
    assert torch.equal(sent, sent[:, :1].expand_as(sent))
    residual = sum(worker.copy_residuals()["weight"] for worker in simulator.workers).view(384, 512)
    torch.testing.assert_close(sent.sum((0, 1)) + residual, gradients.sum((0, 1)), rtol=0, atol=1e-4)


@pytest.mark.parametrize("for_means", [False, True])
def test_a_compiler_that_computes_something_else_is_not_used(monkeypatch, caplog, for_means):
    monkeypatch.setattr(compiling, "failures", {})
    warn_once.cache_clear()
    monkeypatch.setattr(torch, "compile", lambda function, **_: lambda *args: 2 * function(*args))
    codec = Quantizer(4, 40, 24)
    eager = round_trip(codec)
    assert not codec.compile_kernels([5], CPU, for_means) and not codec.compile_kernels([5], CPU)
    assert caplog.text.count("without torch.compile") == 1
    torch.testing.assert_close(round_trip(codec), eager, rtol=0, atol=0)
