"""Checks of an adapter's kernels, which test_narrow_triton.py runs in a process of their own."""

import math
from contextlib import contextmanager, suppress
from itertools import product
from unittest.mock import patch

import numpy as np
import torch

from benchmarks.simulated_all_reduce import simulate_collectives
from hf_decentral.sync.allreduce import reduction
from hf_decentral.sync.codecs.gradients import fused
from hf_decentral.sync.codecs.gradients.formats import build_format
from hf_decentral.sync.codecs.gradients.narrow import WithResiduals
from hf_decentral.sync.codecs.gradients.narrow_format import NarrowFormat
from hf_decentral.sync.codecs.gradients.narrow_kernels import FusedNarrowQuantizer
from hf_decentral.sync.codecs.gradients.tile_table import Tiles
from hf_decentral.sync.transport.collectives import WorkerPosition
from hf_decentral.utils import kernel_check
from tests.sync.codecs.triton_checks import have_equal_bits
from tests.sync.codecs.triton_tools import check_assembly, count_work, only_compile

CPU = torch.device("cpu")
# A chunk with a matrix and its transpose, one with a tall matrix, and one with a vector.
SHAPES = {
    "q.lora_A.w": (12, 123),
    "q.lora_B.w": (123, 12),
    "k.lora_B.w": (115, 9),
    "bias": (9,),
}
ENCODING_KERNELS = "encode_tiles", "measure_segments", "subtract_blocks"
LLAMA_MAPS = [(2048, 2048), (2048, 512), (2048, 512), (2048, 2048), (2048, 8192), (2048, 8192), (8192, 2048)]
LLAMA_LORA = {
    f"{layer}.{k}.lora_{side}.weight": shape
    for layer in range(16)
    for k, (inputs, outputs) in enumerate(LLAMA_MAPS)
    for side, shape in (("A", (16, inputs)), ("B", (outputs, 16)))
}


@contextmanager
def cut_factors_to_tf32():
    """Let the interpreter multiply matrices as a GPU does."""
    from triton.runtime.interpreter import InterpreterBuilder, TensorHandle

    dot = InterpreterBuilder.create_dot

    def multiply(builder, left, right, total, precision, *options):
        if left.data.dtype == np.float32 and precision.name == "TF32":
            cut = [np.ascontiguousarray(x.data).view(np.int32) & -(1 << 13) for x in (left, right)]
            left, right = (TensorHandle(x.view(np.float32), left.dtype) for x in cut)
        return dot(builder, left, right, total, precision, *options)

    with patch.object(InterpreterBuilder, "create_dot", multiply):
        yield


class Sender:
    """A quantizer with its state. Its tiles are ``[count, rank, columns]`` in either orientation."""

    def __init__(self, quantizer, fmt, like):
        self.quantizer = quantizer
        self.orient = (lambda x: x.mT) if fmt.is_tall else (lambda x: x)
        dtype = fused.RESIDUAL_DTYPE if isinstance(quantizer, fused.FusedQuantizer) else torch.float32
        self.residual = torch.zeros(self.orient(like).shape, dtype=dtype)
        self.norms = fmt.make_state(self.residual)["norms"]

    def __call__(self, tiles):
        packed = self.orient(tiles).clone(memory_format=torch.contiguous_format)
        return self.quantizer.encode(packed, self.residual, self.norms)


def build_senders(widths, is_tall, like):
    fmt = NarrowFormat(1, widths, is_tall)
    ours = FusedNarrowQuantizer(fmt, *(like.mT if is_tall else like).shape[1:], CPU)
    return Sender(ours, fmt, like), Sender(ours.twin, fmt, like)


def check_tiles(widths, is_tall, rank, columns):
    """In the second step: a tile with a zero row and column, an unused one, and one after a spike."""
    first, second = torch.randn(2, 3, rank, columns) * torch.logspace(-3, 0, columns)
    for tiles in (first, second):
        tiles[0, 1:2], tiles[0, :, -2] = 0, 0
    second[1] = 0
    first[2] *= 1e3
    ours, twin = build_senders(widths, is_tall, first)
    early, _ = ours(first), twin(first)
    before = ours.residual.float()
    message, expected = ours(second), twin(second)

    decoded = twin.quantizer.decode(message)
    total = ours.orient(second) + before * torch.tensor([1, 1, 0]).view(3, 1, 1)
    assert torch.equal(ours.residual, (total - decoded).bfloat16())
    assert not decoded[ours.orient(second) == 0].any()
    torch.testing.assert_close(ours.norms, twin.norms)
    assert (ours.residual.float().norm(dim=(1, 2)) < 1.2 * twin.residual.norm(dim=(1, 2))).all()

    before = ours.residual.float()
    alone = ours.quantizer.encode_residual(ours.residual)
    assert torch.equal(ours.residual, (before - twin.quantizer.decode(alone)).bfloat16())
    twin.quantizer.encode_residual(before)
    assert (ours.residual.float().norm(dim=(1, 2)) < 1.05 * before.norm(dim=(1, 2))).all()

    lists = [[message], [message, expected], [alone, early, message], WithResiduals([message, early])]
    lists.append(WithResiduals([message, early.flip(0), early, alone]))
    for messages, weight in zip(lists, (1.0, 0.5, 1 / 3, 1 / 6, 0.25), strict=True):
        assert have_equal_bits(*(own.quantizer.decode_sum(messages, weight) for own in (ours, twin)))


