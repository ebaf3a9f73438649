"""A stand-in GPU, on which the package's CUDA branches run with CPU tensors and gloo.

Every operation runs at once, but is booked on the current stream, which has a vector clock and a virtual
time. That shows what a real GPU could reorder, and how long it would wait. As with NCCL, each group has a
stream, and messages have no tags. Collectives run one at a time, so workers that queue them in different
orders time out.
"""

import sys
import weakref
from collections import Counter, defaultdict
from contextlib import contextmanager
from datetime import timedelta
from functools import cache, partial
from operator import mul
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch.utils._python_dispatch import _disable_current_modes

from hf_decentral.sync.allreduce import hooks as all_reduce
from hf_decentral.sync.transport import background, exchange
from tests.operations import Operations, launches, list_written

COLLECTIVE_SECONDS = 0.02  # kernels take no time


def _ours(frame):
    return frame.f_globals.get("__name__", "").startswith("hf_decentral.")


def _called_by_us():
    return _ours(sys._getframe(2))


def _called_above_the_link():
    """Beside NCCL, the link gets only tensors that are really on the CPU."""
    frame = sys._getframe(2)
    return _ours(frame) and not frame.f_globals["__name__"].startswith("hf_decentral.sync.transport.link.")


def _place():
    frame = sys._getframe()
    while frame and not _ours(frame):
        frame = frame.f_back
    return f"{frame.f_globals['__name__']}:{frame.f_lineno}" if frame else "the training loop"


class Stream:
    def __init__(self, gpu, device=None, priority=0):
        self.gpu, self.cuda_stream = gpu, id(self)
        self.clock, self.seconds = Counter(), 0.0

    def wait_stream(self, other):
        self.clock, self.seconds = self.clock | other.clock, max(self.seconds, other.seconds)

    wait_event = follow = wait_stream  # a mutant replaces one of the first two

    def record_event(self, event=None):
        event = event or Event(self.gpu)
        event.record(self)
        return event

    def synchronize(self):
        self.gpu.host_waits.append(_place())
        self.gpu.main.follow(self)


class Event:
    def __init__(self, gpu, enable_timing=False):
        self.gpu = gpu

    def record(self, stream=None):
        stream = stream or self.gpu.current
        self.clock, self.seconds = stream.clock.copy(), stream.seconds

    def synchronize(self):
        self.gpu.host_waits.append(_place())
        self.gpu.main.follow(self)

    def query(self):
        return True

    def elapsed_time(self, later):
        return 1000 * (later.seconds - self.seconds)


class Gpu(Operations):
    """Finds ``races`` (unordered accesses to the same memory), ``early_frees`` (memory that the allocator
    could hand out while another stream uses it) and ``host_waits``."""

    def __init__(self):
        super().__init__()
        self.main = self.current = Stream(self)
        self.races, self.early_frees, self.host_waits = set(), set(), []
        self._group_streams = defaultdict(partial(Stream, self))
        self._blocks = {}
        self.main_guards = True

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        if operation is torch.ops.aten._local_scalar_dense.default:
            self.host_waits.append(_place())
            if args[0].is_meta:
                return True  # asked whether weights are finite
        result = super().__torch_dispatch__(operation, types, args, kwargs)
        for tensor in _with_data(result):
            self._block(tensor)
        if launches(operation):
            kwargs = kwargs or {}
            written = [args[k] if k < len(args) else kwargs.get(name) for k, name in list_written(operation)]
            self._book(self.current, [*args, *kwargs.values()], written or result)
        return result

    def _block(self, tensor):
        storage = tensor.untyped_storage()
        if id(storage) not in self._blocks:
            self._blocks[id(storage)] = SimpleNamespace(owner=self.current, recorded=set(), accesses={})
            weakref.finalize(storage, self._free, id(storage)).atexit = False
        return self._blocks[id(storage)]

    def _free(self, key):
        block = self._blocks.pop(key)
        # A side stream waits for the main one before it allocates again.
        guards = {block.owner, *[self.main] * self.main_guards, *block.recorded}
        for (stream, *_), (tick, place) in block.accesses.items():
            if all(guard.clock[stream] < tick for guard in guards):
                self.early_frees.add(place)

    def _book(self, stream, read, written):
        stream.clock[stream] += 1
        place = _place()
        for writes, tensors in ((False, read), (True, written)):
            for tensor in _with_data(tensors):
                steps, low = tensor.stride(), tensor.data_ptr()
                high = low + (sum(map(mul, tensor.shape, steps)) - sum(steps) + 1) * tensor.itemsize
                accesses = self._block(tensor).accesses
                for (other, start, end, wrote), (tick, before) in accesses.items():
                    if (writes or wrote) and start < high and low < end and stream.clock[other] < tick:
                        self.races.add((before, place))
                accesses[stream, low, high, writes] = stream.clock[stream], place

    def _communicate(self, group, read, written, start):
        self.counts["collective"] += 1
        stream, done, held = self._group_streams[id(group)], Event(self), [*read, *written]
        stream.follow(self.current)
        stream.seconds += COLLECTIVE_SECONDS
        self._book(stream, read, written)
        done.record(stream)
        if _with_data(held):
            with _disable_current_modes(), torch.no_grad():
                copies = {id(tensor): tensor.clone() for tensor in held}  # gloo frees on threads of its own
                for work in start(lambda tensor: copies[id(tensor)]):
                    work.wait(timedelta(seconds=60))
                for tensor in written:
                    tensor.copy_(copies[id(tensor)])

        def wait():  # no timeout: with one, NCCL blocks the host
            self.current.follow(done)
            held.clear()

        return SimpleNamespace(wait=wait)

    def collective(self, real, *tensors, group=None, async_op=False, **options):
        def start(copy):
            return [real(*map(copy, tensors), group=group, async_op=True, **options)]

        work = self._communicate(group, tensors[1:], tensors[:1], start)
        return work if async_op else work.wait()

    def batch(self, ops):
        def start(copy):
            return [op.op(copy(op.tensor), op.peer, op.group) for op in ops]

        sent, received = ([op.tensor for op in ops if op.op is kind] for kind in (dist.isend, dist.irecv))
        return [self._communicate(ops[0].group, sent, received, start)]

    def record_stream(self, tensor, stream):
        self._block(tensor).recorded.add(stream)

    @contextmanager
    def on(self, stream):
        before, self.current = self.current, stream
        try:
            yield
        finally:
            self.current = before


