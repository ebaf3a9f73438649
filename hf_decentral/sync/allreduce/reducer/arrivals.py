"""Track which gradients a backward pass has computed, and send each bucket once it is complete.

Autograd knows which parameters a pass will reach, except inside reentrant checkpoints, which run nested
passes. Each nested pass may add a *part* to a gradient, and a bucket waits for the most parts seen in any
earlier pass. A part that arrives after its bucket was sent is *late*, and is kept separately.

A hook is a call into Python, so a usual pass hooks only one gradient of each bucket: the one that should come
last. When it arrives, the others' version counters show whether they have too, and any that has not gets a
hook of its own. A counter cannot tell parts apart, so all gradients are hooked before a nested pass begins.

Autograd has a thread for each device, so the hooks of a parameter on the CPU or on a second GPU run beside
the others. Such a model has a hook on every gradient. They all hold one lock, also while they send, so that
no bucket overtakes another.

Hashing a tensor is a call into Python too, which is why parameters are known by their ``id``.
"""

from __future__ import annotations

import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.graph import Node
from torch.utils.hooks import RemovableHandle

from hf_decentral.sync.allreduce.reducer.buckets import Bucket
from hf_decentral.sync.replicas.backward import call_before_nested_passes

GradientVersion = tuple[int, int] | None


@dataclass
class Arrivals:
    """The gradients that one backward pass has computed, by the ``id`` of their parameters.

    A gradient arrives in several *parts* if the nested passes of reentrant checkpoints add to it.

    Attributes:
        has_begun: whether the pass has come to any parameter.
        nested: how many parts have arrived from nested passes.
        reached: the hooked parameters that have got a gradient, in the order of their last parts.
        late: the parameters with a late part, which is all that their ``grad`` now holds.
    """

    has_begun: bool = False
    nested: Counter[int] = field(default_factory=Counter)
    reached: dict[int, Tensor] = field(default_factory=dict)
    late: set[int] = field(default_factory=set)


class _Unhooked(NamedTuple):
    """The parameters of a bucket that a pass will reach without a hook, and their gradients' versions."""

    params: list[Tensor]
    versions: list[GradientVersion]


class ArrivalHooks:
    """Hooks on the autograd nodes that accumulate the buckets' gradients, kept from pass to pass.

    Args:
        follows_arrivals: whether a bucket lists its parameters in the order of their gradients, and not in
            that of the model.
        hooks_all: whether every gradient's arrival must be recorded.
    """

    def __init__(self, buckets: Sequence[Bucket], follows_arrivals: bool, hooks_all: bool) -> None:
        self._buckets = buckets
        self._last_place = -1 if follows_arrivals else 0
        self._params = [(bucket.index(), param) for bucket in buckets for param in bucket.parameters()]
        self._hooks_all = hooks_all or len({param.device for _, param in self._params}) > 1
        self._accumulators: dict[int, Node] = {}  # a parameter holds its node only weakly
        self._hooked: set[int] = set()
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
        self._hooks_all |= bool(nested)
        if len(self._accumulators) < len(self._params):
            for index, param in self._params:
                if param.requires_grad and id(param) not in self._accumulators:
                    self._find_accumulator(index, param)
        if self._hooks_all:
            self._hook_remaining()
        expect = partial(self._expect_gradients, nested)
        hooks = [loss.register_hook(expect) for loss in losses]  # type: ignore[no-untyped-call]
        try:
            with call_before_nested_passes(self._begin_nested_pass):
                yield self._tracker.begin_pass(self._buckets, send, self._hook)
        finally:
            self._tracker.end_pass()
            _remove_hooks(hooks)

    def end_pass_early(self) -> Arrivals:
        """Ignore the rest of the running pass, and return what has arrived so far."""
        with self._tracker.lock:
            arrivals = self._tracker._arrivals or Arrivals()
            self._tracker.end_pass()
        return arrivals

    def _find_accumulator(self, index: int, param: Tensor) -> Node:
        with torch.enable_grad():
            view: Any = param.view_as(param)
        node: Node = view.grad_fn.next_functions[0][0]
        if node is not self._accumulators.get(id(param)):
            self._accumulators[id(param)] = node
            self._hooked.discard(id(param))
            if self._hooks_all:
                self._hook(index, param)
        return node

    def _hook(self, index: int, param: Tensor) -> None:
        if id(param) in self._hooked:
            return
        self._hooked.add(id(param))
        node = self._accumulators[id(param)]
        # An accumulator's hook runs after all hooks that the script has on the parameter.
        self._handles.append(node.register_prehook(partial(self._tracker.begin_arrival, index, param)))
        self._handles.append(node.register_hook(partial(self._tracker.record_arrival, index, param)))

    def _hook_remaining(self) -> None:
        if len(self._hooked) < len(self._accumulators):
            for index, param in self._params:
                if id(param) in self._accumulators:
                    self._hook(index, param)

    def _begin_nested_pass(self) -> None:
        with self._tracker.lock:
            self._hooks_all = True
            for index in list(self._tracker.unhooked):
                self._tracker.check_unhooked(index)
            self._hook_remaining()

    def _expect_gradients(self, nested: Mapping[int, int], _: Tensor) -> None:
        with self._tracker.lock:
            if self._tracker.outer_pass is not None:
                return
            self._tracker.outer_pass = torch._C._current_graph_task_id()
            for index, bucket in enumerate(self._buckets):
                self._expect_bucket(index, [p for p in bucket.parameters() if p.requires_grad], nested)

    def _expect_bucket(self, index: int, trained: list[Tensor], nested: Mapping[int, int]) -> None:
        will_run = torch._C._will_engine_execute_node
        nodes = self._accumulators
        # Moving a parameter gives it a new node.
        expected = [
            p for p in trained if will_run(nodes[id(p)]) or will_run(self._find_accumulator(index, p))
        ]
        if expected:
            self._hook(index, expected[self._last_place])
        for param in self._buckets[index].list_with_shared_versions(expected):
            self._hook(index, param)

        hooked = self._hooked
        missing = dict.fromkeys(hooked.intersection(map(id, expected)), 1)
        if unhooked := [p for p in expected if id(p) not in hooked]:
            self._tracker.unhooked[index] = _Unhooked(unhooked, read_gradient_versions(unhooked))
        if nested:
            for key in nested.keys() & map(id, trained):
                missing[key] = missing.get(key, 0) + nested[key]
        self._tracker.missing[index] = missing


