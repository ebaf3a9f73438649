"""Track which gradients a backward pass has computed, and send each bucket once it is complete.

Autograd knows which parameters a pass will reach, except inside reentrant checkpoints, which run nested
passes. Each nested pass may add a *part* to a gradient, and a bucket waits for the most parts seen in any
earlier pass. A part that arrives after its bucket was sent is *late*, and is kept separately.

Autograd has a thread for each device, so the hooks of a parameter on the CPU or on a second GPU run beside
the others. They all hold one lock, also while they send, so that no bucket overtakes another.

The hooks run for every parameter in every pass, so they avoid calls of Python functions. Hashing a tensor is
one, which is why parameters are known by their ``id``.
"""

from __future__ import annotations

import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import Node
from torch.utils.hooks import RemovableHandle

from hf_decentral.sync.allreduce.reducer.buckets import Bucket

# Gradients wait to be copied into their bucket by one kernel, up to this size and this share of the bucket.
_WAITING_BYTES = 1 << 22
_WAITING_SHARE = 1 / 16


@dataclass
class Arrivals:
    """The gradients that one backward pass has computed, by the ``id`` of their parameters.

    A gradient arrives in several *parts* if the nested passes of reentrant checkpoints add to it.

    Attributes:
        has_begun: whether the pass has come to any parameter.
        nested: how many parts have arrived from nested passes.
        reached: the parameters that have got a gradient, in the order of their last parts.
        late: the parameters with a late part, which is all that their ``grad`` now holds.
    """

    has_begun: bool = False
    nested: Counter[int] = field(default_factory=Counter)
    reached: dict[int, Tensor] = field(default_factory=dict)
    late: set[int] = field(default_factory=set)


class ArrivalHooks:
    """Hooks on the autograd nodes that accumulate the buckets' gradients, kept from pass to pass."""

    def __init__(self, buckets: Sequence[Bucket]) -> None:
        self._buckets = buckets
        self._params = [(bucket.index(), param) for bucket in buckets for param in bucket.parameters()]
        self._accumulators: dict[int, Node] = {}  # a parameter holds its node only weakly
        # The garbage collector cannot see through a node, so its hooks must not lead back to this object.
        self._tracker = _BucketTracker()
        self._handles: list[RemovableHandle] = []
        weakref.finalize(self, _remove_hooks, self._handles)

    @contextmanager
    def watch(
        self, losses: Sequence[Tensor], send: Callable[[Bucket], None] | None, nested: Mapping[int, int]
    ) -> Iterator[Arrivals]:
        """Return a context for one backward pass, which records its gradients and sends complete buckets.

        Args:
            send: starts to average a bucket; None if none may be sent during the pass.
            nested: how many parts of each gradient to expect from nested passes.
        """
        for index, param in self._params:
            if param.requires_grad and id(param) not in self._accumulators:
                self._hook_accumulator(index, param)
        expect = partial(self._expect_gradients, nested)
        hooks = [loss.register_hook(expect) for loss in losses]  # type: ignore[no-untyped-call]
        try:
            yield self._tracker.begin_pass(self._buckets, send)
        finally:
            self._tracker.end_pass()
            _remove_hooks(hooks)

    def end_pass_early(self) -> Arrivals:
        """Ignore the rest of the running pass, and return what has arrived so far."""
        with self._tracker.lock:
            arrivals = self._tracker._arrivals or Arrivals()
            self._tracker.end_pass()
        return arrivals

    def _hook_accumulator(self, index: int, param: Tensor) -> None:
        with torch.enable_grad():
            view: Any = param.view_as(param)
        node = view.grad_fn.next_functions[0][0]
        if node is not self._accumulators.get(id(param)):
            self._accumulators[id(param)] = node
            # An accumulator's hook runs after all hooks that the script has on the parameter.
            self._handles.append(node.register_prehook(partial(self._tracker.begin_arrival, index, param)))
            self._handles.append(node.register_hook(partial(self._tracker.record_arrival, index, param)))

    def _expect_gradients(self, nested: Mapping[int, int], _: Tensor) -> None:
        will_run = torch._C._will_engine_execute_node
        with self._tracker.lock:
            if self._tracker.outer_pass is not None:
                return
            self._tracker.outer_pass = torch._C._current_graph_task_id()
            for index, param in self._params:
                if not param.requires_grad:
                    continue
                key = id(param)
                if not will_run(self._accumulators[key]):  # moving a parameter gives it a new node
                    self._hook_accumulator(index, param)
                if parts := will_run(self._accumulators[key]) + nested.get(key, 0):
                    self._tracker.missing[index][key] = parts