def _with_data(tree):
    if isinstance(tree, torch.Tensor):
        return [tree] if not tree.is_meta and tree.numel() else []
    if isinstance(tree, list | tuple):
        return [leaf for branch in tree for leaf in _with_data(branch)]
    return []


@contextmanager
def stand_in_gpu():
    """Inside, the package takes every tensor for a CUDA tensor, and every group for NCCL's."""
    gpu, zeros = Gpu(), torch.zeros

    def zeros_here(*args, device=None, **options):
        return zeros(*args, device=None if "cuda" in str(device) else device, **options)

    cuda = {
        "Stream": partial(Stream, gpu),
        "Event": partial(Event, gpu),
        "stream": gpu.on,
        "current_stream": lambda device=None: gpu.current,
        "current_device": lambda: 0,
        "is_available": lambda: _called_by_us(),
    }
    with pytest.MonkeyPatch.context() as patch:
        for name, value in cuda.items():
            patch.setattr(torch.cuda, name, value)
        for name in ("all_reduce", "broadcast", "all_to_all_single"):
            patch.setattr(dist, name, partial(gpu.collective, getattr(dist, name)))
        patch.setattr(dist, "batch_isend_irecv", gpu.batch)
        patch.setattr(dist, "get_backend_config", lambda group=None: "cpu:gloo,cuda:nccl")
        patch.setattr(torch, "zeros", zeros_here)
        patch.setattr(torch.Tensor, "is_cuda", property(lambda _: _called_above_the_link()))
        patch.setattr(torch.Tensor, "is_cpu", property(lambda _: not _called_by_us()))
        patch.setattr(torch.Tensor, "record_stream", lambda *args: gpu.record_stream(*args))
        patch.setattr(all_reduce, "make_gradient_future", lambda _: torch.futures.Future())
        patch.setattr(background, "_get_stream", cache(background._get_stream.__wrapped__))
        patch.setattr(exchange, "time", SimpleNamespace(perf_counter=lambda: 0.0))  # queueing takes no time
        with gpu:
            yield gpu


@contextmanager
def reusing_freed_memory(gpu, module):
    """Turn early frees into wrong numbers: once a line of this module has had one, it writes zeros.

    Operations run at once here, so the access that came too late cannot itself be spoiled.
    """
    book = gpu._book

    def spoil(stream, read, written):
        book(stream, read, written)
        if (place := _place()).startswith(module) and place in gpu.early_frees:
            for tensor in _with_data(written):
                tensor.zero_()

    gpu._book = spoil
    try:
        yield
    finally:
        del gpu._book