class _BucketTracker:
    """Counts the gradients that arrive in a backward pass, and sends each bucket once it is complete.

    Between passes it holds no tensors.

    Attributes:
        outer_pass: autograd's number for the pass, once that has begun at a loss.
        missing: by bucket, how many parts of each hooked gradient are still expected.
        unhooked: by bucket, the gradients to check once the hooked ones have arrived.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.end_pass()

    def begin_pass(
        self,
        buckets: Sequence[Bucket],
        send: Callable[[Bucket], None] | None,
        hook: Callable[[int, Tensor], None],
    ) -> Arrivals:
        self._buckets = buckets
        self._send = send
        self._hook = hook
        self.missing: list[dict[int, int]] = [{} for _ in buckets]
        self._adding = [0] * len(buckets)  # the parts that autograd is adding now, outside the lock
        self._sent = 0
        self._arrivals: Arrivals | None = Arrivals()
        return self._arrivals

    def end_pass(self) -> None:
        self.outer_pass: int | None = None
        self._arrivals = None
        self._buckets = ()
        self._send = None
        self._hook = lambda index, param: None
        self.unhooked: dict[int, _Unhooked] = {}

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
            # While a part is being added, another thread may be writing this very gradient.
            if self._buckets[index].shares_memory and not self._adding[index]:
                self._buckets[index].free_gradients([param])
            missing = self.missing[index]
            if (count := missing.pop(key, 0)) > 1:
                missing[key] = count - 1
            if not missing and index in self.unhooked:
                self.check_unhooked(index)
            if not self.missing[self._sent]:
                self._send_complete_buckets()

    def check_unhooked(self, index: int) -> None:
        """Find out which of a bucket's unhooked gradients have arrived, and hook the others."""
        params, versions = self.unhooked.pop(index)
        arrived = []
        for param, before, now in zip(params, versions, read_gradient_versions(params), strict=True):
            if before != now:
                arrived.append(param)
            else:
                self._hook(index, param)
                self.missing[index][id(param)] = 1
        if self._buckets[index].shares_memory:
            self._buckets[index].free_gradients(arrived)

    def _send_complete_buckets(self) -> None:
        # The last bucket is sent after the pass, since its communication hook may wait for all buckets.
        while self._send and self._sent < len(self._buckets) - 1:
            if self.missing[self._sent] or self._adding[self._sent]:
                return
            self._sent += 1
            self._send(self._buckets[self._sent - 1])


def read_gradient_versions(params: Sequence[Tensor]) -> list[GradientVersion]:
    """Return for each parameter a value that changes if its gradient is written, and keeps none alive."""
    return [None if (grad := p.grad) is None else (id(grad), grad._version) for p in params]


def _remove_hooks(handles: Sequence[RemovableHandle]) -> None:
    for handle in handles:
        handle.remove()
