"""Simulate asynchronous pairwise gossip (AD-PSGD, Lian et al. 2018, arXiv 1710.06952) in virtual time.

Every worker repeats at its own pace: it reads its parameters, computes a gradient there, averages with a
random neighbour, ``x_i, x_j <- (x_i + x_j) / 2``, and takes its local step with that gradient, which is stale
by then. Pairs average in the order of their times, so that workers never wait for each other in a circle.

The exchange overlaps with the gradient computation and starts once both links are free. The pair averages
when both have finished.

Nothing bounds the age of a slow worker's gradient, so very unequal speeds need a smaller rate. Every worker
is assumed to have its own link, which flatters pairs where workers share a host.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hf_decentral.errors import out_of_range_error
from hf_decentral.job.planner.cluster import Cluster, RandomStreamId, draw_uniform
from hf_decentral.job.planner.links import NetworkCostModel
from hf_decentral.tools.simulator.members import Members, Neighbours, find_partners, find_workers_to_copy_from

NO_PARTNER = -1

Gradient = Callable[[Tensor, Sequence[int], Sequence[int]], Tensor]
"""``gradient(x, workers, steps)``: the gradients ``[K, P]`` of ``K`` workers at ``x``, ``[K, P]``."""
Step = Callable[[int, Tensor], None]
"""``step(worker, gradient)``: the local step of a worker with a gradient ``[P]``."""


class Replicas:
    """The parameters of all workers, with callbacks that compute gradients and take local steps.

    Args:
        x: the parameters of all workers, ``[W, P]``, changed in place.
        renew: a callback that resets the optimizer of a worker that joins.

    Attributes:
        copies: a buffer ``[W, P]`` with each worker's parameter snapshot, which is overwritten by the
            gradient computed at it. A checkpoint needs ``x``, ``copies`` and the state of
            :class:`PairwiseGossipSimulator`.
    """

    def __init__(
        self, x: Tensor, gradient: Gradient, step: Step, renew: Callable[[int], None] = lambda worker: None
    ) -> None:
        self.x = x
        self.copies = x.detach().clone()
        self._gradient = gradient
        self._step = step
        self._renew = renew

    @torch.no_grad()
    def read(self, worker: int) -> None:
        """Take a snapshot of a worker's parameters, at which its next gradient will be computed even if
        averaging changes the parameters in the meantime.
        """
        self.copies[worker].copy_(self.x[worker])

    def gradients(self, workers: Sequence[int], steps: Sequence[int]) -> None:
        """Compute these workers' gradients at their parameter snapshots, and overwrite the snapshots with
        them. Call it once between :meth:`read` and :meth:`step`.

        Args:
            workers: the workers' indices, in ascending order.
            steps: each worker's own step count, from 0.
        """
        if len(workers) == len(self.copies):
            self.copies.copy_(self._gradient(self.copies, workers, steps))
        else:
            index = torch.tensor(workers, device=self.copies.device)
            self.copies[index] = self._gradient(self.copies[index], workers, steps)

    @torch.no_grad()
    def average(self, i: int, j: int) -> None:
        """Set the parameters of workers ``i`` and ``j`` to their mean."""
        self.x[i].add_(self.x[j]).mul_(0.5)
        self.x[j].copy_(self.x[i])

    def step(self, worker: int) -> None:
        """Take one optimizer step for a worker, with the gradient that :meth:`gradients` computed for it."""
        self._step(worker, self.copies[worker])

    @torch.no_grad()
    def adopt(self, worker: int, giver: int) -> None:
        """Copy the parameters of ``giver`` to a joining worker, and reset its optimizer."""
        self.x[worker].copy_(self.x[giver])
        self._renew(worker)


class _EventKind(IntEnum):
    """Event types; simultaneous events are handled in this order."""

    DEATH = 0
    JOIN = 1
    FINISH = 2
    ARRIVE = 3


class _Event(NamedTuple):
    """An entry of the simulation's event queue: a worker leaves, joins, ends a step or receives a message.

    For the end of a step, ``life`` is how often the worker had left the run when the step began; the event is
    dropped if it has left again since. For a message, ``life`` holds the message's id instead.
    """

    time: float
    kind: int
    worker: int
    life: int


class PairwiseGossipSimulator:
    """A discrete-event simulation of asynchronous pairwise gossip (AD-PSGD). Subclasses implement other
    algorithms by overriding ``_schedule_step`` and ``_apply_gradient``.

    Args:
        neighbours: for each worker, the workers it may average with; see ``members.find_neighbours``.
        message_bytes: bytes that each worker of a pair sends to the other.
        deaths: the time in seconds at which a worker leaves, by worker index.
        joins: the time in seconds at which a worker joins and copies a neighbour's parameters, by index.

    Attributes:
        seconds: the simulated time of the latest event.
        updates: the number of optimizer steps taken by all workers together.
        averages: number of pairwise averages so far.
        steps: the number of optimizer steps taken by each worker.
    """

    def __init__(
        self,
        cluster: Cluster,
        neighbours: Neighbours,
        seed: int = 0,
        message_bytes: float = 0.0,
        deaths: Mapping[int, float] | None = None,
        joins: Mapping[int, float] | None = None,
    ) -> None:
        workers = len(neighbours)
        cluster.check(workers)
        members = Members(workers, deaths or {}, joins or {})
        self._partners = find_partners(neighbours)
        self._cluster = cluster
        self._neighbours = neighbours
        self._seed = seed
        self._bytes = message_bytes
        self._links = NetworkCostModel(cluster, workers)
        self.seconds = 0.0
        self.updates = 0
        self.averages = 0
        self.steps = [0] * workers
        self._absent = set(members.get_absent_workers(-1))
        self._lives = [0] * workers
        self._partner = [NO_PARTNER] * workers
        self._free_at = [0.0] * workers  # when a worker's link is free again
        self._unknown: set[int] = set()  # workers whose gradient is not computed yet
        self._queue = [_Event(time, _EventKind.DEATH, worker, 0) for worker, time in members.deaths.items()]
        self._queue += [_Event(time, _EventKind.JOIN, worker, 0) for worker, time in members.joins.items()]
        heapq.heapify(self._queue)
        self._begun = False

    @property
    def absent_workers(self) -> frozenset[int]:
        """The workers that are dead or have not joined yet."""
        return frozenset(self._absent)

    @property
    def sent_bytes(self) -> float:
        """The mean number of bytes that a worker has sent so far."""
        return 2 * self.averages * self._bytes / len(self.steps)

    def run_events(self, replicas: Replicas, *, seconds: float = math.inf, updates: float = math.inf) -> None:
        """Run the event loop until the simulated time reaches ``seconds``, or the workers have taken
        ``updates`` local steps in total.

        Args:
            replicas: the parameters of all workers; pass the same object in every call.
        """
        if seconds == updates == math.inf:
            advice = "give either, such as updates=500 * workers"
            raise out_of_range_error("seconds", seconds, "an end, in seconds or in updates", advice)
        if not self._begun:
            self._begun = True
            for worker in range(len(self.steps)):
                if worker not in self._absent:
                    self._start_step(worker, replicas)
        while self._queue and self._queue[0].time <= seconds:
            if self.updates >= updates and self._queue[0][:2] != (self.seconds, _EventKind.ARRIVE):
                break
            event = heapq.heappop(self._queue)
            if event.kind == _EventKind.FINISH and event.life != self._lives[event.worker]:
                continue  # it died meanwhile
            self.seconds = event.time
            if event.kind == _EventKind.FINISH:
                self._finish_step(event.worker, replicas)
            elif event.kind == _EventKind.ARRIVE:
                self._on_message_arrival(event.worker, event.life)
            elif event.kind == _EventKind.DEATH:
                self._absent.add(event.worker)
                self._unknown.discard(event.worker)
                self._lives[event.worker] += 1
                self._on_worker_death(event.worker)
            else:
                self._on_worker_join(event.worker, replicas)

    def state_dict(self) -> dict[str, Any]:
        """Return the event queue and the counters as plain values; the workers' parameters are saved
        separately.
        """
        state = {name.lstrip("_"): getattr(self, name) for name in _SAVED_ATTRIBUTES}
        queue = [(time, int(kind), worker, life) for time, kind, worker, life in self._queue]
        for name, value in state.items():
            if isinstance(value, set):
                state[name] = sorted(value)
            elif isinstance(value, list):
                state[name] = list(value)
        return {**state, "queue": queue}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the state returned by :meth:`state_dict`."""
        for name in _SAVED_ATTRIBUTES:
            setattr(self, name, type(getattr(self, name))(state[name.lstrip("_")]))
        self._queue = [_Event(*event) for event in state["queue"]]

    def _start_step(self, worker: int, replicas: Replicas) -> None:
        """Start a worker's next step: snapshot its parameters, and queue the event for the end of the
        step.
        """
        now = self.seconds
        step = self.steps[worker]
        replicas.read(worker)
        self._unknown.add(worker)
        ends = self._schedule_step(worker, now + self._cluster.draw_worker_seconds(worker, step, self._seed))
        heapq.heappush(self._queue, _Event(ends, _EventKind.FINISH, worker, self._lives[worker]))

    def _schedule_step(self, worker: int, gradient_ready_at: float) -> float:
        """Schedule the communication of a worker's new step, and return the time at which the step ends.

        ``gradient_ready_at`` is when its compute finishes.
        """
        partner = self._partner[worker] = self._draw_random_partner(worker)
        if partner == NO_PARTNER:
            return gradient_ready_at
        free = max(self.seconds, self._free_at[worker], self._free_at[partner])
        free += self._links.estimate_pair_exchange_seconds(worker, partner, self._bytes)
        self._free_at[worker] = self._free_at[partner] = free
        return max(gradient_ready_at, free)

    def _apply_gradient(self, worker: int, replicas: Replicas) -> bool:
        """Apply the worker's gradient, and return whether its next step starts immediately."""
        self._average_with_partner(worker, replicas)
        replicas.step(worker)
        return True

    def _schedule_message_arrival(self, time: float, worker: int, message_id: int) -> None:
        heapq.heappush(self._queue, _Event(time, _EventKind.ARRIVE, worker, message_id))

    def _on_message_arrival(self, worker: int, message_id: int) -> None:
        """Handle the arrival of a message at ``worker``; a hook for subclasses."""

    def _on_worker_death(self, worker: int) -> None:
        """Handle a worker leaving the run; a hook for subclasses."""

    def _reset_worker(self, worker: int) -> None:
        """Reset the algorithm's state for a worker that joins; a hook for subclasses."""

    def _compute_gradient(self, worker: int, replicas: Replicas) -> None:
        """Compute the gradient of a worker's current step, unless that was done already.

        For speed, the pending gradients of all other workers are computed in the same batch.
        """
        if worker in self._unknown:
            workers = sorted(self._unknown)
            replicas.gradients(workers, [self.steps[other] for other in workers])
            self._unknown.clear()

    def _average_with_partner(self, worker: int, replicas: Replicas) -> None:
        partner = self._partner[worker]
        if partner in self._absent:
            partner = self._draw_random_partner(worker)
        if partner != NO_PARTNER:
            replicas.average(worker, partner)
            self.averages += 1

    def _finish_step(self, worker: int, replicas: Replicas) -> None:
        self._compute_gradient(worker, replicas)
        continues = self._apply_gradient(worker, replicas)
        self.updates += 1
        self.steps[worker] += 1
        if continues:
            self._start_step(worker, replicas)

    def _draw_random_partner(self, worker: int) -> int:
        """Return a random live neighbour for ``worker`` to average with, or ``NO_PARTNER`` if it has none."""
        present = self._partners[worker]
        if self._absent:
            present = [j for j in present if j not in self._absent]
        if not present:
            return NO_PARTNER
        return present[
            int(draw_uniform(self._seed, self.steps[worker], worker, RandomStreamId.PARTNER) * len(present))
        ]

    def _on_worker_join(self, worker: int, replicas: Replicas) -> None:
        near = find_workers_to_copy_from(worker, self._neighbours, self._absent)
        if near:
            u = draw_uniform(self._seed, self._lives[worker], worker, RandomStreamId.GIVER)
            replicas.adopt(worker, near[int(u * len(near))])
        self._absent.discard(worker)
        self._reset_worker(worker)
        self._start_step(worker, replicas)


# Without the underscore, these names are keys of checkpoints.
_SAVED_ATTRIBUTES = (
    "seconds",
    "updates",
    "averages",
    "steps",
    "_absent",
    "_lives",
    "_partner",
    "_free_at",
    "_unknown",
    "_begun",
)
