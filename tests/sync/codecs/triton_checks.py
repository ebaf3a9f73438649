"""Checks of the kernels of `int4` and `int8`, which test_triton.py runs in a process of their own."""

import math
from itertools import product
from unittest.mock import patch

import pytest
import torch

from benchmarks.simulated_all_reduce import simulate_collectives
from hf_decentral.sync.allreduce import reduction
from hf_decentral.sync.codecs.gradients import fused, integer_kernels
from hf_decentral.sync.codecs.gradients.formats import build_format
from hf_decentral.sync.codecs.gradients.quantizer import Quantizer
from hf_decentral.sync.codecs.gradients.tile_table import IS_BFLOAT16, Tiles, TileTable
from hf_decentral.sync.codecs.gradients.tiles import GradientChunk, GradientRowRange
from hf_decentral.sync.transport.collectives import WorkerPosition
from hf_decentral.utils import kernel_check
from tests.sync.codecs.triton_tools import check_assembly, count_work, only_compile

CPU = torch.device("cpu")
SHAPES = {"odd": (37, 75), "wide": (32, 160), "convolution": (16, 8, 3, 3), "bias": (9,)}
# The interpreter is slow, so most startup checks take a single form of gradients.
check_one_form = patch.object(fused, "_CHECKED_FORMS", fused._CHECKED_FORMS[:1])


def draw(*shape):
    return torch.randn(shape) * torch.logspace(-8, 4, shape[-2])[:, None] * torch.logspace(-3, 0, shape[-1])


def have_equal_bits(first, second):
    return torch.equal(first, second) and torch.equal(first.signbit(), second.signbit())


@check_one_form
def check_tiles(bits, height, width):
    """Four tiles: an ordinary one, one with zeros, an unused one, and one after a spike."""
    ours = fused.fuse(build_format(f"int{bits}"), height, width, CPU)
    twin = Quantizer(bits, height, width)
    tiles = draw(4, height, width)
    tiles[1, 1], tiles[1, :, 0], tiles[2] = 0, 0, 0
    before = torch.stack([tiles[0] / 200, 0 * tiles[1], tiles[0], 50 * tiles[3]])
    before = before.bfloat16().float()
    residual, expected_residual = before.bfloat16(), before.clone()
    message = ours.encode(tiles, residual)
    expected = twin.encode(tiles.clone(), expected_residual)

    decoded = twin.decode(message)
    kept = before * torch.tensor([1, 1, 1, 0]).view(4, 1, 1)
    torch.testing.assert_close(residual.float(), tiles + kept - decoded, rtol=2**-7, atol=0)
    assert not decoded[tiles == 0].any() and torch.equal(residual[2].float(), before[2])
    assert (message != expected).float().mean() < 0.01
    assert have_equal_bits(ours.decode(message, 1 / 3), twin.decode(message, 1 / 3))
    assert have_equal_bits(
        ours.decode_mean(message, expected.flip(0)), twin.decode_mean(message, expected.flip(0))
    )

    for value in (math.nan, math.inf, -math.inf):
        tiles[0, -1, -1] = value
        message = ours.encode(tiles, torch.zeros_like(residual))
        assert ours.view_scales(message).isfinite().all(1).tolist() == [False, True, True, True]
        assert ours.decode(message).isfinite().flatten(1).all(1).tolist() == [False, True, True, True]


@check_one_form
def build_reducer(code, position, has_triton, shapes=SHAPES):
    reduction._get_quantizer.cache_clear()
    with patch.object(kernel_check, "TRITON_DEVICE_TYPES", ("cpu",) if has_triton else ()):
        reducer = reduction.QuantizedReducer(shapes, build_format(code), position, CPU)
    assert bool(reducer._tables) == has_triton
    return reducer


def check_workers(code, hosts, inside, dtype, step, shapes=SHAPES):
    """The last worker lacks Triton. A gradient is every ``step``-th element of a misaligned buffer."""
    places = product(range(hosts), range(inside))
    positions = [WorkerPosition(host, hosts, local=local, workers_per_host=inside) for host, local in places]
    reducers = [build_reducer(code, own, own is not positions[-1], shapes) for own in positions]
    missing = dict.fromkeys(shapes, 0.0)
    for _ in range(2):
        buffers = {
            name: torch.randn(len(positions), 2 + step * math.prod(shape)).to(dtype)
            for name, shape in shapes.items()
        }
        edges = {name: x[:, [0, -1]].clone() for name, x in buffers.items()}
        views = {name: x[:, 1:-1:step] for name, x in buffers.items()}
        missing = {name: missing[name] + x.double().sum(0) for name, x in views.items()}
        for chunk in reducers[0].list_residual_chunks():
            simulate_collectives([reducer.iter_residual_collectives(chunk) for reducer in reducers], inside)
        for chunk in reducers[0].chunks:
            generators = [
                reducer.iter_all_reduce_collectives(chunk, {name: x[k] for name, x in views.items()})
                for k, reducer in enumerate(reducers)
            ]
            simulate_collectives(generators, inside)
        for name, x in views.items():
            assert have_equal_bits(x, x[:1].expand_as(x)) and torch.equal(
                buffers[name][:, [0, -1]], edges[name]
            )
            missing[name] -= x.double().sum(0)
    for name, rest in missing.items():
        residuals = sum(reducer.copy_residuals()[name] for reducer in reducers).double()
        # The interpreter truncates a residual to bf16 in each step.
        lost = (residuals - rest).norm()
        assert lost < 0.02 * rest.norm() + 10 * torch.finfo(dtype).eps * len(rest) ** 0.5, name

    saved = reducers[0].copy_residuals()
    for has_triton in (True, False):
        resumed = build_reducer(code, positions[0], has_triton, shapes)
        assert not resumed.load_residuals(saved)
        torch.testing.assert_close(resumed.copy_residuals(), saved, rtol=0, atol=0)


