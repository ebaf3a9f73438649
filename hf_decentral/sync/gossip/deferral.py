"""Let an optimizer apply gossip's average, and fill the next send buffer, as part of its update.

The weights are the same as if the bucket exchange had done both.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from torch import Tensor
from torch.optim import Optimizer

from hf_decentral.rounds import Order, Round
from hf_decentral.sync.gossip.averaging.base import Averaging, Exchange, GossipPlan
from hf_decentral.sync.gossip.bucket import Bucket
from hf_decentral.sync.replicas.deferred import AVERAGES, Averages, apply_without_update
from hf_decentral.sync.transport import Send

_PLAIN = Averaging()


def can_defer(plan: GossipPlan) -> bool:
    """Return whether a plan lets the optimizer apply the average: a plain one, due just before the update."""
    is_plain = plan.method == _PLAIN and not plan.others
    return is_plain and plan.order is Order.AWC and not plan.extra_delay_steps


class AverageDeferral:
    """Collects the buckets' averages before one optimizer step, for that step to apply as it updates."""

    def __init__(self) -> None:
        self._averages: Averages = {}  # the optimizer empties it
        self._copied_to: dict[Bucket, Tensor | None] = {}  # each deferred bucket's :attr:`Send.copied_to`
        self._is_collecting = False

    @contextmanager
    def collect(self, optimizer: Optimizer) -> Iterator[None]:
        """Return a context for the time before the step, in which :meth:`try_defer` accepts buckets."""
        self._is_collecting = True
        try:
            yield
        except BaseException:
            self.apply()
            raise
        finally:
            self._is_collecting = False
        vars(optimizer)[AVERAGES] = self._averages

    def try_defer(self, bucket: Bucket) -> bool:
        """Wait for a bucket's exchange and keep its average; return False if the bucket must apply it."""
        if not self._is_collecting or bucket.transfer is None or not bucket.can_defer_average:
            return False
        total = bucket.transfer.wait_for_unscaled_sum()
        if total is None:
            return False
        # An All-Reduce is mostly followed by another. Without this copy the transport makes or converts it.
        fills_received = total.is_summed_in_place and total.received.dtype == bucket.dtype
        self._averages.update(bucket.split_average(total, fills_received))
        bucket.transfer = None
        self._copied_to[bucket] = total.received if fills_received else None
        return True

    def apply(self) -> None:
        """Apply the collected averages now, because the parameters are needed before the optimizer's step."""
        apply_without_update(self._averages)
        self._copied_to.clear()

    def has_copied(self, bucket: Bucket) -> bool:
        """Return whether the optimizer's step, which must have ended, has filled this bucket for sending."""
        return bucket in self._copied_to

    def exchange_copies(self, bucket: Bucket, round: Round) -> Exchange:
        """Run the plain exchange of a bucket whose send buffer the optimizer's step has already filled."""
        average: Tensor = yield Send(round, bucket.x, into=bucket.x, copied_to=self._copied_to[bucket])
        return average
