"""How a gossip handle waits for its exchanges, and what it does when one fails."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import cast

from hf_decentral.engine import stopping
from hf_decentral.engine.bucket import Bucket, Buckets
from hf_decentral.engine.plan import Plan
from hf_decentral.errors import LaunchError, PeerLost
from hf_decentral.transport import Processes, Transport


class Waiting:
    """The base of :class:`~hf_decentral.engine.Gossip`. A failed exchange ends the run, except after a
    signal: then the remaining steps are local, so that the checkpoint is still written.

    Attributes:
        gave_up: the step from which nothing is exchanged for that reason; else None.
        waiting_since: when the present wait began, for other threads; else None.
    """

    plan: Plan
    step: int
    transport: Transport
    _buckets: Buckets | None
    lost: PeerLost | None = None
    gave_up: int | None = None
    waiting_since: float | None = None

    @property
    def _can_stop_early(self) -> bool:
        """Whether a round may start late or be dropped: not where its start changes weights or schedule."""
        plans = (self.plan, *self.plan.others.values())
        return not any(plan.method.scales or plan.topology.least for plan in plans)

    @property
    def may_give_up(self) -> bool:
        """Whether the weights survive a failed exchange. On a GPU the step is already queued behind it."""
        on_cpu = all(bucket.x.is_cpu for bucket in self._buckets or ())
        return on_cpu and self._can_stop_early and isinstance(self.transport, Processes)

    def give_up(self) -> None:
        """Drop what is under way, and exchange nothing from now on."""
        self.gave_up = self.step if self.gave_up is None else self.gave_up
        for bucket in self._buckets or ():
            bucket.drop()

    def _check_not_given_up(self) -> None:
        if self.gave_up is not None and not stopping.is_requested():
            raise LaunchError(
                f"step() was called on an optimizer whose exchanges a signal ended in step {self.gave_up}",
                "expected the script to exit after a signal",
                "start it again, and resume from the checkpoint",
            )

    @contextmanager
    def _failing(self) -> Iterator[None]:
        """An exchange that failed once is not waited for again: every later wait raises the same error."""
        if self.lost is not None:
            raise self.lost
        try:
            yield
        except PeerLost as error:
            if not (stopping.is_requested() and self.may_give_up):
                self.lost = error
                raise
            self.give_up()

    def _await(self, due: Sequence[Bucket]) -> None:
        """Send what was held. If a signal may have to end the wait for these buckets, do that wait now."""

        def finish() -> None:
            for bucket in due:
                bucket.finish()

        with self._failing():
            if self._buckets is not None:
                self._buckets.release()
            if stopping.is_watched() and any(b.begun is not None for b in due) and self.may_give_up:
                self.waiting_since = time.monotonic()
                try:  # in the background, since nothing wakes a thread that waits inside gloo
                    cast(Processes, self.transport).run_in_background(finish, due[0].x)()
                finally:
                    self.waiting_since = None
