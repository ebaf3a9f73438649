"""Fit streamed gossip to a link and a step time."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil, sqrt

from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.sync.gossip import averaging as methods
from hf_decentral.sync.gossip.averaging.base import StreamSchedule
from hf_decentral.sync.gossip.stream.rule import count_message_bytes, list_chunks

TOPOLOGY = "complete"
"""The topology of streamed gossip."""

# The rest of a step leaves room for jitter, and lets the link drain before the step's log line.
_LINK_SHARE = 0.8
_QUANTIZING_SHARE = 0.04  # of a step
_MIN_DELAY = 2  # with one step, each machine would wait whenever another is a little late
FACTORIZING_COST = 2.0  # the time of a turn with factors over one with signs, where it is not measured
_MIN_TURNS = 3  # of a matrix in a period; with fewer, factors measured no better than signs
_CATCH_UP_ROUNDS = 1.0  # that a typical run ends with


@dataclass(frozen=True)
class StreamConditions:
    """The figures from which streamed gossip's schedule is chosen. Sizes are those of one machine.

    Attributes:
        model_bytes: the trained parameters.
        payload_bytes: all of them in streamed gossip's format.
        bandwidth: the bits per second that a machine can send, and receive at the same time.
        step_seconds: a step's time without communication.
        quantizing_seconds: the busiest machine's time to encode and decode one turn of all parameters.
        factorizing_seconds: the same for one turn of all matrices as low-rank factors.
        is_relayed: whether all traffic passes the first machine, as through ssh. It then owns all parts.
    """

    machines: int
    model_bytes: float
    payload_bytes: float
    bandwidth: float
    round_trip: float
    step_seconds: float
    quantizing_seconds: float = 0.0
    factorizing_seconds: float = 0.0
    is_relayed: bool = False

    @property
    def period_bytes(self) -> float:
        """The bytes that the busiest machine sends in one period."""
        others = self.machines - 1
        messages = others if self.is_relayed else 2 * others / self.machines
        return messages * self.payload_bytes

    @property
    def period_transfer_seconds(self) -> float:
        """The time that the busiest link needs for the messages of one period."""
        return 8 * self.period_bytes / self.bandwidth

    def estimate_turn_seconds(self, encoding: float, decoding: float) -> float:
        """Return the busiest machine's time to encode and decode all messages of one turn.

        ``encoding`` and ``decoding`` are the seconds for one machine's message.
        """
        if self.machines <= 2:
            return encoding + self.machines * decoding
        if self.is_relayed:
            return 2 * encoding + (2 * self.machines + 2) * decoding
        return (1 + 1 / self.machines) * encoding + 4 * decoding


def count_model_payload_bytes(shapes: Sequence[Sequence[int]]) -> int:
    """Return the bytes that streamed gossip needs to send parameters of these shapes once, as signs."""
    return count_message_bytes(list_chunks(shapes))


def compute_least_period(conditions: StreamConditions) -> float:
    """Return the fewest steps in which all parameters can be sent once, given link and encoding times."""
    return max(
        _MIN_DELAY,
        conditions.period_transfer_seconds / (_LINK_SHARE * conditions.step_seconds),
        conditions.quantizing_seconds / (_QUANTIZING_SHARE * conditions.step_seconds),
    )


def fit_stream(conditions: StreamConditions) -> StreamSchedule:
    """Return the shortest period, delay and interval at which streamed gossip overlaps with compute."""
    step = conditions.step_seconds
    transfer = conditions.period_transfer_seconds
    period = ceil(compute_least_period(conditions))
    hops = 1 if conditions.machines <= 2 else 2  # to a part's owner, and back
    delay = 1 + hops * ceil((transfer / period + conditions.round_trip / hops) / step)
    if conditions.machines > 2:  # with owners, factors measured no better than signs
        return StreamSchedule(max(period, delay), delay)
    return add_interval(
        max(period, delay), delay, conditions.factorizing_seconds / (_QUANTIZING_SHARE * step)
    )


def add_interval(period: int, delay: int, shortest: float = 0.0) -> StreamSchedule:
    """Return a schedule that sends each matrix several times in a period, as low-rank factors.

    Its interval is at least ``shortest`` steps, or 0 (signs only) if too few turns would fit a period.
    """
    # Still more turns gained nothing in our runs, since their ranks are then very low.
    interval = ceil(max(2 * sqrt(period), delay, shortest))
    return StreamSchedule(period, delay, interval if _MIN_TURNS * interval <= period else 0)


def format_stream(schedule: StreamSchedule) -> str:
    """Return the value of ``averaging`` for a schedule."""
    interval = f", {schedule.interval}" if schedule.interval else ""
    return f"stream({schedule.period}, {schedule.delay}{interval})"


def find_schedule(topology: str, averaging: str) -> StreamSchedule | None:
    """Return the schedule of a configuration, or None unless it is streamed gossip."""
    is_stream = topology != ALLREDUCE and methods.is_stream(averaging)
    return methods.build(averaging).stream if is_stream else None


def estimate_catch_up_seconds(conditions: StreamConditions, steps: int) -> float:
    """Return the time of the shared model's final catch-up, divided by ``steps``; 0 if those are unknown."""
    return _CATCH_UP_ROUNDS * conditions.period_transfer_seconds / steps if steps else 0.0
