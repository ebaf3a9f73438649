"""Checks of the kernels of `subbit`, `split` and the look-ahead, which test_triton.py runs in a process."""

import math
from contextlib import suppress
from itertools import product
from unittest.mock import patch

import torch
from transformers import LlamaConfig, LlamaForCausalLM

from benchmarks.gpu.speed_worker import LLAMA
from benchmarks.simulated_all_reduce import simulate_collectives
from hf_decentral.sync.allreduce import list_kernels, list_updates, reduction
from hf_decentral.sync.codecs.gradients import fused
from hf_decentral.sync.codecs.gradients.formats import build_format
from hf_decentral.sync.codecs.gradients.fused_subbit import FusedSplitQuantizer, FusedSubBitQuantizer
from hf_decentral.sync.codecs.gradients.narrow_format import NarrowFormat
from hf_decentral.sync.codecs.gradients.split import SplitFormat, view_flags
from hf_decentral.sync.codecs.gradients.subbit import SubBitFormat
from hf_decentral.sync.codecs.gradients.tile_table import Tiles, TileTable
from hf_decentral.sync.codecs.gradients.tiles import GradientChunk, GradientRowRange
from hf_decentral.sync.transport.collectives import WorkerPosition
from hf_decentral.utils import kernel_check
from tests.sync.codecs.triton_checks import CPU, build_reducer, check_one_form, check_workers
from tests.sync.codecs.triton_tools import check_assembly, count_work, list_variants, only_compile

SHAPES = {"odd": (75, 70), "wide": (64, 96), "bias": (9,)}


def draw_low_rank(left, right, noise):
    """Directions whose strengths fall a thousandfold, in rows and columns of very different sizes."""
    strengths = torch.logspace(0, -3, len(right)) * (1 + 0.3 * torch.randn(len(right)))
    tile = (left * strengths) @ right + noise * torch.randn(len(left), right.shape[1])
    return tile * torch.logspace(-6, -2, len(left))[:, None] * torch.logspace(-2, 0, right.shape[1])


def check_steps(fmt, height, width):
    """Five tiles: low-rank, nearly of rank 1, noise with zeros, one that falls unused, one after a spike."""
    is_split = isinstance(fmt, SplitFormat)
    ours = (FusedSplitQuantizer if is_split else FusedSubBitQuantizer)(fmt, height, width, CPU)
    residual = torch.zeros(5, height, width, dtype=fused.RESIDUAL_DTYPE)
    twin_residual = residual.float()
    state, twin_state = fmt.make_state(residual), fmt.make_state(twin_residual)
    left, right = torch.randn(height, 12), torch.randn(12, width)
    ratios = []
    for turn in range(3):
        low_rank = draw_low_rank(left, right, 1e-3), draw_low_rank(left[:, :1], right[:1], 0.02)
        tiles = torch.stack([*low_rank, *torch.randn(3, height, width)])
        tiles[2, 1], tiles[2, :, 0] = 0, 0
        if turn == 2:
            tiles[3], tiles[4] = 0, tiles[4] / 100
        before = residual.float()
        signs = [ours.encode_signs(residual)] if is_split else []
        twin_signs = [ours.twin.encode_signs(twin_residual)] if is_split else []
        message = ours.encode(tiles, residual, *state.values(), turn, *signs)
        expected = ours.twin.encode(tiles.clone(), twin_residual, *twin_state.values(), turn, *twin_signs)

        if is_split:
            assert torch.equal(view_flags(message), view_flags(expected))
            both = [message, expected], signs + twin_signs
            assert torch.equal(ours.decode_with_signs(*both), ours.twin.decode_with_signs(*both))
        assert torch.equal(ours.decode_mean(message, expected), ours.twin.decode_mean(message, expected))
        assert torch.equal(ours.decode(message, 1 / 3), ours.twin.decode(message, 1 / 3))
        decoded = ours.twin.decode_with_signs([message], signs) if is_split else ours.twin.decode(message)
        if turn == 2:
            before[4] = 0
            assert not decoded[3].any() and torch.equal(residual[3].float(), before[3])
        assert not decoded[2, 1].any() and not decoded[2, :, 0].any()
        lost = (tiles + before - decoded - residual).norm(dim=(1, 2))
        assert (lost <= 2**-8 * (tiles + before).norm(dim=(1, 2))).all(), lost
        torch.testing.assert_close(state["norms"], twin_state["norms"])
        ratios.append(residual.float().norm(dim=(1, 2)) / twin_residual.norm(dim=(1, 2)))
    # The factors' units are powers of two, so a single low-rank tile's error differs by chance.
    ratios = torch.stack(ratios)
    assert ratios.max() < 1.5 and ratios.log().mean() < 0.05, (fmt, height, width, ratios)

    state["basis"][0, 0, 0] = math.nan
    message = ours.encode(tiles[:1], residual[:1], state["norms"], state["basis"], 0)
    assert all(x.isfinite().all() for x in (ours.twin.decode(message), residual, state["basis"]))

    for value in (math.nan, math.inf):
        tiles[0, -1, -1] = value
        message = ours.encode(tiles[:2], torch.zeros_like(residual[:2]), *fmt.make_state(tiles).values(), 0)
        assert ours.view_scales(message).isfinite().all(1).tolist() == [False, True]
        for own, is_finite in (message[:1], False), (message[1:], True):
            checksum = torch.zeros(1)
            ours.decode_into(Tiles([torch.empty_like(tiles[:1])]), [own], 1.0, 1.0, checksum)
            assert checksum.isfinite() == is_finite


