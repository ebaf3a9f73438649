"""Checks of streamed gossip's kernels, which test_stream_kernels.py runs in a process of their own."""

import math
from contextlib import contextmanager
from itertools import product
from tempfile import TemporaryDirectory
from unittest.mock import patch

import torch
import torch.distributed as dist

from hf_decentral.sync.codecs import factors
from hf_decentral.sync.gossip.averaging.base import StreamSchedule
from hf_decentral.sync.gossip.stream import edits, fused, kernels, owners
from hf_decentral.sync.gossip.stream.rule import Chunk, split_message
from hf_decentral.sync.gossip.stream.shared_model import SharedModel
from hf_decentral.sync.transport import InMemoryTransport
from hf_decentral.utils import kernel_check
from tests.sync.codecs.triton_tools import check_assembly, count_work, only_compile
from tests.sync.gossip.stream_launches import count_steps
from tests.sync.gossip.streaming import Training, distance

CPU = torch.device("cpu")
SHAPES = [(74, 67), (9, 131), (5, 4, 3, 3), (39,), ()]
SIGNS = [
    Chunk(0, 3, 70, 67),
    Chunk(1, 2, 7, 131, has_column_scales=False),
    Chunk(2, 0, 5, 36),
    Chunk(3, 1, 37, 1),
    Chunk(4, 0, 1, 1),
]
FACTORS = [Chunk(0, 3, 70, 67, 33), Chunk(3, 0, 39, 1), Chunk(1, 0, 9, 131, 3), Chunk(2, 0, 5, 36, 2)]
WIDE_KERNELS = "measure_rows", "measure_columns", "pack_signs", "apply_messages"
TRAINED_SHAPES = (30, 4, 15), (9,)
RUNS = {
    2: [("stream(2, 1)", torch.bfloat16, None), ("stream(5, 2, 2)", torch.float32, None)],
    3: [("stream(2, 2)", torch.float32, "accumadamw")],
}
NOISE = factors.draw_noise(256, CPU, torch.float32)
# The twin's noise depends on a chunk's shape, and the kernels' on its batch.
share_noise = patch.object(factors, "_draw_noise", lambda *_: NOISE)


def use_triton(is_used=True):
    return patch.object(kernel_check, "TRITON_DEVICE_TYPES", ("cpu",) * is_used)


@contextmanager
def offload():
    """Copy the values as if they were in a host's memory, and take one chunk in each batch."""
    fetch = fused.FusedFragment._fetch_values
    with (
        patch.object(fused.FusedFragment, "_fetch_values", lambda *args: [x.clone() for x in fetch(*args)]),
        patch.object(fused, "_MOST_CHUNKS", 1),
    ):
        yield


def assert_equal_bits(first, second):
    torch.testing.assert_close(first, second, rtol=0, atol=0, equal_nan=True)
    assert torch.equal(first.nan_to_num().signbit(), second.nan_to_num().signbit())


def build_model(dtype, seed, size=1.0):
    """The weights have moved by ``size``, except for a row and a column. The second parameter is pruned."""
    torch.manual_seed(0)
    params = [(size * torch.randn(shape)).to(dtype) for shape in SHAPES]
    params[0][5] = -0.0
    model = SharedModel(params, InMemoryTransport())
    torch.manual_seed(seed)
    for x in params:
        rows = torch.logspace(-2, 0, math.prod(x.shape[:1]))[:, None]
        move = size * rows * (torch.randn(len(rows), 1) + torch.randn(x.shape).view(len(rows), -1))
        if x is params[0]:
            move[5], move[:, 7] = 0, 0
        x += move.view_as(x)
    params[1][:, ::3] = 0
    model.edits.mark([1])
    return model


def decode(fragment, message):
    return [
        x.decode(y, torch.float32) for x, y in zip(fragment, split_message(fragment, message), strict=True)
    ]


def check_encoding(fragment, dtype, size):
    model = build_model(dtype, 1, size)
    with use_triton():
        assert model.fuse(fragment) is not None
        ours = decode(fragment, model.encode(fragment)[0])
    twins = decode(fragment, model.encode(fragment)[0])
    for x, twin, (exact,) in zip(ours, twins, model._iterate_differences(fragment), strict=True):
        assert (exact - x).norm() <= 1.02 * (exact - twin).norm(), (x.shape, dtype, size)
        if fragment is SIGNS:
            torch.testing.assert_close(x, twin, rtol=2**-6, atol=0)
    assert not ours[0][2].any() and not ours[0][:, 7].any()


