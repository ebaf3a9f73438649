"""Buckets: parameters that travel together, how they are cut, and the exchange that is under way."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from math import prod
from typing import Any, cast

import torch
from torch import Tensor
from torch.autograd.profiler import record_function

from hf_decentral.averaging import Exchange, State
from hf_decentral.averaging.rules import get_rule
from hf_decentral.engine.sharing import is_dtensor
from hf_decentral.errors import ParameterError
from hf_decentral.transport import Pending, Processes, Send, Transport

MOST = 32  # buckets of one dtype
_ALIGN_BYTES = 64  # a cache line, and the widest vector register

Name = Callable[[Tensor], str]
"""How a parameter is called in messages."""

Land = Callable[[Tensor, Tensor, State], None]
"""See :attr:`Averaging.land`."""


def to_local(tensor: Tensor) -> Tensor:
    """What lies in this process of a tensor: all of it, or its shard, in the same memory."""
    if is_dtensor(tensor):
        with torch.no_grad():
            return tensor.to_local()
    return tensor


def count_copies(p: Tensor, mates: int) -> int:
    """How many of the ``mates`` processes of a worker hold the same numbers of a parameter as this one."""
    if not is_dtensor(p):
        return mates
    cuts = [axis for axis, placement in enumerate(p.placements) if not placement.is_replicate()]
    return mates // prod(map(p.device_mesh.size, cuts))


def check_parameters(params: Sequence[Tensor], stack: int, name: Name, mates: Sequence[int]) -> None:
    """See that every parameter can be exchanged.

    Args:
        params: the parameters.
        stack: length of their leading axis of workers; 0 where a process holds one worker.
        name: how to call them in a message.
        mates: the processes among which a parameter may be spread.

    Raises:
        ParameterError: a parameter that cannot.
    """
    for p in params:
        if getattr(p, "_fsdp_flattened", False):
            advice = "use fully_shard(module, mesh=...), which is FSDP2, and mesh= of decentralize()"
            raise _unsupported_parameter(name(p), "flattened by FullyShardedDataParallel", advice)
        _spread_inside(p, name, mates)
        if torch.nn.parameter.is_lazy(p) or p.device.type == "meta":
            advice = "run one forward pass, or load the weights, before decentralize()"
            raise _unsupported_parameter(name(p), "not initialized yet", advice)
        own = to_local(p).data
        if p.layout != torch.strided or type(own) is not Tensor:
            kind = str(p.layout) if p.layout != torch.strided else f"a {type(own).__name__}"
            raise _unsupported_parameter(name(p), kind, "decentralize plain parameters only")
        if stack and (p.dim() == 0 or p.shape[0] != stack):
            raise ParameterError(
                f"{name(p)} has shape {list(p.shape)}",
                f"with {stack} workers in one process the first axis of every parameter has {stack} entries",
                "stack the workers' parameters with torch.stack",
            )
    _no_partial_overlap([(to_local(p), name(p)) for p in params])


def _spread_inside(p: Tensor, name: Name, mates: Sequence[int]) -> None:
    """See that a sharded parameter is spread over the processes of one worker, and no further."""
    processes = sorted(p.device_mesh.mesh.flatten().tolist()) if is_dtensor(p) else []
    if not set(processes) <= set(mates):
        raise ParameterError(
            f"{name(p)} is spread over the processes {', '.join(map(str, processes))}",
            f"expected only those of its worker, which is {', '.join(map(str, mates))} here",
            "make mesh = init_device_mesh(device, (workers, devices), mesh_dim_names=('replicate', "
            "'shard')), shard with fully_shard(module, mesh=mesh['shard']), and pass mesh=mesh['replicate']",
        )


def _no_partial_overlap(params: Sequence[tuple[Tensor, str]]) -> None:
    spans: dict[tuple[int, int], tuple[Tensor, str]] = {}
    for p, name in params:
        if p.numel():
            first, other = spans.setdefault((p.data_ptr(), p.data_ptr() + _extent(p)), (p, name))
            if (first.shape, first.stride(), first.dtype) != (p.shape, p.stride(), p.dtype):
                raise _overlapping_parameters(other, name)  # a transposed view of the other
    ordered = sorted(spans)
    for before, after in pairwise(ordered):
        if after[0] < before[1]:
            raise _overlapping_parameters(spans[before][1], spans[after][1])


def _extent(p: Tensor) -> int:
    """Bytes from the first to the end of the last element."""
    last = sum((n - 1) * stride for n, stride in zip(p.shape, p.stride(), strict=True))
    return (last + 1) * p.element_size()


def dense(p: Tensor) -> bool:
    """True where the elements fill a span of memory without gaps, in whatever order of axes."""
    expected = 1
    for stride, n in sorted((s, n) for s, n in zip(p.stride(), p.shape, strict=True) if n > 1):
        if stride != expected:
            return False
        expected *= n
    return True


def split_into_buckets(
    params: Sequence[Tensor], workers: int, megabytes: float, mates: int = 1
) -> list[list[list[Tensor]]]:
    """The parameters of each bucket; tied ones, which share their memory, stand together.

    Args:
        params: the parameters.
        workers: how many of them live in this process.
        megabytes: about how much of each worker goes into one bucket; there are :data:`MOST` of a dtype at
            most.
        mates: processes of each worker; what several of them hold has buckets of its own.
    """
    kinds: dict[tuple[Any, ...], dict[tuple[int, int], list[Tensor]]] = {}
    for k, p in enumerate(reversed(params)):  # the last layers have their gradients first
        tied, own = (
            kinds.setdefault((p.device, p.dtype, count_copies(p, mates), get_rule(p)), {}),
            to_local(p),
        )
        tied.setdefault((own.data_ptr(), 0) if own.numel() else (0, k + 1), []).append(p)
    buckets: list[list[list[Tensor]]] = []
    for tied in kinds.values():
        sizes = [to_local(same[0]).nbytes // workers for same in tied.values()]
        limit = max(megabytes * 2**20, sum(sizes) / MOST)
        filled = limit
        for same, size in zip(tied.values(), sizes, strict=True):
            if filled >= limit:
                buckets.append([])
                filled = 0.0
            buckets[-1].append(same)
            filled += size
    return buckets


def _unsupported_parameter(name: str, what: str, advice: str) -> ParameterError:
    """A parameter that cannot be exchanged."""
    return ParameterError(f"{name} is {what}", "expected a dense tensor of its own", advice)


def _overlapping_parameters(first: str, second: str) -> ParameterError:
    """Two parameters that share a part of their memory."""
    return ParameterError(
        f"{first} and {second} share a part of their memory",
        "parameters either share all of their memory (tied weights) or nothing",
        "give one of them memory of its own (parameter.data = parameter.data.clone())",
    )


class Transfer:
    """One averaging of some numbers under way: drives the generator of a method over a transport.

    Args:
        exchange: that generator, not yet started.
        x: the numbers, ``[W, P]``. They are only read until :meth:`combine`, which writes the average there.
        transport: what carries them.
        step: number of the round.
        number: that of the bucket.
        run_in_background: whether the method runs behind the computing from its first line.
        held: send nothing until :meth:`release`, or until somebody waits for the result.
    """

    def __init__(
        self,
        exchange: Exchange,
        x: Tensor,
        transport: Transport,
        step: int,
        number: int,
        behind: bool,
        held: bool = False,
    ) -> None:
        self._exchange = exchange
        self._x = x

        def start(request: Send) -> Pending:
            with record_function("hf_decentral: begin"):
                return transport.start(request, step, number)

        self._start = start
        begin = (
            partial(transport.run_in_background, like=x)
            if isinstance(transport, Processes)
            else transport.run_in_background
        )
        self._behind = begin if behind else None
        self._joined: Callable[..., None] | None = None
        self._pending: Pending | None = None
        self.held = True
        if not held:
            self.release()

    def release(self) -> None:
        """Start to send, unless that was done."""
        if not self.held:
            return
        self.held = False
        with torch.inference_mode(False), torch.no_grad():
            if self._behind is not None:
                self._joined = self._behind(self._drive)
            else:
                self._pending = self._start(cast("Send", next(self._exchange)))

    def finish(self) -> None:
        """Wait until nothing is on the wire."""
        self.release()
        if self._joined is not None:
            self._joined()
        if self._pending is not None:
            self._pending.settle()

    def combine(self) -> None:
        """Finish, let the method come to its end, and write the average to ``x``."""
        self.finish()
        answer = None if self._pending is None else self._pending.result()
        while True:
            try:
                request = self._exchange.send(answer)
            except StopIteration as end:
                average: Tensor = end.value
                break
            answer = self._start(cast("Send", request)).result()
        if average is not self._x:
            self._x.copy_(average)

    def _drive(self) -> None:
        """All phases up to the point at which the method wants to write to ``x``."""
        answer = None
        while isinstance(request := self._exchange.send(answer), Send):
            answer = self._start(request).result()


class Bucket:
    """Some parameters, and the copy of them that travels.

    The parameters stay the user's own tensors. The copy is filled when an exchange begins, and holds the
    average when it has ended. Into the parameters goes what the average differs by from what was sent, so
    that all that anybody wrote to them meanwhile (a clamp, another point of the optimizer, loaded weights) is
    kept.

    Args:
        tied: the parameters of this bucket; those that share their memory stand together.
        stack: length of their leading axis of workers; 0 where a process holds one worker.
        shard_group: processes of each worker.

    Attributes:
        tied: see above.
        copies: processes of this worker that hold the same parameters.
        rule: the number of the rule by which they are averaged; 0: as most are.
        x: the copy, ``[W, P]``. Nobody writes to it while it travels.
        layout: offset and shape (without the axis of workers) of each parameter in a row of it.
        begun: the step in whose round it travels; None: nothing is under way.
    """

    def __init__(self, tied: list[list[Tensor]], stack: int, mates: int = 1) -> None:
        self.tied = tied
        self.copies = count_copies(tied[0][0], mates)
        self.rule = get_rule(tied[0][0])
        self._stack = stack
        params = self._params
        rows, align = stack or 1, max(1, _ALIGN_BYTES // params[0].element_size())
        offsets, total = [], 0
        for p in params:
            offsets.append(total)
            total += -(-(p.numel() // rows) // align) * align
        shapes = [tuple(p.shape[1:] if stack else p.shape) for p in params]
        self.layout = list(zip(offsets, shapes, strict=True))
        # In the parameter's own memory format.
        self._strides = [
            p.stride() if dense(p) and not stack else p.new_empty(shape, device="meta").stride()
            for p, shape in zip(params, shapes, strict=True)
        ]
        self.x = params[0].detach().new_zeros(rows, total)
        self._views = [view for _, view in self.parts(self.x)]
        self._masked = not all(bool(p.isfinite().all()) for p in params)
        self.begun: int | None = None
        self._transfer: Transfer | None = None

    @property
    def _params(self) -> list[Tensor]:
        """What lies here of the parameters, tied ones once."""
        return [to_local(same[0]) for same in self.tied]

    def parts(self, x: Tensor) -> Iterator[tuple[list[Tensor], Tensor]]:
        """The parameters (tied ones together), each with its part of some ``x [K, P]``."""
        for same, (offset, shape), stride in zip(self.tied, self.layout, self._strides, strict=True):
            if self._stack:
                yield same, x.as_strided((len(x), *shape), (x.shape[1], *stride), offset)
            else:
                yield same, x.as_strided(shape, stride, offset)

    @torch.no_grad()
    def fill(self) -> None:
        """Copy the parameters into ``x``."""
        torch._foreach_copy_(self._views, self._params)

    @torch.no_grad()
    def values(self) -> Tensor:
        """The parameters as they are now, in memory of their own, ``[W, P]``."""
        x = torch.zeros_like(self.x)
        torch._foreach_copy_([view for _, view in self.parts(x)], self._params)
        return x

    @torch.no_grad()
    def put(self, x: Tensor) -> None:
        """Give the parameters the values of an ``x [W, P]``."""
        torch._foreach_copy_(self._params, [view for _, view in self.parts(x)])

    def written(self) -> bool:
        """Whether somebody wrote to the parameters since they were sent."""
        return not all(torch.equal(p, view) for p, view in zip(self._params, self._views, strict=True))

    def begin(
        self,
        exchange: Exchange,
        transport: Transport,
        step: int,
        number: int,
        behind: bool,
        held: bool = False,
    ) -> None:
        """Start to send, and return at once; see :class:`Transfer`."""
        self._transfer = Transfer(exchange, self.x, transport, step, number, behind, held)
        self.begun = step

    @property
    def held(self) -> bool:
        """Whether a round has begun of which nothing was sent yet."""
        return self._transfer is not None and self._transfer.held

    def release(self) -> None:
        """Start to send a round that was held."""
        if self._transfer is not None:
            self._transfer.release()

    def finish(self) -> None:
        """Wait until nothing is on the wire; the parameters stay as they are."""
        if self._transfer is not None:
            self._transfer.finish()

    def combine(self, state: State, land: Land | None = None) -> None:
        """Finish, and bring what arrived into the parameters.

        Args:
            state: what the averaging method remembers of this bucket.
            land: how to bring it in; None: as the difference to what was sent.
        """
        transfer = cast("Transfer", self._transfer)
        transfer.finish()
        try:
            with record_function("hf_decentral: combine"):
                if land is None:
                    self._add_difference(transfer)
                else:
                    transfer.combine()
                    now = self.values()
                    land(now, self.x, state)
                    self.put(now)
        except ParameterError:  # the method refuses what arrived: it is gone, and the next round begins anew
            self.drop()
            raise
        self.drop()

    def drop(self) -> None:
        """Forget what was under way."""
        self.begun = self._transfer = None

    def _add_difference(self, transfer: Transfer) -> None:
        """``p <- (p - sent) + average``: where nobody wrote to ``p``, exactly the average."""
        pairs = list(zip(self._params, self._views, strict=True)) if self._masked else []
        unwritten = [p == view for p, view in pairs]
        with uninterrupted():
            torch._foreach_sub_(self._params, self._views)
            try:
                transfer.combine()
            finally:  # of a round that failed, what was sent goes back
                torch._foreach_add_(self._params, self._views)
                for (p, view), same in zip(pairs, unwritten, strict=True):
                    p.copy_(torch.where(same, view, p))  # an infinite weight, as of a mask, has no difference


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Let Ctrl-C wait for the end: whoever catches it and saves the model finds no half-made sums in it."""
    if threading.current_thread() is not threading.main_thread() or signal.getsignal(signal.SIGINT) is None:
        yield  # Python interrupts other threads never, and this one only by a handler of its own
        return
    if getattr(signal.getsignal(signal.SIGINT), "never_raises", False):
        yield  # raising the signal again would count as a second Ctrl-C
        return
    received: list[int] = []
    before = signal.signal(signal.SIGINT, lambda number, frame: received.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)
        if received:
            signal.raise_signal(signal.SIGINT)