def interpret_tiles():
    torch.manual_seed(0)
    check_steps(SubBitFormat(32, 8), 72, 40)
    check_steps(SubBitFormat(2, 16), 24, 72)
    check_steps(SplitFormat(32, 5), 40, 40)
    check_steps(SplitFormat(32, 4), 8, 136)


def interpret_workers():
    torch.manual_seed(0)
    kernel_check.TRITON_DEVICE_TYPES = ("cpu",)
    with check_one_form:
        assert fused.fuse(SplitFormat(), 16, 24, CPU), fused.failures
    with patch.object(FusedSubBitQuantizer, "matches_twin", lambda _: True):
        check_workers("split", 2, 2, torch.float32, 1, SHAPES)
        check_workers("split", 3, 1, torch.float32, 2, SHAPES)
        check_workers("subbit(8)", 2, 1, torch.float16, 1, SHAPES)


def look_ahead(params, buffers, is_step_taken, share, returns):
    list_updates.subtract_offsets(params, buffers, is_step_taken)
    if is_step_taken is None or is_step_taken:
        torch._foreach_mul_(params, 0.99)
    list_updates.extrapolate(params, buffers, is_step_taken, share, returns)
    if returns:
        list_updates.shift(params, buffers, 1)


def interpret_lists():
    torch.manual_seed(0)
    kernel_check.TRITON_DEVICE_TYPES = ("cpu",)
    conditions = None, torch.tensor(True), torch.tensor(False)
    for dtype, taken, share, returns in product(
        (torch.float32, torch.bfloat16), conditions, (0.5, 1), (0, 1)
    ):
        look_ahead(
            *([x] for x in torch.zeros(2, 1, dtype=dtype)), taken, share, returns
        )  # the startup checks
        flat = torch.randn(2, 7000).mul(torch.tensor([[1], [0.01]])).to(dtype)
        flat[:, 5] = torch.tensor([-math.inf, 0])
        expected = flat.clone()
        sizes = [1, 4500, 0, 7, 2491, 1]
        with patch.object(list_kernels, "_MOST_PROGRAMS", 2), count_work() as work:
            look_ahead(*(list(row.split(sizes)[1:-1]) for row in flat), taken, share, returns)
        assert work.kernels.total() == 2 + returns
        if taken is None:
            assert round(work.bytes.total() / 6998 / dtype.itemsize) == 8 + 2 * returns
        with patch.object(list_updates, "_TRITON_DTYPES", ()):
            look_ahead(*(list(row.split(sizes)[1:-1]) for row in expected), taken, share, returns)
        assert torch.equal(flat, expected), (dtype, taken, share, returns)

    list_updates.zero_if([torch.zeros(1)], torch.tensor(True))
    assert not list_updates.failures
    for condition in (False, True):
        flat, narrow = torch.ones(5000), torch.ones(3, 5, dtype=torch.bfloat16)
        with count_work() as work:
            list_updates.zero_if([flat[1:-1], narrow], torch.tensor(condition))
        assert work.kernels.total() == 1 and (condition or work.bytes.total() < 1000)
        assert (flat.sum(), narrow.sum()) == ((2, 0) if condition else (5000, 15))


def run_step(reducer, gradients):
    """The other host sends the same messages."""
    generators = [reducer.iter_residual_collectives(chunk) for chunk in reducer.list_residual_chunks()]
    generators += [reducer.iter_all_reduce_collectives(chunk, gradients) for chunk in reducer.chunks]
    for steps in generators:
        sent = next(steps).tensor
        with suppress(StopIteration):
            steps.send(torch.cat([sent, sent]))
    list_updates.zero_if([torch.zeros(1)], reducer.checksum.sum().mul_(0).isnan())  # as on a GPU


def count_a_steps_work():
    """Bytes on one matrix. Launches on the Llama's chunks, in memory that is reserved but never touched."""
    with torch.device("meta"):
        model = LlamaForCausalLM(LlamaConfig(**LLAMA))
    shapes = {name: tuple(weight.shape) for name, weight in reversed(list(model.named_parameters()))}
    longest = torch.empty(max(map(math.prod, shapes.values())))
    gradients = {name: longest[: math.prod(shape)] for name, shape in shapes.items()}
    for code, nbytes, expected_launches in ("subbit", 34, 316), ("split", 43, 370):
        with patch.object(FusedSubBitQuantizer, "matches_twin", lambda _: True):
            small = build_reducer(code, WorkerPosition(0, 2), True, {"w": (256, 512)})
            with (
                patch.object(reduction.tiling, "LARGEST_ON_CPU", 1 << 25),
                patch.object(reduction.QuantizedReducer, "_make_state", make_small_state),
                patch.object(torch.Tensor, "new_zeros", torch.Tensor.new_empty),
            ):
                large = build_reducer(code, WorkerPosition(0, 2), True, shapes)
        with count_work() as work:
            run_step(small, {"w": torch.randn(256 * 512)})
        assert round(work.bytes.total() / (256 * 512)) == nbytes, work.bytes
        with count_work(executes=False) as work:
            run_step(large, gradients)
        launches = work.launches - work.operations["cat"]  # with which the test echoes the messages
        assert launches == expected_launches, work.operations


