"""Group parameters into flat buckets, and run one exchange of a bucket over a transport."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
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
from hf_decentral.sync.replicas.deferred import Averages, DeferredAverage, weight_views
from hf_decentral.sync.replicas.parameters import (
    all_finite,
    count_ranks_holding_same_shard,
    is_non_overlapping_and_dense,
    to_local,
)
from hf_decentral.sync.transport import PendingExchange, ProcessTransport, Send, Transport
from hf_decentral.sync.transport.exchange import UnscaledSum

MAX_BUCKETS = 32  # A large model gets larger buckets, so that no dtype needs more messages than this.
_MAX_CACHED_ROUNDS = 8
_ALIGN_BYTES = 64  # This is the size of a cache line, and of the widest vector register.
_SIGNALS_OF_SCRIPTS = [
    number
    for number in signal.Signals
    if number.name in ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGALRM", "SIGXCPU")
]
_get_shape = attrgetter("shape")
_get_dtype = attrgetter("dtype")

MergeAverage = Callable[[Tensor, Tensor, State], None]
"""The type of :attr:`Averaging.land`, which merges a delayed average into the current parameters."""


def count_padded_elements(parameter: Tensor, workers: int = 1) -> int:
    """Return the room that one worker's part of a parameter takes in a bucket, or in AccumAdam's pack."""
    alignment = max(1, _ALIGN_BYTES // parameter.element_size())
    elements = parameter.numel() // workers
    return (elements + alignment - 1) // alignment * alignment


class BucketTransfer:
    """An asynchronous exchange of one parameter bucket with the neighbours, used like a future. It sends what
    the averaging method's generator yields, and passes the replies back to the generator.

    Args:
        exchange: the generator, not yet started.
        x: the values to average, ``[local workers, elements]``; only read until :meth:`result`.
        step: the optimizer step that this exchange belongs to.
        index: the bucket's position among the optimizer's buckets.
        background: run the generator on a thread or a side CUDA stream, overlapped with compute.
        is_postponed: send nothing until :meth:`start_if_postponed` or :meth:`wait` is called.
    """

    def __init__(
        self,
        exchange: Exchange,
        x: Tensor,
        transport: Transport,
        step: int,
        index: int,
        background: bool,
        is_postponed: bool = False,
    ) -> None:
        self._exchange = exchange
        self._x = x
        self._transport = transport
        self.step = step
        self._bucket_index = index
        self._background = background
        self._wait_for_background: Callable[..., None] | None = None
        self._pending: PendingExchange | None = None
        self.is_postponed = True
        if not is_postponed:
            self.start_if_postponed()

    def start_if_postponed(self) -> None:
        """Start sending the bucket, if the transfer was postponed and has not started yet."""
        if not self.is_postponed:
            return
        self.is_postponed = False
        with torch.inference_mode(False), torch.no_grad():
            if not self._background:
                self._pending = self._start_send(cast("Send", next(self._exchange)))
            elif isinstance(self._transport, ProcessTransport):
                self._wait_for_background = self._transport.run_in_background(
                    self._send_until_main_thread_is_needed, like=self._x
                )
            else:
                self._wait_for_background = self._transport.run_in_background(
                    self._send_until_main_thread_is_needed
                )

    def wait(self) -> None:
        """Wait until the bucket's messages are sent and received, without writing the average yet."""
        self.start_if_postponed()
        if self._wait_for_background is not None:
            self._wait_for_background()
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
            return self._transport.start(request, self.step, self._bucket_index)

    def _send_until_main_thread_is_needed(self) -> None:
        """Send the messages that the averaging method's generator requests, until it yields
        ``ResumeOnMainThread``. The code after that marker may write to the bucket, so it runs later, in the
        training thread.
        """
        received = None
        while True:
            request = self._exchange.send(received)
            if not isinstance(request, Send):
                return
            received = self._start_send(request).result()