class Buckets(list[Bucket]):
    """The buckets of all parameters of an optimizer: some for each device and dtype.

    Args:
        params: the parameters.
        stack: length of their leading axis of workers; 0 where a process holds one worker.
        megabytes: about how much of each worker goes into one bucket.
        shard_group: processes of each worker.
    """

    def __init__(self, params: Sequence[Tensor], stack: int, megabytes: float, mates: int = 1) -> None:
        self.params = list(params)
        together = split_into_buckets(params, max(1, stack), megabytes, mates)
        super().__init__(Bucket(tied, stack, mates) for tied in together)

    def release(self) -> None:
        """Send all that was held, before any of it is awaited."""
        for bucket in self:
            bucket.release()

    def fits(self, params: Sequence[Tensor]) -> bool:
        """True while the same parameters with the same shapes, dtypes and ties are to be exchanged."""
        if [id(p) for p in params] != [id(p) for p in self.params]:
            return False
        pointers = set()
        for bucket in self:
            x = bucket.x
            for same, (_, shape) in zip(bucket.tied, bucket.layout, strict=True):
                first = to_local(same[0])
                pointer = first.data_ptr()
                if first.numel() and pointer in pointers:
                    return False  # tied since
                pointers.add(pointer)
                for p in map(to_local, same):
                    if p.dtype != x.dtype or p.device != x.device or p.data_ptr() != pointer:
                        return False
                    if (p.shape[1:] if bucket._stack else p.shape) != shape:
                        return False
        return True