def make_small_state(reducer, chunk):
    hosts, tiles, _, width = reducer._residuals[chunk].shape
    return {
        "norms": torch.zeros(hosts, tiles, 1, 1),
        "basis": torch.zeros(hosts, tiles, chunk.format.rank, width),
    }


def compile_for_gpus():
    for capability, dtype, height, width in (90, torch.float32, 256, 512), (80, torch.bfloat16, 72, 40):
        fmt = SplitFormat(32, 8)
        quantizer = FusedSplitQuantizer(fmt, height, width, CPU)
        chunk = GradientChunk((GradientRowRange("", 0, height, width),), (1, height, width), None)
        tiles = TileTable(chunk, CPU).locate({"": torch.zeros(height * width, dtype=dtype)})
        residual = torch.zeros(1, height, width, dtype=fused.RESIDUAL_DTYPE)
        with only_compile(capability) as compiled:
            signs = quantizer.encode_signs(residual)
            quantizer.add_signs_(residual, signs)
            for sent in ([signs], []):
                message = quantizer.encode(tiles, residual, *fmt.make_state(residual).values(), 0, *sent)
                quantizer.decode_into(tiles, [message] * 2, 0.5, 1.0, torch.zeros(1), sent * 2)
            weights = [torch.zeros(9, dtype=dtype)]
            for update in ("zero", "shift", "subtract", "extrapolate", "extrapolate_and_return"):
                list_kernels.launch(
                    update, weights, weights, torch.tensor(True) if capability == 80 else None
                )
        for kernel in compiled:
            check_assembly(kernel, kernel.name != "send_right")


def launch_only_checked_variants():
    """In any dtype, layout and cluster. A quantizer needs one variant of each of its kernels."""
    kernel_check.TRITON_DEVICE_TYPES = ("cpu",)
    odd = {"w": (38, 26), "v": (114, 26)}
    dense = {"w": (264, 96), "v": (72, 96)}
    adapter = {"q.lora_A.w": (16, 520), "q.lora_B.w": (520, 16)}
    jobs = [("int4", odd, 4), ("int8", dense, 4), ("subbit", dense, 9), ("split", dense, 12)]
    jobs.append(("subbit-idle", adapter, 4))

    def pass_anyway(matches_twin, *_):
        matches_twin()  # its kernels have not run
        return True

    for (code, shapes, kernels), (hosts, inside) in product(jobs, [(2, 1), (3, 1), (2, 2)]):
        reduction._get_quantizer.cache_clear()
        positions = [WorkerPosition(k // inside, hosts, k % inside, inside) for k in range(hosts * inside)]
        with list_variants() as checked, patch.object(fused, "passes_check", pass_anyway):
            reducers = [reduction.QuantizedReducer(shapes, build_format(code), x, CPU) for x in positions]
        assert len(checked) == kernels, (code, sorted(name for name, _ in checked))

        forms = (torch.float32, 1, False), (torch.bfloat16, 0, True), (torch.float16, 1, True)
        with list_variants() as launched:
            for dtype, offset, sends_residuals in forms:
                gradients = {
                    name: torch.zeros(offset + size, dtype=dtype)[offset:]
                    for name, size in reducers[0].sizes.items()
                }
                if sends_residuals:
                    for chunk in reducers[0].list_residual_chunks():
                        simulate_collectives([x.iter_residual_collectives(chunk) for x in reducers], inside)
                for chunk in reducers[0].chunks:
                    steps = [x.iter_all_reduce_collectives(chunk, gradients) for x in reducers]
                    simulate_collectives(steps, inside)
        assert launched and launched <= checked, (code, hosts, inside, launched - checked)


def compile_for_amd():
    kernel_check.TRITON_DEVICE_TYPES = ("cpu",)
    with only_compile("gfx942") as compiled, patch.object(kernel_check, "warn_once"):
        for fmt in build_format("int4"), SplitFormat(32, 8), NarrowFormat(1):
            fused.failures.clear()
            fused.fuse(fmt, 16, 512, CPU)
            assert "disagrees" in fused.failures[CPU], fused.failures  # since the kernels have not run
        weights = [torch.zeros(9)]
        list_kernels.launch("extrapolate_and_return", weights, weights, torch.tensor(True))
    assert all("hsaco" in kernel.asm for kernel in compiled)
