"""Group parameters into flat buckets, and run one exchange of a bucket over a transport."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from operator import attrgetter
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.autograd.profiler import record_function

from hf_decentral.errors import ParameterError
from hf_decentral.sync.gossip.averaging import Exchange, State
from hf_decentral.sync.gossip.averaging.rules import get_tensor_averaging_rule_index
from hf_decentral.sync.replicas.deferred import Averages, DeferredAverage
from hf_decentral.sync.replicas.parameters import (
    all_finite,
    count_ranks_holding_same_shard,
    is_non_overlapping_and_dense,
    to_local,
)
from hf_decentral.sync.transport import PendingExchange, ProcessTransport, Send, Transport
from hf_decentral.sync.transport.exchange import UnscaledSum

MAX_BUCKETS = 32  # buckets of one dtype
_CACHED_ROUNDS = 8
_ALIGN_BYTES = 64  # a cache line, and the widest vector register
_get_shape = attrgetter("shape")
_get_dtype = attrgetter("dtype")

Land = Callable[[Tensor, Tensor, State], None]
"""See :attr:`Averaging.land`."""


def count_padded_elements(parameter: Tensor, workers: int = 1) -> int:
    """Return the room that one worker's part of a parameter takes in a bucket, or in AccumAdam's pack."""
    unit = max(1, _ALIGN_BYTES // parameter.element_size())
    return -(-(parameter.numel() // workers) // unit) * unit


class BucketTransfer:
    """An asynchronous exchange of one parameter bucket with the neighbours, used like a future. It sends what
    the averaging method's generator yields, and passes the replies back to the generator.

    Args:
        exchange: the generator, not yet started.
        x: the values to average, ``[local workers, elements]``; only read until :meth:`result`.
        step: the optimizer step that this exchange belongs to.
        index: the bucket's position among the optimizer's buckets.
        background: run the generator on a thread or a side CUDA stream, overlapped with compute.
        held: send nothing until :meth:`start_if_postponed` or :meth:`wait` is called.
    """

    def __init__(
        self,
        exchange: Exchange,
        x: Tensor,
        transport: Transport,
        step: int,
        index: int,
        background: bool,
        held: bool = False,
    ) -> None:
        self._exchange = exchange
        self._x = x
        self._transport = transport
        self.step = step
        self._index = index
        self._background = background
        self._join: Callable[..., None] | None = None
        self._pending: PendingExchange | None = None
        self.held = True
        if not held:
            self.start_if_postponed()

    def start_if_postponed(self) -> None:
        """Start sending the bucket, if the transfer was created with ``held=True`` and has not started."""
        if not self.held:
            return
        self.held = False
        with torch.inference_mode(False), torch.no_grad():
            if not self._background:
                self._pending = self._start_send(cast("Send", next(self._exchange)))
            elif isinstance(self._transport, ProcessTransport):
                self._join = self._transport.run_in_background(self._run_background_sends, like=self._x)
            else:
                self._join = self._transport.run_in_background(self._run_background_sends)

    def wait(self) -> None:
        """Wait until the bucket's messages are sent and received, without writing the average yet."""
        self.start_if_postponed()
        if self._join is not None:
            self._join()
        if self._pending is not None:
            self._pending.wait_for_transfer()

    def result(self) -> Tensor:
        """Wait for the exchange, let the averaging method finish, and return the flat bucket tensor, which
        now holds the average.
        """
        self.wait()
        received = None if self._pending is None else self._pending.result()
        while True:
            try:
                request = self._exchange.send(received)
            except StopIteration as end:
                average: Tensor = end.value
                return self._x if average is self._x else self._x.copy_(average)
            received = self._start_send(cast("Send", request)).result()

    def wait_for_unscaled_sum(self) -> UnscaledSum | None:
        """Wait for a plain exchange, and return the sum and the weight that make up its average.

        It replaces :meth:`result`, and returns None if the transport offers no such sum.
        """
        self.wait()
        return None if self._pending is None else self._pending.wait_for_unscaled_sum()

    def _start_send(self, request: Send) -> PendingExchange:
        with record_function("hf_decentral: begin"):
            return self._transport.start(request, self.step, self._index)

    def _run_background_sends(self) -> None:
        """Send the messages that the averaging method's generator requests, until it yields
        ``ResumeOnMainThread``. The code after that marker may write to the bucket, so it runs later, in the
        training thread.
        """
        received = None
        while isinstance(request := self._exchange.send(received), Send):
            received = self._start_send(request).result()


