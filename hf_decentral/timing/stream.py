"""Choose between plain and streamed gossip from a link and a step time, and fit the stream to them."""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil, log2

from hf_decentral.averaging.base import StreamSchedule

TOPOLOGY = "complete"
"""The topology of streamed gossip."""

# The rest of a step leaves room for jitter, and lets the link drain before the step's log line.
_LINK_SHARE = 0.8
_QUANTIZING_SHARE = 0.04  # of a step
_MIN_DELAY = 2  # with one step, each machine would wait whenever another is a little late


@dataclass(frozen=True)
class StreamConditions:
    """What decides how machines can gossip. All sizes are those of one machine.

    Attributes:
        model_bytes: the trained parameters.
        payload_bytes: all of them in the stream's format.
        bandwidth: the bits per second that a machine can send, and receive at the same time.
        step_seconds: a step's time without communication.
        quantizing_seconds: the time to encode all parameters once, and to apply every machine's result.
        is_relayed: whether the first machine passes on all traffic between the others, as through ssh.
    """

    machines: int
    model_bytes: float
    payload_bytes: float
    bandwidth: float
    round_trip: float
    step_seconds: float
    quantizing_seconds: float = 0.0
    is_relayed: bool = False

    @property
    def hides_plain_gossip(self) -> bool:
        """Whether the uncompressed model reaches another machine within a step."""
        return 8 * self.model_bytes / self.bandwidth + self.round_trip / 2 <= self.step_seconds

    @property
    def period_transfer_seconds(self) -> float:
        """The time that the busiest link needs for the messages of one period."""
        receivers = self.machines - 1
        messages = receivers**2 if self.is_relayed else receivers
        return 8 * messages * self.payload_bytes / self.bandwidth


def fit_stream(conditions: StreamConditions) -> StreamSchedule:
    """Return the shortest period, and then delay, at which streamed gossip overlaps with compute."""
    step, transfer = conditions.step_seconds, conditions.period_transfer_seconds
    period = max(
        _MIN_DELAY,
        ceil(transfer / (_LINK_SHARE * step)),
        ceil(conditions.quantizing_seconds / (_QUANTIZING_SHARE * step)),
    )
    delay = 1 + ceil((transfer / period + conditions.round_trip) / step)
    return StreamSchedule(max(period, delay), delay)


def lengthen_stream(schedule: StreamSchedule, step_seconds: float, waited_seconds: float) -> StreamSchedule:
    """Return a schedule that fits a link on which steps of ``schedule`` have waited so long.

    A link for which all machines wait is busy throughout the step, which tells its present bandwidth.
    """
    busy = max(step_seconds - waited_seconds, step_seconds / 100)
    return StreamSchedule(ceil(schedule.period * step_seconds / (_LINK_SHARE * busy)), schedule.delay + 1)


def format_stream(schedule: StreamSchedule) -> str:
    """Return the value of ``averaging`` for a schedule."""
    return f"stream({schedule.period}, {schedule.delay})"


def estimate_step_ratio(machines: int) -> float:
    """Return the steps that streamed gossip with AccumAdam needs for All-Reduce's loss, relative to it."""
    return 1.0 + 0.1 * float(log2(machines) ** 1.5)