def check_overflows():
    tiles = torch.randn(5, 16, 64)
    tiles[1:, -1, -1] = torch.tensor([math.nan, math.inf, -math.inf, 3e38])
    ours, _ = build_senders((3, 2, 1), False, tiles)
    for message in (ours(tiles), ours.quantizer.encode_residual(ours.residual)):
        assert ours.quantizer.view_scales(message).isfinite().all(1).tolist() == [True] + [False] * 4
        assert ours.quantizer.decode(message).isfinite().flatten(1).all(1).tolist() == [True] + [False] * 4
    checksums = torch.zeros(2, 1)
    for checksum, second in zip(checksums, message[:2, None], strict=True):
        ours.quantizer.decode_into(Tiles([tiles[:1]]), [message[:1], second], 0.5, 1.0, checksum)
    assert checksums[0] == 0 and checksums[1].isnan()


def check_ill_conditioned_tiles(widths, steps):
    """The tiles have a rank of 1, 3 or 16, rows and columns of very different sizes, and extreme norms."""
    bases = torch.linalg.qr(torch.randn(4, 16, 16))[0] / torch.arange(1, 17) ** 2
    bases[0, :, 1:], bases[1, :, 3:] = 0, 0
    rows = torch.logspace(-2, 2, 16)[:, None] * torch.tensor([1, 1, 1e-9, 1e8]).view(4, 1, 1)
    scales = rows * torch.randn(128).mul(2).exp2()
    senders = build_senders(widths, False, scales)
    errors = torch.zeros(2, 4)
    for _ in range(steps):
        tiles = bases @ torch.randn(4, 16, 128) * scales
        for send, error in zip(senders, errors, strict=True):
            send(tiles)
            error += (send.residual / scales).norm(dim=(1, 2))
    assert (errors[0] < 1.1 * errors[1]).all(), errors


def check_quantizers():
    torch.manual_seed(0)
    kernel_check.TRITON_DEVICE_TYPES = ("cpu",)
    assert fused.fuse(NarrowFormat(1), 16, 8192, CPU) is None and not fused.failures
    with cut_factors_to_tf32():
        assert fused.fuse(NarrowFormat(1), 8, 64, CPU), fused.failures
        check_tiles((3, 4, 3, 2, 1), True, 13, 520)
        check_overflows()
        check_ill_conditioned_tiles((3, 3, 2, 1, 1), steps=2)


def check_further_quantizers():
    torch.manual_seed(0)
    with cut_factors_to_tf32():
        check_tiles((3, 3, 2, 2, 1, 1), False, 16, 264)
        check_tiles((2, 1, 1), False, 1, 136)
        check_tiles((3, 4, 4, 3, 3, *[2] * 6, *[1] * 9), True, 43, 88)
        check_ill_conditioned_tiles((3, 4, 4, 3, 3, 3, *[2] * 6, *[1] * 5), steps=6)


def build_reducer(position, has_triton, shapes=SHAPES, code="subbit"):
    """Return a reducer whose kernels are not checked at the start, which is slow in the interpreter."""
    reduction._get_quantizer.cache_clear()
    with (
        patch.object(kernel_check, "TRITON_DEVICE_TYPES", ("cpu",) if has_triton else ()),
        patch.object(fused.FusedQuantizer, "matches_twin", return_value=True),
    ):
        reducer = reduction.QuantizedReducer(shapes, build_format(code), position, CPU)
    assert bool(reducer._tables) == has_triton
    return reducer


def check_workers(hosts, inside, dtype, is_idle, step=1):
    """The last worker lacks Triton. A gradient is every ``step``-th element of a misaligned buffer."""
    places = product(range(hosts), range(inside))
    positions = [WorkerPosition(host, hosts, local=local, workers_per_host=inside) for host, local in places]
    reducers = [build_reducer(own, own is not positions[-1]) for own in positions]
    early = reducers[0].list_residual_chunks() if is_idle else []
    missing = dict.fromkeys(SHAPES, 0.0)
    for _ in range(2):
        buffers = {
            name: torch.randn(len(positions), 2 + step * math.prod(shape)).to(dtype)
            for name, shape in SHAPES.items()
        }
        edges = {name: x[:, [0, -1]].clone() for name, x in buffers.items()}
        views = {name: x[:, 1:-1:step] for name, x in buffers.items()}
        missing = {name: missing[name] + x.double().sum(0) for name, x in views.items()}
        for chunk in early:
            simulate_collectives([reducer.iter_residual_collectives(chunk) for reducer in reducers], inside)
        for chunk in reducers[0].chunks:
            generators = [
                reducer.iter_all_reduce_collectives(chunk, {name: x[k] for name, x in views.items()})
                for k, reducer in enumerate(reducers)
            ]
            simulate_collectives(generators, inside)
        for name, x in views.items():
            assert have_equal_bits(x, x[:1].expand_as(x))
            assert torch.equal(buffers[name][:, [0, -1]], edges[name])
            missing[name] -= x.double().sum(0)
    for name, rest in missing.items():
        residuals = sum(reducer.copy_residuals()[name] for reducer in reducers).double()
        lost = (residuals - rest).norm()
        assert lost < 0.01 * rest.norm() + 10 * torch.finfo(dtype).eps * len(rest) ** 0.5, name

    saved = reducers[0].copy_residuals()
    for has_triton in (True, False):
        resumed = build_reducer(positions[0], has_triton)
        assert not resumed.load_residuals(saved)
        torch.testing.assert_close(resumed.copy_residuals(), saved, rtol=0, atol=0)