class Bucket:
    """A group of parameters that are sent to the neighbours together, and the flat copy of them that is sent.

    The parameters remain the user's own tensors. The copy is filled when an exchange starts, and holds the
    average when it ends. The parameters then change by ``average - sent``, which preserves anything written
    to them meanwhile (a clamp, an optimizer's evaluation point, loaded weights).

    Args:
        tied: the parameters, grouped so that tied ones (which share memory) are in one list.
        stack: size of the parameters' leading worker axis; 0 if a process holds one worker.
        shard_count: processes per worker.

    Attributes:
        copies: the number of this worker's processes that hold identical values of the bucket.
        rule: the index of the per-parameter averaging rule that applies; 0 is the default method.
        layout: each parameter's offset in a row of ``x``, and its shape without the worker axis.
        transfer: the exchange in flight, or None.
    """

    def __init__(self, tied: list[list[Tensor]], stack: int, shard_count: int = 1) -> None:
        self.tied = tied
        self.copies = count_ranks_holding_same_shard(tied[0][0], shard_count)
        self.rule = get_tensor_averaging_rule_index(tied[0][0])
        self._stack = stack
        params = self._params
        rows = stack or 1
        offsets = []
        total = 0
        for p in params:
            offsets.append(total)
            total += count_padded_elements(p, rows)
        shapes = [tuple(p.shape[1:] if stack else p.shape) for p in params]
        self.layout = list(zip(offsets, shapes, strict=True))
        # Keep each parameter's memory format, such as channels-last.
        self._strides = [
            p.stride()
            if is_non_overlapping_and_dense(p) and not stack
            else p.new_empty(shape, device="meta").stride()
            for p, shape in zip(params, shapes, strict=True)
        ]
        self._shape = rows, total
        self.dtype = params[0].dtype
        self.device = params[0].device
        self._has_infinities = not all_finite([p.detach() for p in params])
        self.transfer: BucketTransfer | None = None
        # The optimizer's step can apply the average unless a parameter is tied or infinite.
        self.can_defer_average = not self._has_infinities and all(len(same) == 1 for same in tied)
        self._has_local_shards = any(local is not same[0] for local, same in zip(params, tied, strict=True))
        self._received_memory: object = None
        self._averages: dict[tuple[float, bool, bool], Averages] = {}  # for each kind of round

    @cached_property
    def x(self) -> Tensor:
        """The flat copy, ``[local workers, elements]``. It must not be written while it is in flight.

        It is allocated on first use, since streamed gossip needs none.
        """
        with torch.inference_mode(False):  # training reuses it
            return self._allocate_flat()

    @cached_property
    def views(self) -> list[Tensor]:
        """Each parameter's slice of ``x``."""
        with torch.inference_mode(False):
            return [view for _, view in self.iterate_param_views(self.x)]

    def split_average(self, total: UnscaledSum, fills_received: bool) -> Averages:
        """Return each parameter's part of a finished exchange. Rounds repeat, so the result is cached."""
        # The cached views keep their memory, so no other buffer can have that address.
        memory = total.received.data_ptr(), total.received.dtype
        if memory != self._received_memory or len(self._averages) > _CACHED_ROUNDS:
            self._received_memory = memory
            self._averages.clear()
        mixing = total.weight, total.adds_payload, fills_received
        if mixing not in self._averages:
            views = zip(self.iterate_param_views(total.received), self.views, strict=True)
            self._averages[mixing] = {
                id(p): DeferredAverage(p, sent, received, *mixing) for ((p,), received), sent in views
            }
        averages = self._averages[mixing]
        if self._has_local_shards:  # FSDP2 may replace them
            return {key: own._replace(parameter=to_local(own.parameter)) for key, own in averages.items()}
        return averages

    def _allocate_flat(self) -> Tensor:
        return torch.zeros(self._shape, dtype=self.dtype, device=self.device)

    @property
    def pending_exchange_step(self) -> int | None:
        """The step of this bucket's exchange that has started but is not applied yet, or None."""
        return None if self.transfer is None else self.transfer.step

    @property
    def _params(self) -> list[Tensor]:
        """The local shards of the parameters, with tied ones listed once."""
        return [to_local(same[0]) for same in self.tied]

    def iterate_param_views(self, x: Tensor) -> Iterator[tuple[list[Tensor], Tensor]]:
        """Yield ``(tied tensors, view)`` for each parameter of the bucket, where the view is that parameter's
        slice of ``x``. ``x`` is a flat ``[rows, elements]`` tensor with the bucket's layout.
        """
        for same, (offset, shape), stride in zip(self.tied, self.layout, self._strides, strict=True):
            if self._stack:
                yield same, x.as_strided((len(x), *shape), (x.shape[1], *stride), offset)
            else:
                yield same, x.as_strided(shape, stride, offset)

    @torch.no_grad()
    def copy_from_params(self) -> None:
        """Copy the current parameters into the bucket's flat send buffer."""
        torch._foreach_copy_(self.views, self._params)

    @torch.no_grad()
    def flatten_params(self) -> Tensor:
        """Return a new flat copy of the current parameters, ``[local workers, elements]``."""
        x = self._allocate_flat()
        torch._foreach_copy_([view for _, view in self.iterate_param_views(x)], self._params)
        return x

    @torch.no_grad()
    def copy_to_params(self, x: Tensor) -> None:
        """Overwrite the parameters with the values of a flat tensor, ``[local workers, elements]``."""
        torch._foreach_copy_(self._params, [view for _, view in self.iterate_param_views(x)])

    def params_changed_since_send(self) -> bool:
        """Return whether the parameters have changed since they were sent."""
        return not all(torch.equal(p, view) for p, view in zip(self._params, self.views, strict=True))

    def apply_average(
        self, transfer: BucketTransfer, state: State, update_params_fn: Land | None = None
    ) -> None:
        """Wait for this bucket's exchange, and update the parameters with the resulting average.

        Args:
            state: the averaging method's state for this bucket.
            update_params_fn: the averaging method's function that updates the parameters; None adds ``average
                - sent``.
        """
        transfer.wait()
        try:
            with record_function("hf_decentral: combine"):
                if update_params_fn is None:
                    self._add_averaging_delta_to_params(transfer)
                else:
                    average = transfer.result()
                    current = self.flatten_params()
                    update_params_fn(current, average, state)
                    self.copy_to_params(current)
        except ParameterError:  # the method refused what arrived, so the next step starts a new round
            self.transfer = None
            raise
        self.transfer = None

    def _add_averaging_delta_to_params(self, transfer: BucketTransfer) -> None:
        """Add the change that averaging made to the sent copy to each parameter: ``p = (p - sent) +
        average``. A parameter that is unchanged since sending becomes exactly the average.
        """
        params = self._params
        pairs = list(zip(params, self.views, strict=True)) if self._has_infinities else []
        unchanged = [p == view for p, view in pairs]
        with defer_interrupt():
            torch._foreach_sub_(params, self.views)
            try:
                transfer.result()
            finally:  # if the round failed, this adds back what was sent
                torch._foreach_add_(params, self.views)
                for (p, view), same in zip(pairs, unchanged, strict=True):
                    p.copy_(torch.where(same, view, p))  # inf - inf is NaN, as in a mask that is a parameter


