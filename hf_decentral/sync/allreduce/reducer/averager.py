"""Replace a model's gradients by their means over the workers, overlapped with the backward pass.

Every worker sends all buckets in the same order, each as soon as it is complete. So it does not matter which
parameters a worker has used. With the last bucket go a few flags: which parameters have a gradient, and
whether the buckets have missed anything. If they have on any worker, all exchange their gradients again.
That leaves averaged gradients as they are, and later passes wait for the gradients that this one missed.

The flags carry the number of the step, so that gradients of different steps never reach an optimizer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.errors import MismatchError, ParameterError
from hf_decentral.sync.allreduce.reducer.arrivals import ArrivalHooks, Arrivals
from hf_decentral.sync.allreduce.reducer.buckets import (
    Bucket,
    BucketLayout,
    move_gradients_into,
    start_plain_mean,
)
from hf_decentral.sync.allreduce.reducer.interface import Run
from hf_decentral.sync.allreduce.reducer.parameters import AveragedParameters
from hf_decentral.sync.allreduce.reducer.usage import UsageExchange
from hf_decentral.sync.replicas.ddp import average_bucket, comm_hook
from hf_decentral.sync.replicas.torch_hooks import WIRE_DTYPES
from hf_decentral.sync.transport.interception import leave_collectives_to_torch


class _Usage(NamedTuple):
    """What the workers' flags say about a backward pass.

    Whether any had a newly trained parameter or a late gradient, and the ids of parameters that none used.
    """

    has_new: bool
    has_late: bool
    unused: set[int]


class BucketAverager:
    """Averages a model's gradients through its communication hook, or else by a plain All-Reduce.

    Attributes:
        parameters: those whose gradients are averaged.
        group: the process group of the plain All-Reduce.
        frees_buckets: whether each bucket's memory is left to the gradients that view it, so that
            ``zero_grad()`` frees it. They then always take one copy of the weights less than under DDP.
        passes: how often the gradients have been averaged.
        has_averaged: whether the first backward pass is over. That pass sends no bucket early, since it
            shows which parameters are trained, and which gradients come from reentrant checkpoints.
        is_applied: whether an optimizer has stepped since the last exchange.
    """

    def __init__(self, model: DistributedDataParallel, run: Run) -> None:
        self._run = run
        self._hooks = model._comm_hooks
        self.group = model.process_group
        self._layout = BucketLayout.from_ddp(model)
        self._stock_limits = self._layout.limits
        self._usage = UsageExchange(model.process_group, run.gather, run.timeout)
        self._nested: Counter[int] = Counter()
        self._in_flight: list[torch.futures.Future[Any]] = []
        self.parameters = AveragedParameters(model, run)
        self.has_averaged = False
        self.frees_buckets = False
        self._divides_first_bucket = False
        self.passes = 0
        self._is_reordered = False  # since the last pass began
        self._step = 1
        self.is_applied = True
        self._is_presumed = self._was_presumed = False  # of this exchange, and of the one before
        self._build_buckets()

    def divide_first_bucket(self) -> None:
        """Begin with several buckets, if they are freed. DDP's one for all would be allocated beside all
        activations, but only that one rounds a plain mean as the stock job does. Collective.
        """
        if self.frees_buckets and not self.has_averaged and not self._divides_first_bucket:
            self._divides_first_bucket = True
            self._build_buckets()

    def free_first_buckets(self) -> None:
        """Move the gradients into the reordered buckets, so that the first pass's buckets can be freed."""
        if self._is_reordered:
            self._is_reordered = False
            move_gradients_into(self._buckets)

    @contextmanager
    def watch(self, losses: Sequence[Tensor], overlaps: bool) -> Iterator[Arrivals]:
        """Return a context for one backward pass, which yields the record of the gradients that arrive.

        Args:
            overlaps: whether to send complete buckets. Then :meth:`finish` must follow if a gradient arrives.
        """
        send = self._send if overlaps and self.has_averaged else None
        try:
            with self._arrival_hooks.watch(losses, send, self._nested) as arrivals:
                yield arrivals
        except BaseException:
            self._in_flight = []
            raise

    def stop_watching(self) -> Arrivals:
        """Send no further bucket in the running pass, and return its arrivals for :meth:`finish`."""
        return self._arrival_hooks.end_pass_early()

    def finish(self, arrivals: Arrivals, is_presumed: bool) -> None:
        """Send the remaining buckets, and replace the gradients by the workers' means. Collective.

        Args:
            is_presumed: whether this worker only presumes that the others average at this point too.

        Raises:
            MismatchError: the workers are in different steps.
        """
        late = arrivals.late
        if [param for param in arrivals.reached.values() if param.grad is None]:
            raise make_update_in_backward_error()
        self._nested |= arrivals.nested
        self._was_presumed = self._is_presumed
        self._is_presumed = is_presumed
        usage = (
            self._exchange_remaining_buckets(late)
            if self.has_averaged
            else self._start_usage_exchange(late)()
        )
        if usage.has_new:
            self.parameters.agree_on_new()
            self._build_buckets()
        if usage.has_new or usage.has_late or not self.has_averaged:
            self._exchange_remaining_buckets(late=set())
        if self._needs_order and not usage.has_new:  # the arrivals of new parameters were not watched
            self._order_buckets(list(arrivals.reached))
        if self.frees_buckets:
            for bucket in self._buckets:
                bucket.release_memory()
        self.has_averaged = True
        self.passes += 1
        self.is_applied = False

    def record_step(self) -> None:
        """Count an optimizer step, unless another optimizer has already applied the same mean gradients."""
        self._step += not self.is_applied
        self.is_applied = True

    def limit_buckets(self, nbytes: int | None) -> None:
        """Give the buckets another size, or with None DDP's, between two passes and alike on all workers."""
        limits = [nbytes] if nbytes else self._stock_limits
        if self._layout.limits == limits:
            return
        self._layout = self._layout._replace(limits=limits)
        if self._needs_order or not self._layout.follows_arrivals:
            self._build_buckets()
        else:
            order = [param for bucket in self._buckets for param in bucket.parameters()]
            self._set_buckets(self._layout.build_ordered_buckets(order))
        self._is_reordered = True

    def release_memory(self) -> None:
        """Free the buckets and remove the hooks, until a pass needs them again."""
        for bucket in self._buckets:
            bucket.release_memory()
        self._set_buckets(self._buckets)

    def _exchange_remaining_buckets(self, late: set[int]) -> _Usage:
        wait_for_usage = self._start_usage_exchange(late)
        try:
            for bucket in self._buckets[len(self._in_flight) :]:
                self._send(bucket)
            with self._run.time_wait():
                results = [future.wait() for future in self._in_flight]
        finally:
            self._in_flight = []
        usage = wait_for_usage()
        for bucket, result in zip(self._buckets, results, strict=True):
            bucket.write_means(result if isinstance(result, Tensor) else result[0], usage.unused, late)
        return usage

    def _send(self, bucket: Bucket) -> None:
        bucket.begin_exchange()
        with torch.no_grad():
            self._in_flight.append(self._start_mean(bucket))

    def _start_mean(self, bucket: Bucket) -> Any:
        if self._hooks:
            hook, state = self._hooks[0]
            if hook in WIRE_DTYPES:
                return average_bucket(state, bucket, WIRE_DTYPES[hook])
            if hook is not comm_hook:
                bucket.buffer()  # filled now, since a script's hook may read it on another thread
            return hook(state, bucket)
        with leave_collectives_to_torch():
            return start_plain_mean(bucket, self.group)

    def _start_usage_exchange(self, late: set[int]) -> Callable[[], _Usage]:
        params = list(self.parameters.agreed.values())
        used = [p.grad is not None or id(p) in late for p in params]
        is_presumed = self._is_presumed or self._was_presumed
        wait_for_flags = self._usage.start(
            self._step, [self.parameters.has_new(), bool(late), is_presumed, *used]
        )

        def wait() -> _Usage:
            with self._run.time_wait():
                steps, (has_new, has_late, has_presumed, *flags) = wait_for_flags()
            # After passes through the wrapper, a worker has only skipped an update, as DDP allows.
            if has_presumed and len(set(steps)) > 1:
                raise _make_different_steps_error(steps)
            self._step = max(steps)
            unused = {id(p) for p, is_used in zip(params, flags, strict=True) if not is_used}
            return _Usage(has_new, has_late, unused)

        return wait

    def _set_buckets(self, buckets: list[Bucket]) -> None:
        self._buckets = buckets
        self._is_reordered = False
        self._arrival_hooks = ArrivalHooks(buckets)

    def _build_buckets(self) -> None:
        self._needs_order = self._layout.follows_arrivals
        params = list(self.parameters.agreed.values())
        is_single = self._layout.follows_arrivals and not self._divides_first_bucket
        self._set_buckets(self._layout.build_first_buckets(params, is_single))

    def _order_buckets(self, reached: list[int]) -> None:
        """Rebuild the buckets in the order in which the first worker's gradients have arrived. Collective."""
        params = list(self.parameters.agreed.values())
        places = {id(param): place for place, param in enumerate(params)}
        first = self._run.gather([places[key] for key in reached])[0]
        order = dict.fromkeys([*first, *reversed(range(len(params)))])
        self._needs_order = False
        self._set_buckets(self._layout.build_ordered_buckets([params[place] for place in order]))
        self._is_reordered = True


def _make_different_steps_error(steps: list[int]) -> MismatchError:
    first = steps.index(min(steps))
    last = steps.index(max(steps))
    return MismatchError(
        f"worker {first} sent gradients of step {steps[first]}, but worker {last} of step {steps[last]}",
        "in a loop that trains the unwrapped model, all workers must run the same backward passes and steps",
        "put a pass of one worker inside accelerator.no_sync(model), or use torch.autograd.grad()",
    )


def make_update_in_backward_error() -> ParameterError:
    """Return the error for an optimizer that applies each gradient as soon as it arrives."""
    return ParameterError(
        "gradients are applied or dropped during the backward pass, as by LOMO or a layer-wise optimizer",
        "the workers must average their gradients first, or each would train a different model",
        "choose an optimizer that steps after the backward pass, or gossip with gossip_between=gpus",
    )
