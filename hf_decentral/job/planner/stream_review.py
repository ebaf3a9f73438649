"""Refit streamed gossip's schedule during a run, after a lasting change of bandwidth or step time.

Waiting alone is no measure of the link: an outage or a paused machine also makes steps wait, and a link that
has become faster does not show at all. So retuning times messages on the link as it is now.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from statistics import median, median_low
from typing import NamedTuple

from hf_decentral.job.planner.stream import StreamConditions, compute_least_period, fit_stream
from hf_decentral.sync.gossip.averaging.base import StreamSchedule

TIMED_STEPS = 32
"""How many of the latest steps retuning looks at, and how soon it checks a schedule that it has changed."""
_EARLY_RETUNE_STEPS = (32, 64, 128)
_RETUNE_EVERY = 256
_BLOCK_STEPS = 4  # waits are summed over these, since they come in bursts
_TOO_MUCH_WAITING = 0.1  # of a step
_CLEARLY_LONGER = 1.4  # a period within this factor of the least one stays
_PROBE_GROWTH = 4
_LONG_PROBE_SECONDS = 2.0  # a long test message has the fragments of this much training

TimeExchange = Callable[[float], float]
"""Returns the seconds in which all machines exchange a share of a period's messages."""


class Pace(NamedTuple):
    """A machine's usual step: the share of it that waits for the others, and the seconds of the rest."""

    waiting_share: float
    busy_seconds: float


def is_retuning_due(step: int, changed_at: int | None) -> bool:
    """Return whether streamed gossip's schedule is retuned after ``step``.

    ``changed_at`` is the step at which retuning last changed the schedule, or None.
    """
    return step in _EARLY_RETUNE_STEPS or step % _RETUNE_EVERY == 0 or step - TIMED_STEPS == changed_at


def summarize_steps(durations: Sequence[float], waits: Sequence[float]) -> Pace:
    """Return the waiting share and busy time of a typical step. Medians keep a few long steps out."""
    blocks = [slice(first, first + _BLOCK_STEPS) for first in range(0, len(durations), _BLOCK_STEPS)]
    busy = median(duration - waited for duration, waited in zip(durations, waits, strict=True))
    share = median_low(sum(waits[block]) / sum(durations[block]) for block in blocks)
    return Pace(share, max(busy, median(durations) / 100))


def retune_schedule(
    schedule: StreamSchedule, conditions: StreamConditions, waiting_share: float, time_exchange: TimeExchange
) -> StreamSchedule:
    """Return a schedule fitted to the present link, or ``schedule`` unless that clearly no longer fits.

    Args:
        conditions: the model and the present step time. Their link is measured here.
    """
    is_waiting = waiting_share > _TOO_MUCH_WAITING
    shortest = compute_least_period(replace(conditions, bandwidth=float("inf")))
    if not is_waiting and schedule.period <= _CLEARLY_LONGER * shortest:
        return schedule  # encoding leaves no time for more, whatever the link
    sends_less = is_waiting
    sends_more = True  # steps may also wait for round trips on an idle link
    proposals = []
    for fragments in _list_probe_fragments(conditions.step_seconds, waiting_share):
        measured = _measure_link(conditions, schedule.period, fragments, shortest, time_exchange)
        fitted = fit_stream(measured)
        is_full = measured.period_transfer_seconds > schedule.period * measured.step_seconds
        sends_less &= is_full or fitted.delay > schedule.delay
        sends_more &= schedule.period > _CLEARLY_LONGER * max(compute_least_period(measured), fitted.delay)
        if not (sends_less or sends_more):
            return schedule
        proposals.append(fitted)
    return max(proposals) if sends_more else min(proposals)


def _list_probe_fragments(busy_seconds: float, waiting_share: float) -> list[float]:
    """Return the sizes, in fragments, of the test messages that must all call for a change.

    A traffic shaper lets a burst pass after each pause, so a short message overrates the link. It serves only
    to rule out a faster link cheaply. Of the two long ones, an outage or a burst can falsify one.
    """
    steps = _LONG_PROBE_SECONDS * (1 - waiting_share) / busy_seconds
    long = [max(1.0, steps)] * 2
    return long if waiting_share > _TOO_MUCH_WAITING else [1.0, *long]


def _measure_link(
    conditions: StreamConditions,
    period: float,
    fragments: float,
    shortest: float,
    time_exchange: TimeExchange,
) -> StreamConditions:
    """Return ``conditions`` with a measured bandwidth and round trip.

    It times a message of some ``fragments`` at ``period``, then larger ones while they arrive too soon to
    tell. None is larger than a whole period's messages.
    """
    period = max(1.0, period / fragments)
    latency = time_exchange(0.0)
    if latency > conditions.step_seconds / 2:  # an outage here would make the link seem fast
        latency = min(latency, time_exchange(0.0))
    seconds = time_exchange(1 / period) - latency
    while seconds < fragments * conditions.step_seconds / _PROBE_GROWTH and period > shortest:
        period = max(shortest, period / _PROBE_GROWTH)
        seconds = time_exchange(1 / period) - latency
    bits = replace(conditions, bandwidth=1.0).period_transfer_seconds / period
    return replace(conditions, bandwidth=bits / seconds if seconds > 0 else float("inf"), round_trip=latency)
