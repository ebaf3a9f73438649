"""End a loop whose workers wait for each other forever.

One worker may leave the loop alone, since the norm of its own gradient is infinite. Or a loop that does not
count a skipped step reaches its evaluation or its end one step later than the other workers'.
A long wait alone proves nothing, since a link may be slow or a worker may evaluate alone. So a process stops
only if it waits for something that another has not begun, while that one is in a collective that needs it.
"""

from __future__ import annotations

import json
import logging
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

import torch.distributed as dist

from hf_decentral.errors import MismatchError

logger = logging.getLogger(__name__)
_PERIOD_SECONDS = 2.0  # a deadlock is certain after three or four
_JOIN_SECONDS = 1.0  # the store of a lost host may block the thread


class Exchanges(NamedTuple):
    """How far one optimizer of a process has gossiped.

    Attributes:
        turns: the steps that it has begun, with the empty ones.
        step: the handle's count of completed steps, which no round that it has sent exceeds.
        awaited_round: the round that blocks the training thread, or -1.
        awaited_workers: the workers for which it waits in that round.
    """

    worker: int
    turns: int
    step: int
    awaited_round: int
    awaited_workers: list[int]


class Status(NamedTuple):
    """What a process has begun. Processes that share a group have the same key for it.

    Attributes:
        run: the prefix of the training's keys in the store.
        collectives: by group, the calls that it has entered, of those that end only once all members have.
        exchanges: by the group of each optimizer.
        skipped_step: the first step for which it has taken an empty turn, or 0.
    """

    run: str
    collectives: dict[str, int]
    exchanges: dict[str, Exchanges]
    skipped_step: int

    def is_in_collective_without(self, other: Status) -> bool:
        """Return whether this process has entered a collective that the other has not."""
        return any(count > other.collectives.get(key, count) for key, count in self.collectives.items())

    def waits_for_unsent_round(self, other: Status) -> bool:
        """Return whether this process waits for the weights of a step that the other has not begun."""
        for key, own in self.exchanges.items():
            peer = other.exchanges.get(key)
            if peer is None or peer.worker not in own.awaited_workers:
                continue
            if own.turns > peer.turns and own.awaited_round > peer.step:
                return True
        return False

    def is_deadlocked_with(self, other: Status) -> bool:
        """Return whether each of the two processes waits for what the other can only do afterwards."""
        is_waiting = self.is_in_collective_without(other) or self.waits_for_unsent_round(other)
        return is_waiting and other.is_in_collective_without(self)


class DeadlockWatch(threading.Thread):
    """Publishes this process's status while it does not change, and compares it with the others'.

    Args:
        read_status: returns the present status, or None between trainings.
    """

    def __init__(self, read_status: Callable[[], Status | None]) -> None:
        super().__init__(name="hf_decentral deadlocks", daemon=True)
        self._read_status = read_status
        self._status: Status | None = None
        self._closed = threading.Event()
        self._suspects: dict[int, tuple[float, Status]] = {}  # by rank, with the time of their status

    def run(self) -> None:
        """Check the status periodically, until :meth:`close`."""
        while not self._closed.wait(_PERIOD_SECONDS):
            try:
                self._check()
            except dist.DistError:  # the store has gone, and torch would warn at each further attempt
                return
            except (RuntimeError, ValueError):  # the training thread has just changed its groups or handles
                continue

    def close(self) -> None:
        """End the thread, which must not be inside a call of the store when the interpreter exits."""
        self._closed.set()
        self.join(_JOIN_SECONDS)

    def _check(self) -> None:
        before = self._status
        own = self._status = self._read_status()
        if own is None or own != before:
            self._suspects = {}
            return
        store = dist.distributed_c10d._get_default_store()
        store.set(f"{own.run}/stalled/{dist.get_rank()}", json.dumps([time.time(), own]))
        awaits_round = any(exchanges.awaited_round >= 0 for exchanges in own.exchanges.values())
        if not (own.skipped_step or awaits_round):
            return
        for rank in range(dist.get_world_size()):
            key = f"{own.run}/stalled/{rank}"
            if store.check([key]):
                self._compare(own, rank, store.get(key))

    def _compare(self, own: Status, rank: int, text: bytes) -> None:
        published_at, fields = json.loads(text)
        other = Status(*fields)
        other = other._replace(exchanges={key: Exchanges(*item) for key, item in other.exchanges.items()})
        # A call of ours that one worker makes alone has a deadline, and an error that says more.
        is_of_loop = own.skipped_step or own.waits_for_unsent_round(other)
        if not (is_of_loop and own.is_deadlocked_with(other)):
            self._suspects.pop(rank, None)
            return
        # A status stays in the store when its process continues, so only a renewed one counts.
        first_published_at, first = self._suspects.get(rank, (published_at, other))
        self._suspects[rank] = published_at, other
        if published_at != first_published_at and other == first and self._read_status() == own:
            _exit_with_error(own, other, rank)


def _exit_with_error(own: Status, other: Status, other_rank: int) -> None:
    """End the process, since no exception can reach a thread that waits in torch's collective."""
    rank = dist.get_rank()
    skipper = rank if own.skipped_step else other_rank
    skipped_step = own.skipped_step or other.skipped_step
    problem = f"process {rank} and process {other_rank} wait for each other at different points of the loop"
    advice = (
        "under gossip each worker has its own gradient and weights, so stop with accelerator.set_trigger() "
        "and check_trigger(), which all workers see, or use `method: compression`"
    )
    if skipped_step:
        problem += f"; process {skipper} has skipped step {skipped_step}, which others took"
        advice += (
            ". Count skipped steps too: put only optimizer.step() under the condition, instead of using "
            "continue"
        )
    error = MismatchError(problem, "all workers log, evaluate, save and stop after the same batches", advice)
    logger.error("%s", error)
    with suppress(AttributeError, OSError, ValueError):
        sys.stdout.flush()  # a job's log would lose what the script has printed
    os._exit(1)