class ParameterBuckets(list[Bucket]):
    """The buckets of an optimizer's parameters, separate for each device and dtype.

    Args:
        stack: size of the parameters' leading worker axis; 0 if a process holds one worker.
        megabytes: approximate size of a bucket, per worker.
        shard_count: processes per worker.
    """

    def __init__(self, params: Sequence[Tensor], stack: int, megabytes: float, shard_count: int = 1) -> None:
        self.params = list(params)
        self._matched: list[Any] = []  # the parameters' memory when they last matched
        groups = split_into_buckets(params, max(1, stack), megabytes, shard_count)
        super().__init__(Bucket(tied, stack, shard_count) for tied in groups)

    def list_untied_params(self) -> list[Tensor]:
        """Return the parameters, with one for each group of tied ones."""
        return [same[0] for bucket in self for same in bucket.tied]

    def matches_param_layout(self, params: Sequence[Tensor]) -> bool:
        """Return whether the buckets still hold these parameters, with the same shapes, dtypes and ties."""
        if list(map(id, params)) != list(map(id, self.params)):
            return False
        local = [p if type(p) is nn.Parameter else to_local(p) for p in params]
        # Most steps change nothing, which `map` finds out without Python's time for each tensor.
        memory = [list(map(read, local)) for read in (Tensor.data_ptr, _get_shape, _get_dtype)]
        if memory != self._matched and not self._has_same_shapes_and_ties():
            return False
        self._matched = memory
        return True

    def _has_same_shapes_and_ties(self) -> bool:
        pointers = set()
        for bucket in self:
            for same, (_, shape) in zip(bucket.tied, bucket.layout, strict=True):
                pointer = None  # of the first among tied parameters
                for p in map(to_local, same):
                    if p.dtype != bucket.dtype or p.device != bucket.device:
                        return False
                    if (p.shape[1:] if bucket._stack else p.shape) != shape:
                        return False
                    if pointer is None:
                        pointer = p.data_ptr()
                        if pointer in pointers and p.numel():
                            return False  # tied after the buckets were built
                        pointers.add(pointer)
                    elif p.data_ptr() != pointer:
                        return False
        return True