def check_what_is_not_finite(fragment):
    """It reaches the receivers in its chunk alone, unless it is in the shared model too, as a mask is."""
    for value, (place, index) in zip(
        (math.nan, math.inf, -math.inf), [(0, (9, 9)), (1, (8, 130)), (3, 9)], strict=True
    ):
        model = build_model(torch.float32, 1)
        model.params[place][index] = value
        model.params[2][0], model.values[2][0] = -math.inf, -math.inf
        with use_triton():
            message = model.encode(fragment)
        for chunk, x in zip(fragment, decode(fragment, message[0]), strict=True):
            assert x.isfinite().all() == (chunk.parameter != place), (chunk, value)
    check_applying(fragment, torch.float32, message)


def check_applying(fragment, dtype, received=None):
    """Two messages, and then an owner's reply, change the weights and the values by the twin's bits."""
    own = build_model(dtype, 1).encode(fragment)
    other = build_model(dtype, 2).encode(fragment) if received is None else received
    ours, twin = build_model(dtype, 1), build_model(dtype, 1)
    for model in (ours, twin):
        with use_triton(model is ours):
            model.apply_mean(fragment, other[0], own)
            model.apply(fragment, torch.cat([other, own]), [0.3, 0.7], [1])
    for x, expected in zip(ours.params + ours.values, twin.params + twin.values, strict=True):
        assert_equal_bits(x, expected)
    torch.testing.assert_close(ours.progress, twin.progress, rtol=1e-5, atol=0, equal_nan=True)
    assert not ours.params[1][:, ::3].any()


def check_owner(part):
    outer_lrs = torch.tensor([1.5, 1, 1.5, 1, 1.5])
    messages = torch.cat(
        [owners.encode_parts(build_model(torch.float32, k), [part], outer_lrs) for k in (1, 2, 3)]
    )
    shares = [0.2, 0.5, 0.3]
    ours, twin = build_model(torch.float32, 1), build_model(torch.float32, 1)
    for model in (ours, twin):
        model.allocate_residuals(1, [0], {})
        for x, z in zip(model.residuals.tensors.values(), model.values, strict=True):
            x.copy_(z.view_as(x) / 10)
    with use_triton():
        reply = owners.encode_reply(ours, part, messages, shares)
        owners.update_residuals(ours, part, messages, shares, reply)
    expected = owners.encode_reply(twin, part, messages, shares)
    sums = owners._iterate_sums(twin, part, messages, shares, 0.5)
    for (_, exact), x, y in zip(sums, decode(part, reply), decode(part, expected), strict=True):
        assert (exact - x).norm() <= 1.02 * (exact - y).norm() + 1e-6
    owners.update_residuals(twin, part, messages, shares, reply)
    torch.testing.assert_close(ours.residuals.tensors, twin.residuals.tensors)


def check_edits():
    shapes = [(385, 345), (70, 20, 10, 10), (0, 5), (9,), ()]
    dtypes = [torch.float32, torch.bfloat16, torch.float32, torch.float16, torch.float32]
    params = [torch.randn(shape).to(dtype) for shape, dtype in zip(shapes, dtypes, strict=True)]
    detector = edits.EditDetector(params, CPU, torch.float32)
    detector.record_weights()
    saved = detector.copy_norms()
    with use_triton(), patch.object(kernels, "_NORM_PROGRAMS", 2):
        detector.record_weights()
        params[0][333] = 0
        params[3][8] = 0
        detector.detect()
    assert detector.has_norms(saved) and detector.list_edited() == [0, 3]


def check_what_the_twin_takes():
    with use_triton():
        model = build_model(torch.float32, 1)
        model.params[2] = model.params[2].contiguous(memory_format=torch.channels_last)
        assert model.fuse(SIGNS) is None and build_model(torch.float64, 1).fuse(SIGNS) is None
        model = build_model(torch.float32, 1)
        model.params[0] = torch.zeros(74, 69)
        assert model.fuse(SIGNS) is None

        fused._passes_check.cache_clear()
        with (
            patch.object(kernels.Batch, "apply", lambda *_: 0),
            patch.object(kernel_check, "warn_once") as warn,
        ):
            assert build_model(torch.float32, 1).fuse(SIGNS) is None
        assert "disagree" in warn.call_args.args[0]
    fused._passes_check.cache_clear()
    fused.failures.clear()


