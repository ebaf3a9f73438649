"""Let an optimizer apply gossip's average, and fill the next send buffer, as part of its update.

The optimizer gets the averages through ``AveragingOptimizer.set_deferred_averages``. The weights are the same
as if the bucket exchange had done both.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from torch import Tensor

from hf_decentral.rounds import Order, Round
from hf_decentral.sync.gossip.averaging.base import Averaging, Exchange, GossipPlan
from hf_decentral.sync.gossip.bucket import Bucket
from hf_decentral.sync.replicas.deferred import Averages, AveragingOptimizer, apply_without_update
from hf_decentral.sync.transport import Send

_PLAIN_AVERAGING = Averaging()


def plan_allows_deferral(plan: GossipPlan) -> bool:
    """Return whether a plan lets the optimizer apply the average: a plain one, due just before the update."""
    is_plain = plan.method == _PLAIN_AVERAGING and not plan.others
    return is_plain and plan.order is Order.AWC and not plan.extra_delay_steps


class AverageDeferral:
    """Collects the buckets' averages before one optimizer step, for that step to apply as it updates."""

    def __init__(self, optimizer: AveragingOptimizer) -> None:
        self._optimizer = optimizer
        self._averages: Averages = {}  # The optimizer's step removes each average that it applies.
        # For each deferred bucket, the second buffer that the step fills, if any. See `Send.copied_to`.
        self._copied_to: dict[Bucket, Tensor | None] = {}
        self._is_collecting = False

    @contextmanager
    def collect(self) -> Iterator[None]:
        """Return a context in which :meth:`try_defer` accepts buckets. The optimizer gets them at its end."""
        self._is_collecting = True
        try:
            yield
        except BaseException:
            self.apply_now()  # No update follows that could apply the averages.
            raise
        finally:
            self._is_collecting = False
        self._optimizer.set_deferred_averages(self._averages)

    def cancel(self) -> None:
        """Take the averages back from an optimizer whose step has not run."""
        self._optimizer.set_deferred_averages({})

    def try_defer(self, bucket: Bucket) -> bool:
        """Wait for a bucket's exchange and keep its average; return False if the bucket must apply it."""
        if not self._is_collecting or bucket.transfer is None or not bucket.can_defer_average:
            return False
        total = bucket.transfer.wait_for_unscaled_sum()
        if total is None:
            return False

        # The next round is usually an All-Reduce too. If the step fills that round's buffer, the transport
        # need not copy the weights into it.
        fills_received = total.is_summed_in_place and total.received.dtype == bucket.dtype
        self._averages.update(bucket.split_sum_into_deferred_averages(total, fills_received))
        bucket.transfer = None
        self._copied_to[bucket] = total.received if fills_received else None
        return True

    def apply_now(self) -> None:
        """Apply the collected averages now, because the parameters are needed before the optimizer's step."""
        apply_without_update(self._averages)
        self._copied_to.clear()

    def has_filled_send_buffer(self, bucket: Bucket) -> bool:
        """Return whether the optimizer's step, which must have ended, has filled this bucket for sending."""
        return bucket in self._copied_to

    def exchange_filled_buffer(self, bucket: Bucket, round: Round) -> Exchange:
        """Run the plain exchange of a bucket whose send buffer the optimizer's step has already filled."""
        average: Tensor = yield Send(
            round, bucket.flat_copy, into=bucket.flat_copy, copied_to=self._copied_to[bucket]
        )
        return average