class Bucket:
    """A group of parameters that are sent to the neighbours together, and the flat copy of them that is sent.

    The parameters remain the user's own tensors. The copy is filled when an exchange starts, and holds the
    average when it ends. The parameters then change by ``average - sent``, which preserves anything written
    to them meanwhile (a clamp, an optimizer's evaluation point, loaded weights).

    Args:
        tied_groups: the parameters, grouped so that tied ones (which share memory) are in one list.
        stacked_workers: size of the parameters' leading worker axis; 0 if a process holds one worker.
        shard_count: processes per worker.

    Attributes:
        replica_count: the number of this worker's processes that hold identical values of the bucket.
        rule: the index of the per-parameter averaging rule that applies; 0 is the default method.
        layout: each parameter's offset in a row of ``flat_copy``, and its shape without the worker axis.
        transfer: the exchange in flight, or None.
    """

    def __init__(self, tied_groups: list[list[Tensor]], stacked_workers: int, shard_count: int = 1) -> None:
        self.tied_groups = tied_groups
        self.replica_count = count_ranks_holding_same_shard(tied_groups[0][0], shard_count)
        self.rule = get_tensor_averaging_rule_index(tied_groups[0][0])
        self._stacked_workers = stacked_workers
        params = self._local_params
        self.dtype = params[0].dtype
        self.device = params[0].device

        rows = stacked_workers or 1
        row_length = 0
        self.layout: list[tuple[int, tuple[int, ...]]] = []
        self._strides: list[tuple[int, ...]] = []
        for p in params:
            shape = tuple(p.shape[1:] if stacked_workers else p.shape)
            self.layout.append((row_length, shape))
            row_length += count_padded_elements(p, rows)
            if is_non_overlapping_and_dense(p) and not stacked_workers:
                self._strides.append(p.stride())  # The copy keeps the memory format, such as channels-last.
            else:
                self._strides.append(p.new_empty(shape, device="meta").stride())
        self._shape = (rows, row_length)

        self.transfer: BucketTransfer | None = None
        self._has_infinities = not all_finite([p.detach() for p in params])
        # AccumAdam can apply the average inside its update, unless a parameter is tied or has infinities.
        self.can_defer_average = not self._has_infinities and all(len(tied) == 1 for tied in tied_groups)
        self._has_local_shards = any(
            local is not tied[0] for local, tied in zip(params, tied_groups, strict=True)
        )

        # The averages that AccumAdam applies are views of the receive buffer. Later steps reuse that buffer
        # and the same mixing weights, so the views are cached.
        self._cached_buffer_key: object = None
        self._cached_averages: dict[tuple[float, bool, bool], Averages] = {}

    @cached_property
    def flat_copy(self) -> Tensor:
        """The flat copy, ``[local workers, elements]``. It must not be written while it is in flight.

        It is allocated on first use, since streamed gossip needs none.
        """
        with torch.inference_mode(False):  # Training reuses this buffer, so it must be no inference tensor.
            return self._allocate_flat_zeros()

    @cached_property
    def flat_copy_views(self) -> list[Tensor]:
        """Each parameter's slice of :attr:`flat_copy`."""
        with torch.inference_mode(False):
            return [view for _, view in self.iterate_param_views(self.flat_copy)]

    def split_sum_into_deferred_averages(self, total: UnscaledSum, fills_received: bool) -> Averages:
        """Return each parameter's part of a finished exchange. Rounds repeat, so the result is cached."""
        # An equal address means the same receive buffer: the cached views keep the old buffer alive, so no
        # other tensor can get its address.
        buffer_key = (total.received.data_ptr(), total.received.dtype)
        if buffer_key != self._cached_buffer_key or len(self._cached_averages) > _MAX_CACHED_ROUNDS:
            self._cached_buffer_key = buffer_key
            self._cached_averages.clear()

        round_key = (total.weight, total.adds_payload, fills_received)
        averages = self._cached_averages.get(round_key)
        if averages is None:
            averages = {}
            received_views = self.iterate_param_views(total.received)
            for ([p], received), sent in zip(received_views, self.flat_copy_views, strict=True):
                averages[id(p)] = DeferredAverage(
                    p, sent, received, total.weight, total.adds_payload, fills_received
                )
            self._cached_averages[round_key] = averages

        if self._has_local_shards:  # FSDP2 may replace a local shard, so each call looks it up again.
            return {
                key: average._replace(parameter=to_local(average.parameter))
                for key, average in averages.items()
            }
        return averages

    def _allocate_flat_zeros(self) -> Tensor:
        return torch.zeros(self._shape, dtype=self.dtype, device=self.device)

    @property
    def pending_exchange_start_step(self) -> int | None:
        """The step of this bucket's exchange that has started but is not applied yet, or None."""
        return None if self.transfer is None else self.transfer.step

    @property
    def _local_params(self) -> list[Tensor]:
        """The local shards of the parameters, with tied ones listed once."""
        return [to_local(tied[0]) for tied in self.tied_groups]

    def iterate_param_views(self, x: Tensor) -> Iterator[tuple[list[Tensor], Tensor]]:
        """Yield ``(tied tensors, view)`` for each parameter of the bucket, where the view is that parameter's
        slice of ``x``. ``x`` is a flat ``[rows, elements]`` tensor with the bucket's layout.
        """
        for tied, (offset, shape), stride in zip(self.tied_groups, self.layout, self._strides, strict=True):
            if self._stacked_workers:
                yield tied, x.as_strided((len(x), *shape), (x.shape[1], *stride), offset)
            else:
                yield tied, x.as_strided(shape, stride, offset)

    @torch.no_grad()
    def copy_params_to_send_buffer(self) -> None:
        """Copy the current parameters into the bucket's flat send buffer."""
        torch._foreach_copy_(self.flat_copy_views, self._local_params)

    @torch.no_grad()
    def flatten_params(self) -> Tensor:
        """Return a new flat copy of the current parameters, ``[local workers, elements]``."""
        x = self._allocate_flat_zeros()
        torch._foreach_copy_([view for _, view in self.iterate_param_views(x)], self._local_params)
        return x

    @torch.no_grad()
    def copy_to_params(self, x: Tensor) -> None:
        """Overwrite the parameters with the values of a flat tensor, ``[local workers, elements]``."""
        torch._foreach_copy_(self._local_params, [view for _, view in self.iterate_param_views(x)])

    def params_changed_since_send(self) -> bool:
        """Return whether the parameters have changed since they were sent."""
        return not all(
            torch.equal(p, view) for p, view in zip(self._local_params, self.flat_copy_views, strict=True)
        )

    def apply_average(
        self, transfer: BucketTransfer, state: State, update_params_fn: MergeAverage | None = None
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
        except ParameterError:
            # The averaging method has refused the received weights, so the next step starts a new round.
            self.transfer = None
            raise
        self.transfer = None

    def _add_averaging_delta_to_params(self, transfer: BucketTransfer) -> None:
        """Add the change that averaging made to the sent copy to each parameter: ``p = (p - sent) +
        average``. A parameter that is unchanged since sending becomes exactly the average.
        """
        params = self._local_params
        views = self.flat_copy_views
        unchanged = list(map(torch.eq, params, views)) if self._has_infinities else []
        with defer_interrupt():
            weight_views.are_near_zero = True  # first, so that a new holder waits or is seen
            if weight_views.holders:
                weight_views.are_near_zero = False
                results = list(torch._foreach_sub(params, views))
            else:
                results = params
                torch._foreach_sub_(params, views)
            try:
                transfer.result()
            finally:
                # The send buffer now holds the average. After a failed exchange it still holds the sent
                # weights, so adding it undoes the subtraction above.
                torch._foreach_add_(results, views)
                # Infinite elements, as in an attention mask, became NaN above (inf - inf). So elements that
                # are unchanged since sending are set to the average directly.
                for is_unchanged, view, result in zip(unchanged, views, results, strict=False):
                    result.copy_(torch.where(is_unchanged, view, result))
                if results is not params:
                    torch._foreach_copy_(params, results)
                weight_views.are_near_zero = False


class ParameterBuckets(list[Bucket]):
    """The buckets of an optimizer's parameters, separate for each device and dtype.

    Args:
        stacked_workers: size of the parameters' leading worker axis; 0 if a process holds one worker.
        megabytes: approximate size of a bucket, per worker.
        shard_count: processes per worker.
    """

    def __init__(
        self, params: Sequence[Tensor], stacked_workers: int, megabytes: float, shard_count: int = 1
    ) -> None:
        self.params = list(params)
        # The parameters' addresses, shapes and dtypes are kept, so that an unchanged model is checked fast.
        self._last_matching_layout: list[Any] = []
        bucket_contents = split_into_buckets(params, max(1, stacked_workers), megabytes, shard_count)
        super().__init__(Bucket(tied_groups, stacked_workers, shard_count) for tied_groups in bucket_contents)

    def list_deduplicated_params(self) -> list[Tensor]:
        """Return the parameters, with one for each group of tied ones."""
        return [tied[0] for bucket in self for tied in bucket.tied_groups]

    def matches_param_layout(self, params: Sequence[Tensor]) -> bool:
        """Return whether the buckets still hold these parameters, with the same shapes, dtypes and ties."""
        if list(map(id, params)) != list(map(id, self.params)):
            return False
        local_params = [p if type(p) is nn.Parameter else to_local(p) for p in params]

        # Most steps change nothing. `map` finds that out without running Python code for each tensor.
        layout = [list(map(read, local_params)) for read in (Tensor.data_ptr, _get_shape, _get_dtype)]
        if layout != self._last_matching_layout and not self._are_shapes_and_ties_unchanged():
            return False
        self._last_matching_layout = layout
        return True

    def _are_shapes_and_ties_unchanged(self) -> bool:
        pointers = set()
        for bucket in self:
            for tied, (_, shape) in zip(bucket.tied_groups, bucket.layout, strict=True):
                pointer = None  # All tied parameters must share the address of the first.
                for p in map(to_local, tied):
                    if p.dtype != bucket.dtype or p.device != bucket.device:
                        return False
                    if (p.shape[1:] if bucket._stacked_workers else p.shape) != shape:
                        return False
                    if pointer is None:
                        pointer = p.data_ptr()
                        if pointer in pointers and p.numel():
                            return False  # The script has tied it after the buckets were built.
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
    # Parameters share a bucket only if their device, dtype, replication and averaging rule are equal. Within
    # such a group, parameters with the same memory address are tied.
    by_kind: dict[tuple[Any, ...], dict[tuple[int, int], list[Tensor]]] = {}
    for index, p in enumerate(reversed(params)):  # The backward pass reaches the last parameters first.
        replica_count = count_ranks_holding_same_shard(p, shard_count)
        kind = (p.device, p.dtype, replica_count, get_tensor_averaging_rule_index(p))
        local = to_local(p)
        # Empty tensors may have equal addresses without being tied.
        address = (local.data_ptr(), 0) if local.numel() else (0, index + 1)
        by_kind.setdefault(kind, {}).setdefault(address, []).append(p)

    def count_bytes(tied: list[Tensor]) -> int:
        return to_local(tied[0]).nbytes // workers

    buckets: list[list[list[Tensor]]] = []
    for by_address in by_kind.values():
        limit = max(megabytes * 2**20, sum(map(count_bytes, by_address.values())) / MAX_BUCKETS)
        buckets += group_by_size(by_address.values(), count_bytes, limit)
    return buckets


def group_by_size[T](items: Iterable[T], get_size: Callable[[T], int], limit: float) -> list[list[T]]:
    """Return groups of consecutive items. A group ends with the item that brings it to ``limit``."""
    groups: list[list[T]] = []
    filled = limit
    for item in items:
        if filled >= limit:
            groups.append([])
            filled = 0
        groups[-1].append(item)
        filled += get_size(item)
    return groups


def group_up_to_size[T](items: Iterable[T], get_size: Callable[[T], int], limit: int) -> list[list[T]]:
    """Return groups of consecutive items, each of at most ``limit``. A larger item gets one to itself."""
    groups: list[list[T]] = []
    room = -1
    for item in items:
        size = get_size(item)
        if size > room:
            groups.append([])
            room = limit
        groups[-1].append(item)
        room -= size
    return groups


@contextmanager
def defer_interrupt() -> Iterator[None]:
    """Delay Ctrl-C to the end of the block, so that a script never saves half-updated weights."""
    if threading.current_thread() is not threading.main_thread() or signal.getsignal(signal.SIGINT) is None:
        yield  # Python raises KeyboardInterrupt only in the main thread, and only from its own handler.
        return
    if getattr(signal.getsignal(signal.SIGINT), "never_raises", False):
        yield  # This package's stop handler only sets a flag, so it cannot interrupt the block.
        return

    received_signals: list[int] = []
    previous_handler = signal.signal(signal.SIGINT, lambda number, frame: received_signals.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous_handler)
        if received_signals:
            signal.raise_signal(signal.SIGINT)


@contextmanager
def defer_signal_handlers() -> Iterator[None]:
    """Delay the script's own signal handlers to the end of the block, since they may save the model.

    Python's handler of Ctrl-C still interrupts a long wait, and this package's handlers only set a flag.
    """
    received: list[int] = []

    def record(number: int, frame: object) -> None:
        received.append(number)

    record.never_raises = True  # type: ignore[attr-defined]
    handlers = {}
    if threading.current_thread() is threading.main_thread():
        for number in _SIGNALS_OF_SCRIPTS:
            handler = signal.getsignal(number)
            is_of_script = callable(handler) and handler is not signal.default_int_handler
            if is_of_script and not getattr(handler, "never_raises", False):
                handlers[number] = signal.signal(number, record)
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        for arrived in received:
            signal.raise_signal(arrived)