@share_noise
def interpret():
    check_what_the_twin_takes()
    check_edits()
    for fragment, dtype, size in (SIGNS, torch.bfloat16, 1.0), (FACTORS, torch.float32, 1e-9):
        check_encoding(fragment, dtype, size)
        check_applying(fragment, dtype)
    check_what_is_not_finite(FACTORS)
    with offload():
        check_applying(SIGNS[1:3], torch.float32)
        check_owner(SIGNS[1:3])
    assert not fused.failures, fused.failures


@share_noise
def interpret_every_dtype_and_a_high_rank():
    for fragment in (SIGNS, FACTORS):
        for dtype in (torch.float32, torch.bfloat16, torch.float16):
            check_encoding(fragment, dtype, 1.0)
            check_applying(fragment, dtype)
        check_what_is_not_finite(fragment)
        check_owner(fragment)
    with offload():
        check_encoding(FACTORS, torch.float32, 1.0)
    with patch(f"{__name__}.SHAPES", [(135, 531), (9, 131)]):
        wide = [Chunk(0, 3, 132, 531, 66), Chunk(1, 0, 9, 131, 3)]
        check_encoding(wide, torch.float32, 1.0)
        check_applying(wide, torch.float32)
    assert not fused.failures, fused.failures


def train(worker, hosts, folder):
    """The last worker lacks Triton."""
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=worker, world_size=hosts)
    has_triton = worker < hosts - 1
    for averaging, dtype, optimizer in RUNS[hosts]:
        how = tuple(range(hosts)), averaging, optimizer, dtype
        with use_triton(has_triton), count_work() as work:
            training = Training(*how, worker, TRAINED_SHAPES).train(7)
            shared = training.shared()
            first, *others = training.handle.transport.gather(shared + training.evaluated())
        assert bool(work.kernels["apply_messages"]) == has_triton and not fused.failures
        for other in others:
            for x, y in zip(first, other, strict=True):
                assert_equal_bits(x, y)
        twin = Training(*how, shapes=TRAINED_SHAPES)
        start = [x[:1].float() for x in twin.weights()]
        expected = [z[:1] for z in twin.train(7).shared()]
        assert distance(shared, expected) < 0.02 * distance(start, expected), how
    dist.barrier()


@share_noise
def train_with_and_without_triton():
    """The workers are forks of this process, since those of tests/processes.py lack the interpreter."""
    for hosts in RUNS:
        with TemporaryDirectory() as folder:
            torch.multiprocessing.start_processes(train, (hosts, folder), hosts, start_method="fork")


def count_a_llamas_launches():
    for hosts, schedule, most in (
        (2, (25, 2), 15),
        (2, (25, 2, 5), 64),
        (2, (75, 3, 18), 64),
        (3, (25, 3), 34),
    ):
        steps = count_steps(StreamSchedule(*schedule), hosts)
        assert max(step.total() for step in steps) <= most, (hosts, schedule, steps)


def compile_for_gpus():
    for (capability, dtype), fragment in product(
        [(90, torch.float32), (80, torch.bfloat16)], (SIGNS, FACTORS)
    ):
        model = build_model(dtype, 1)
        model.allocate_residuals(1, [0], {})
        message = owners.encode_parts(model, [fragment], torch.ones(len(SHAPES)))
        with use_triton(), patch.object(fused, "_passes_check"), only_compile(capability) as compiled:
            model.apply(fragment, model.encode(fragment).expand(2, -1), [0.5, 0.5], [0])
            reply = owners.encode_reply(model, fragment, message, [1.0])
            owners.update_residuals(model, fragment, message, [1.0], reply)
            edits._measure_in_triton(model.params)
        for kernel in {kernel.hash: kernel for kernel in compiled}.values():
            check_assembly(kernel, has_wide_accesses=kernel.name in WIDE_KERNELS)
            if kernel.name == "apply_messages":  # or the shared model would differ from the twin's
                assert not any(word in kernel.asm["ptx"] for word in ("fma.", ".ftz", "add.f32", "mul.f32"))


def compile_for_amd():
    for fragment in (SIGNS, FACTORS):
        model = build_model(torch.bfloat16, 1)
        with use_triton(), patch.object(fused, "_passes_check"), only_compile("gfx942") as compiled:
            model.apply(fragment, model.encode(fragment).expand(2, -1), [0.5, 0.5], [0])
            edits._measure_in_triton(model.params)
        assert len(compiled) > 4 and all("hsaco" in kernel.asm for kernel in compiled)