class _BucketTracker:
    """Counts the gradients that arrive in a backward pass, and sends each bucket once it is complete.

    Between passes it holds no tensors.

    Attributes:
        outer_pass: autograd's number for the pass, once that has begun at a loss.
        missing: by bucket, how many parts of each gradient are still expected.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.end_pass()

    def begin_pass(self, buckets: Sequence[Bucket], send: Callable[[Bucket], None] | None) -> Arrivals:
        self._buckets = buckets
        self._send = send
        self.missing: list[dict[int, int]] = [{} for _ in buckets]
        self._adding = [0] * len(buckets)  # the parts that autograd is adding now, outside the lock
        self._waiting: list[dict[int, Tensor]] = [{} for _ in buckets]  # to become views of their bucket
        self._waiting_bytes = [0] * len(buckets)
        self._sent = 0
        self._arrivals: Arrivals | None = Arrivals()
        return self._arrivals

    def end_pass(self) -> None:
        self.outer_pass: int | None = None
        self._arrivals = None
        self._buckets = ()
        self._waiting = []
        self._send = None

    def begin_arrival(self, index: int, param: Tensor, _: object) -> None:
        """Keep bucket ``index`` from being sent while autograd adds to a parameter's gradient.

        If it was sent already, mark the parameter as late, so that ``grad`` collects only the new parts.
        """
        if (arrivals := self._arrivals) is None or not param.requires_grad:
            return
        with self.lock:
            self._adding[index] += 1
            if index < self._sent and id(param) not in arrivals.late:
                arrivals.late.add(id(param))
                param.grad = None  # the bucket has the earlier parts, and may share their memory

    def record_arrival(self, index: int, param: Tensor, _: object, parts: Sequence[Tensor | None]) -> None:
        """Record that autograd has added to a parameter's gradient, and send the buckets now complete."""
        if (arrivals := self._arrivals) is None or not param.requires_grad:
            return
        key = id(param)
        with self.lock:
            self._adding[index] -= 1
            arrivals.has_begun = True
            if parts[0] is not None:
                arrivals.reached.pop(key, None)
                arrivals.reached[key] = param
            if self.outer_pass is None:  # no loss's hook has run, so the expected gradients are unknown
                return
            if torch._C._current_graph_task_id() != self.outer_pass:
                arrivals.nested[key] = arrivals.nested.get(key, 0) + 1
            if index < self._sent:
                return
            missing = self.missing[index]
            if (count := missing.pop(key, 0)) > 1:
                missing[key] = count - 1
            if self._buckets[index].shares_memory:
                self._free_gradient(index, param)
            if not self.missing[self._sent]:
                self._send_complete_buckets()

    def _free_gradient(self, index: int, param: Tensor) -> None:
        """Move a gradient into its bucket. Small ones wait for each other, until the bucket is complete."""
        waiting = self._waiting[index]
        waiting[id(param)] = param
        self._waiting_bytes[index] += param.nbytes
        limit = min(_WAITING_BYTES, _WAITING_SHARE * self._buckets[index].nbytes)
        is_due = self._waiting_bytes[index] >= limit or not self.missing[index]
        # While a part is being added, another thread may be writing this very gradient.
        if is_due and not self._adding[index]:
            self._buckets[index].free_gradients(list(waiting.values()))
            waiting.clear()
            self._waiting_bytes[index] = 0

    def _send_complete_buckets(self) -> None:
        # The last bucket is sent after the pass, since its communication hook may wait for all buckets.
        while self._send and self._sent < len(self._buckets) - 1:
            if self.missing[self._sent] or self._adding[self._sent]:
                return
            self._sent += 1
            self._send(self._buckets[self._sent - 1])


def _remove_hooks(handles: Sequence[RemovableHandle]) -> None:
    for handle in handles:
        handle.remove()