def check_reducers():
    torch.manual_seed(0)
    wide, tall, _ = build_reducer(WorkerPosition(0, 2), True).chunks
    assert wide.transposes_tall and tall.format.is_tall
    check_workers(2, 1, torch.bfloat16, is_idle=False)
    check_workers(2, 1, torch.float32, is_idle=True)


def check_further_reducers():
    torch.manual_seed(0)
    check_workers(2, 1, torch.float16, is_idle=True, step=2)
    check_workers(3, 1, torch.bfloat16, is_idle=False)
    check_workers(3, 1, torch.float32, is_idle=True)
    check_workers(2, 2, torch.float32, is_idle=True)
    check_workers(3, 2, torch.float32, is_idle=True)


def build_llama_reducer(code):
    """Return a reducer with the chunks that a GPU has, and its gradients."""
    position = WorkerPosition(0, 2)
    on_gpu = reduction.QuantizedReducer(LLAMA_LORA, build_format(code), position, torch.device("meta"))
    with patch.object(reduction.QuantizedReducer, "plan_chunks", return_value=on_gpu.chunks):
        reducer = build_reducer(position, True, LLAMA_LORA, code)
    return reducer, {name: torch.zeros(size) for name, size in reducer.sizes.items()}


def take_step(reducer, gradients, is_idle):
    """Run a step's chunks. The network delivers any bytes, with no operation."""
    early = reducer.list_residual_chunks() if is_idle else []
    generators = [reducer.iter_residual_collectives(chunk) for chunk in early]
    generators += [reducer.iter_all_reduce_collectives(chunk, gradients) for chunk in reducer.chunks]
    for steps in generators:
        sent = next(steps).tensor
        with suppress(StopIteration):
            steps.send(sent.new_empty(2 * len(sent), *sent.shape[1:]))


def count_a_steps_launches():
    """A LoRA of a 1.2B Llama has 11 chunks. Their residuals are sent in 5 messages, of which 4 are joined."""
    assert len(LLAMA_LORA) == 224
    for code in ("int2", "int1", "subbit", "subbit-idle"):
        is_idle = code.endswith("-idle")
        reducer, gradients = build_llama_reducer(code)
        with count_work(executes=False) as work:
            take_step(reducer, gradients, is_idle)
        messages = 16 if is_idle else 11
        joining_copies = 8 if is_idle else 0
        checksums = 2 * (messages - 11)
        assert work.kernels == dict.fromkeys(ENCODING_KERNELS, messages) | {"decode_blocks": 11}, work.kernels
        assert work.launches == 3 * messages + 11 + joining_copies + checksums, (code, work.operations)


def compile_for_a_llama():
    """Each kernel is compiled once: for all shapes, for located and packed tiles, and for residuals alone."""
    reducer, gradients = build_llama_reducer("subbit")
    with only_compile(90) as compiled:
        take_step(reducer, gradients, is_idle=True)
        for chunk, quantizer in reducer._quantizers.items():
            residual = torch.zeros(chunk.shape, dtype=fused.RESIDUAL_DTYPE)
            message = quantizer.encode(residual.float(), residual, **chunk.format.make_state(residual))
            quantizer.decode(message[1:])
    assert sorted(kernel.name for kernel in set(compiled)) == ["decode_blocks", *ENCODING_KERNELS]
    for kernel in set(compiled):
        check_assembly(kernel, has_wide_accesses=False)


def compile_for(capability, dtype, rank):
    shapes = {"q.lora_A.w": (rank, 512), "q.lora_B.w": (512, rank)}
    reducer = build_reducer(WorkerPosition(0, 2), True, shapes)
    with only_compile(capability) as compiled:
        take_step(reducer, {name: torch.zeros(rank * 512, dtype=dtype) for name in shapes}, is_idle=False)
    for kernel in compiled:
        check_assembly(kernel, has_wide_accesses=False)
    if dtype == torch.bfloat16:  # which the interpreter would truncate
        assert "cvt.rn.bf16" in compiled[-1].asm["ptx"]


def compile_the_largest_rank():
    compile_for(80, torch.bfloat16, 64)


def compile_further_ranks():
    compile_for(80, torch.float32, 8)
    compile_for(80, torch.float32, 64)
    compile_for(90, torch.float16, 24)
    compile_for(90, torch.float32, 64)
