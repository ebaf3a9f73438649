"""Follow the gradients of one backward pass, and tell when a bucket is complete.

Autograd knows which parameters a pass will reach, except inside reentrant checkpoints, which run nested
passes. Those are expected to deliver as many parts of a gradient as they have at most before. A part that
arrives after its bucket was sent is *late*, and is kept apart.

Autograd has a thread for each device, so the hooks of a parameter on the CPU or on a second GPU run beside
the others. They all hold one lock, also while they send, so that no bucket overtakes another.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor
from torch.autograd.graph import Node, get_gradient_edge

from hf_decentral.gradients.buckets import Bucket


class Arrivals:
    """The state of one backward pass.

    Args:
        send: starts to average a bucket; None if none may be sent during the pass.
        expected_nested: how many parts of each gradient to expect from nested passes.

    Attributes:
        has_begun: whether the pass has come to any parameter.
        nested: how many parts have arrived from nested passes.
        reached: the parameters that have got a gradient, in the order of their last parts.
        late: the parameters with a late part, which is all that their ``grad`` now holds.
    """

    def __init__(
        self,
        buckets: Sequence[Bucket],
        send: Callable[[Bucket], None] | None,
        expected_nested: Counter[Tensor],
    ) -> None:
        self._buckets, self._send, self._expected_nested = buckets, send, expected_nested
        self._accumulators: dict[Tensor, Node] = {}
        self._missing: list[dict[Tensor, int]] = []  # by bucket, the parts that are still expected
        self._adding = [0] * len(buckets)  # the parts that autograd is adding now, outside the lock
        self._outer_pass: int | None = None
        self._sent = 0
        self._lock = threading.RLock()
        self.has_begun = False
        self.nested: Counter[Tensor] = Counter()
        self.reached: dict[Tensor, None] = {}
        self.late: set[Tensor] = set()

    @contextmanager
    def watch(self, losses: Sequence[Tensor]) -> Iterator[None]:
        """Return the context of the pass. Its hooks are new, since a script may freeze or move parameters."""
        expect = partial(self._call_locked, self._expect_gradients)
        begin = partial(self._call_locked, self._begin_arrival)
        record = partial(self._call_locked, self._record_arrival)
        hooks = [loss.register_hook(expect) for loss in losses]  # type: ignore[no-untyped-call]
        try:
            for bucket in self._buckets:
                for param in (p for p in bucket.parameters() if p.requires_grad):
                    # An accumulator's hook runs after all hooks that the script has on the parameter.
                    node = self._accumulators[param] = get_gradient_edge(param).node
                    hooks.append(node.register_prehook(partial(begin, bucket, param)))
                    hooks.append(node.register_hook(partial(record, bucket, param)))
            yield
        finally:
            for hook in hooks:
                hook.remove()
            self._accumulators = {}

    def _call_locked(self, hook: Callable[..., None], *args: object) -> None:
        with self._lock:
            hook(*args)

    def _expect_gradients(self, _: Tensor) -> None:
        if self._outer_pass is not None:
            return
        self._outer_pass = torch._C._current_graph_task_id()
        for bucket in self._buckets:
            counts = {param: self._count_expected_parts(param) for param in bucket.parameters()}
            self._missing.append({param: count for param, count in counts.items() if count})

    def _count_expected_parts(self, param: Tensor) -> int:
        if (node := self._accumulators.get(param)) is None:
            return 0
        is_reached: bool = torch._C._will_engine_execute_node(node)
        return is_reached + self._expected_nested.get(param, 0)

    def _begin_arrival(self, bucket: Bucket, param: Tensor, _: object) -> None:
        """Hold a bucket back while autograd adds a part to it, or set the part apart if it is late."""
        self._adding[bucket.index()] += 1
        if bucket.index() < self._sent and param not in self.late:
            self.late.add(param)
            param.grad = None  # the bucket has the earlier parts, and may share their memory

    def _record_arrival(
        self, bucket: Bucket, param: Tensor, _: object, parts: Sequence[Tensor | None]
    ) -> None:
        self._adding[bucket.index()] -= 1
        self.has_begun = True
        if parts[0] is not None:
            self.reached.pop(param, None)
            self.reached[param] = None
        if self._outer_pass is None:  # the pass began at no tensor, so nothing is known of it
            return
        if torch._C._current_graph_task_id() != self._outer_pass:
            self.nested[param] += 1
        if bucket.index() < self._sent:
            return
        if not self._adding[bucket.index()]:  # another thread may be writing this very gradient
            bucket.free_gradient(param)
        missing = self._missing[bucket.index()]
        if (count := missing.pop(param, 0)) > 1:
            missing[param] = count - 1
        self._send_complete_buckets()

    def _send_complete_buckets(self) -> None:
        # The last bucket stays until the pass has ended, since a hook may wait there for all others.
        while self._send and self._sent < len(self._buckets) - 1 and self._is_complete(self._sent):
            self._sent += 1
            self._send(self._buckets[self._sent - 1])

    def _is_complete(self, index: int) -> bool:
        return not (self._missing[index] or self._adding[index])