def split_into_buckets(
    params: Sequence[Tensor], workers: int, megabytes: float, shard_count: int = 1
) -> list[list[list[Tensor]]]:
    """Split parameters into communication buckets of about the given size. Each bucket is a list of groups,
    and each group holds one parameter and any that are tied to it.

    Args:
        workers: the number of workers in this process; more than one only in a simulation.
        megabytes: approximate size of a bucket, per worker; larger if a dtype would need over 32 buckets.
        shard_count: processes per worker. Sharded and replicated parameters get separate buckets.
    """
    kinds: dict[tuple[Any, ...], dict[tuple[int, int], list[Tensor]]] = {}
    for k, p in enumerate(reversed(params)):  # in the order of the backward pass
        tied = kinds.setdefault(
            (
                p.device,
                p.dtype,
                count_ranks_holding_same_shard(p, shard_count),
                get_tensor_averaging_rule_index(p),
            ),
            {},
        )
        local_tensor = to_local(p)
        tied.setdefault((local_tensor.data_ptr(), 0) if local_tensor.numel() else (0, k + 1), []).append(p)
    buckets: list[list[list[Tensor]]] = []
    for tied in kinds.values():
        sizes = [to_local(same[0]).nbytes // workers for same in tied.values()]
        limit = max(megabytes * 2**20, sum(sizes) / MAX_BUCKETS)
        filled = limit
        for same, size in zip(tied.values(), sizes, strict=True):
            if filled >= limit:
                buckets.append([])
                filled = 0.0
            buckets[-1].append(same)
            filled += size
    return buckets


@contextmanager
def defer_interrupt() -> Iterator[None]:
    """Delay Ctrl-C to the end of the block, so that a script never saves half-updated weights."""
    if threading.current_thread() is not threading.main_thread() or signal.getsignal(signal.SIGINT) is None:
        yield  # Python raises KeyboardInterrupt only in the main thread, from its own handler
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
