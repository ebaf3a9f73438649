"""Simulate when each worker begins each step of a synchronous run.

The simulator and the planner (:mod:`hf_decentral.job.planner.iteration`) share this recursion. A worker waits
only for the workers it receives from. Worker ``i`` begins step ``t`` at ``T_i(t)``, computes for ``c_i(t)``
seconds, and has received everything at ``E_i`` (:mod:`hf_decentral.job.planner.links`). Its next step
begins at

- adapt while combine: ``T_i(t+1) = max(T_i(t) + c_i(t), E_i)``, the exchange begun at ``T(t)``;
- adapt then combine: ``T_i(t+1) = E_i``, the exchange begun at ``T(t) + c(t)``;
- combine then adapt: ``T_i(t+1) = E_i + c_i(t)``, the exchange begun at ``T(t)``.

With ``m`` buckets that are averaged one after the other, ``h`` seconds each, while later ones still arrive,
``max(a, E_i)`` becomes ``max(a + m h, E_i(first bucket) + m h, E_i(last bucket) + h)``; the optimizer's own
step comes after it.

The recursion is ours. It is max-plus linear, so with the same compute times, receiving from fewer workers
is never slower. The published runtime model (arXiv 2410.11998, appendix A.5) was not available to us.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from hf_decentral.errors import no_workers_left_error, out_of_range_error, unknown_name_error
from hf_decentral.job.planner.cluster import Cluster, Vector
from hf_decentral.job.planner.links import NetworkCostModel, RoundCosts
from hf_decentral.rounds import Round
from hf_decentral.sync.gossip.plan import Order
from hf_decentral.topology.base import Topology


class RoundTraffic(NamedTuple):
    """One round of communication, with the bytes that were sent in it and whether they were compressed."""

    round: Round  # who receives from whom
    bytes: float  # sent by a worker, mean over the workers
    coded: bool = False  # encoded payloads go to each receiver as a message, not by a collective


@dataclass(frozen=True)
class StepTransfers:
    """The network transfers of one simulated training step, and the time to encode and average their data."""

    # Phases run in sequence. Each lists its concurrent transfers: link costs, and one worker's payload bytes.
    phases: Sequence[Sequence[tuple[RoundCosts, float]]]
    before_seconds: float = 0.0  # work of each worker before its first byte can leave
    after_seconds: float = 0.0  # work on the received data
    overhead_seconds: Vector | float = 0.0  # how much the exchange slows each worker's compute, `[W]`
    buckets: int = 1  # number of buckets, which arrive and are averaged one by one
    at_once: bool = False  # whether averaging waits until everything has arrived

    def arrival_times(self, start_times: Vector, fraction: float = 1.0) -> Vector:
        """Return when each worker has received the fraction ``fraction`` of its incoming bytes, ``[W]`` in
        seconds.

        ``start_times`` is the time at which each worker starts sending.
        """
        at = start_times
        for phase in self.phases:
            start = at
            for costs, size in phase:
                at = np.maximum(at, costs.arrival_times(start, fraction * size))
        return at


class SimulatedClock:
    """Tracks the simulated time at which each worker begins its next step.

    Args:
        order: ``"awc"``, ``"atc"`` or ``"cta"``.
        late_by: extra steps that an exchange may stay in flight, beyond what its order needs.
        topology: the gossip topology; it tells in which rounds the workers of a host each send only one
            shard of the parameters.
    """

    def __init__(
        self,
        cluster: Cluster,
        workers: int,
        order: str = "awc",
        seed: int = 0,
        late_by: int = 0,
        topology: Topology | None = None,
    ) -> None:
        cluster.check(workers)
        if order not in [kind.value for kind in Order]:
            raise unknown_name_error("order", order, [kind.value for kind in Order])
        if late_by < 0:
            raise out_of_range_error("late_by", late_by, "0 or more", "0 means no extra delay")
        self.step = 0
        self.links = NetworkCostModel(cluster, workers, topology)
        self._cluster = cluster
        self._seed = seed
        self._order = Order(order)
        self._times: Vector = np.zeros(workers)
        self._arrived: Vector = np.zeros(workers)  # end of each worker's latest exchange
        # Start times of the latest exchanges.
        self._begins: deque[Vector] = deque([self._times], maxlen=late_by + 1)

    @property
    def workers(self) -> int:
        """Number of workers, ``W``."""
        return len(self._times)

    @property
    def seconds(self) -> float:
        """The simulated time, in seconds, at which the slowest worker begins its next step."""
        return float(self._times.max())

    @property
    def next_step_start_times(self) -> Vector:
        """The simulated time at which each worker begins its next step, ``[W]`` in seconds.

        Workers that skipped the last step get the time of the slowest other one.
        """
        times: Vector = self._times.copy()
        return times

    def build_exchange(self, phases: Sequence[Sequence[RoundTraffic]]) -> StepTransfers | None:
        """Convert the bytes sent in one step into the transfer costs that :meth:`advance` takes.

        Return None if nothing was sent.
        """
        transfers = []
        for phase in phases:
            for sent in phase:
                if sent.round.workers != self.workers:
                    advice = "take the rounds of a topology for the workers of this clock"
                    raise out_of_range_error("round.workers", sent.round.workers, f"{self.workers}", advice)
            costs = [(self.links.get_round_costs(sent.round, sent.coded), sent.bytes) for sent in phase]
            transfers.append(
                [
                    (cost, size / cost.mean_payload_copies_sent)
                    for cost, size in costs
                    if cost.mean_payload_copies_sent
                ]
            )
        return StepTransfers(transfers) if any(transfers) else None

    def advance(self, exchange: StepTransfers | None, absent: Collection[int] = ()) -> None:
        """Simulate one training step, and advance each worker's time by its compute and communication.

        Args:
            exchange: the communication that this step averages; None if nothing is sent.
            absent: workers that skip this step; ``exchange`` must already exclude them.
        """
        computing = self._cluster.draw_compute_seconds(self.workers, self.step, self._seed)
        self.advance_with_compute_times(computing, exchange, 0.0, absent)

    def advance_with_compute_times(
        self,
        compute_seconds: Vector,
        exchange: StepTransfers | None,
        local_seconds: float,
        absent: Collection[int] = (),
    ) -> None:
        """Simulate one step as :meth:`advance` does, with the compute times ``[W]`` already drawn, and an
        optimizer step of ``local_seconds``.
        """
        begin = self._times
        computed = begin + compute_seconds
        if exchange is None:
            begun = after = computed + local_seconds
        elif self._order is Order.AWC:
            begun = after = (
                self._compute_averaging_end_times(exchange, self._begins[0], computed) + local_seconds
            )
        elif self._order is Order.ATC:
            begun = computed + local_seconds
            # This exchange is not in `_begins` yet.
            latest = [*self._begins, begun][-(self._begins.maxlen or 1) :]
            after = self._compute_averaging_end_times(exchange, latest[0], begun)
        else:
            begun = after = (
                self._compute_averaging_end_times(exchange, begin, begin) + (computed - begin) + local_seconds
            )
        if absent:
            begun, after = (
                self._fill_absent_worker_times(times, frozenset(absent)) for times in (begun, after)
            )
        self._times = after
        self._begins.append(begun)
        self.step += 1

    def _compute_averaging_end_times(
        self, exchange: StepTransfers, send_start_times: Vector, ready_times: Vector
    ) -> Vector:
        """Return the time at which each worker has received and averaged its neighbours' parameters.

        Both time arguments and the result hold one value per worker, ``[W]``.
        """
        buckets = exchange.buckets
        bucket_seconds = exchange.after_seconds / buckets
        # An exchange waits for the one before it: they share their links.
        send_start_times = np.maximum(send_start_times, self._arrived) + exchange.before_seconds
        last = exchange.arrival_times(send_start_times)
        first = (
            last
            if exchange.at_once or buckets == 1
            else exchange.arrival_times(send_start_times, 1 / buckets)
        )
        self._arrived = last
        busy = np.maximum(ready_times + exchange.overhead_seconds, first) + (buckets - 1) * bucket_seconds
        averaged: Vector = np.maximum(busy, last + exchange.overhead_seconds) + bucket_seconds
        return averaged

    def state_dict(self) -> dict[str, Any]:
        """Return the clock's state as plain Python numbers and lists."""
        return {
            "step": self.step,
            "times": self._times.tolist(),
            "arrived": self._arrived.tolist(),
            "begins": [times.tolist() for times in self._begins],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned."""
        self.step = int(state["step"])
        self._times, self._arrived = (
            np.array(state[name], dtype=np.float64) for name in ("times", "arrived")
        )
        self._begins.clear()
        self._begins.extend(np.array(times, dtype=np.float64) for times in state["begins"])

    def _fill_absent_worker_times(self, times: Vector, absent: frozenset[int]) -> Vector:
        """Return ``times`` with each worker that skips this step set to the time of the slowest other one."""
        if len(absent) >= self.workers:
            raise no_workers_left_error(self.workers)
        gone = list(absent)
        carried: Vector = times.copy()
        carried[gone] = -np.inf
        carried[gone] = carried.max()
        return carried