def check_a_wrong_kernel_is_not_used():
    kind = integer_kernels.FusedIntegerQuantizer
    decode_into = kind.decode_into
    with (
        patch.object(kind, "decode_into", lambda *args: decode_into(*args[:-2], 2.0, args[-1])),
        patch.object(kernel_check, "warn_once") as warn,
    ):
        assert fused.fuse(build_format("int4"), 8, 16, CPU) is None
    assert "disagree" in warn.call_args.args[0]
    assert fused.fuse(build_format("int4"), 8, 16, CPU) is None
    fused.failures.clear()

    # A kernel that is wrong in one form only: it takes a misaligned bf16 gradient for float16.
    assert fused.fuse(build_format("int4"), 8, 16, CPU), fused.failures
    form = Tiles.form.fget
    wrong = property(lambda tiles: form(tiles) if tiles.is_aligned else form(tiles) & ~IS_BFLOAT16)
    with patch.object(Tiles, "form", wrong), patch.object(kernel_check, "warn_once"):
        assert fused.fuse(build_format("int4"), 8, 16, CPU) is None
    fused.failures.clear()


def interpret():
    torch.manual_seed(0)
    kernel_check.TRITON_DEVICE_TYPES = ("cpu",)
    check_a_wrong_kernel_is_not_used()
    for bits in (4, 8):
        check_tiles(bits, 38, 26)
    check_workers("int4", 2, 1, torch.float32, 1)


def interpret_other_shapes_and_workers():
    torch.manual_seed(0)
    kernel_check.TRITON_DEVICE_TYPES = ("cpu",)
    for bits, (height, width) in product((4, 8), [(2, 2), (70, 300), (1030, 6), (4, 1100)]):
        check_tiles(bits, height, width)
    check_workers("int4", 2, 1, torch.float32, 2)
    check_workers("int4", 2, 3, torch.float32, 1)
    check_workers("int4", 3, 2, torch.float32, 1)
    check_workers("int8", 2, 1, torch.float16, 1)
    check_workers("int8", 3, 1, torch.float32, 1)


def count_a_chunks_work():
    """Between two hosts, a chunk takes four kernels and about 20 bytes a parameter."""
    reducer = build_reducer("int4", WorkerPosition(0, 2), True, {"w": (256, 512)})
    (chunk,) = reducer.chunks
    gradients = {"w": torch.randn(256 * 512)}
    message = torch.zeros(2 * chunk.shape[0], chunk.message_bits // 8 // chunk.shape[0], dtype=torch.int8)
    with count_work() as work:
        steps = reducer.iter_all_reduce_collectives(chunk, gradients)
        next(steps)
        with pytest.raises(StopIteration):
            steps.send(message)
    assert work.launches == 4
    assert 19 < work.bytes.total() / len(gradients["w"]) < 22, work.bytes


def compile_for_gpus():
    cases = [
        (90, 4, torch.float32, 256, 512),
        (90, 8, torch.bfloat16, 342, 384),
        (80, 4, torch.bfloat16, 16, 8192),
        (80, 4, torch.float16, 2050, 18),
        (80, 8, torch.float32, 16, 512),  # a single strip
    ]
    for capability, bits, dtype, height, width in cases:
        quantizer = integer_kernels.FusedIntegerQuantizer(build_format(f"int{bits}"), height, width, CPU)
        chunk = GradientChunk((GradientRowRange("", 0, height, width),), (1, height, width), None)
        located = TileTable(chunk, CPU).locate({"": torch.zeros(height * width, dtype=dtype)})
        residual = torch.zeros(1, height, width, dtype=fused.RESIDUAL_DTYPE)
        for tiles in (located, Tiles.of(torch.zeros(1, height, width))):
            with only_compile(capability) as compiled:
                message = quantizer.encode(tiles, residual)
                quantizer.decode_into(
                    tiles, [message] * (2 if tiles.table is not None else 1), 0.5, 1.0, torch.zeros(1)
                )
            for kernel in compiled:
                check_assembly(kernel, width % 16 == 0 and kernel.name != "choose_scales")
            if tiles.tensors[0].dtype == torch.bfloat16:  # which the interpreter would truncate
                assert "cvt.rn.bf16" in compiled[-1].asm["ptx"]
