"""The part of ``topology="auto"`` that takes streamed gossip where plain gossip would wait for the link."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from statistics import harmonic_mean, median
from typing import NamedTuple

import torch

from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import AUTO
from hf_decentral.job.planner.stream import (
    StreamConditions,
    count_model_payload_bytes,
    estimate_step_ratio,
    fit_stream,
    lengthen_stream,
)
from hf_decentral.optimizers.accum_adam import AccumAdam
from hf_decentral.plugin.trial import StepTimingTrial
from hf_decentral.sync.gossip.averaging.base import StreamSchedule
from hf_decentral.sync.gossip.averaging.stream import count_message_bytes
from hf_decentral.sync.gossip.handle import Gossip
from hf_decentral.sync.gossip.shared_model import SharedModel
from hf_decentral.sync.gossip.stream import Stream, find_differing
from hf_decentral.sync.handlers.state import RunState
from hf_decentral.sync.replicas.parameters import to_local
from hf_decentral.sync.transport.processes import gather_from_all_processes
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.log import format_seconds, format_with_unit

# A typical schedule with signs, and one with factors. One fragment of each is encoded to time it.
_TIMED_SCHEDULES = StreamSchedule(16, 2), StreamSchedule(48, 2, 16)
# The time to apply a machine's message, over that to encode one.
_DECODING_SIGNS = 0.5
_DECODING_FACTORS = 0.15
_EARLY_REVIEWS, _REVIEW_EVERY = (32, 64, 128), 256
_MIN_REVIEWED_STEPS = 16
_TOO_MUCH_WAITING = 0.1  # of a step
_CLEARLY_LESS = 2 / 3


class StreamChoice(NamedTuple):
    """A schedule of streamed gossip, and the reason for it in words."""

    schedule: StreamSchedule
    why: str


def allows_stream(settings: Settings, trial: StepTimingTrial, spans_machines: bool) -> bool:
    """Return whether a run may take streamed gossip: it spans machines, and leaves all to ``auto``."""
    is_free = settings.topology == AUTO and (settings.order, settings.delay) == (Settings.order, None)
    params = trial.handle.exchanged_params
    can_quantize = bool(params) and not any(p.is_complex() for p in params)
    return is_free and not settings.is_explicitly_set("averaging") and can_quantize and spans_machines


def copy_initial_weights(handle: Gossip) -> SharedModel | None:
    """Return the present weights as a shared model, or None if the workers' differ. Collective."""
    params = handle.wait_and_get_buckets().list_untied_params()
    differs = gather_from_all_processes(handle.transport, bool(find_differing(params, handle.transport)))
    return None if any(differs) else SharedModel(params, handle.transport)


class _Measurement(NamedTuple):
    """One process's times and sizes, from which the stream is chosen."""

    step_seconds: float
    model_bytes: int
    payload_bytes: int
    quantizing_seconds: float
    factorizing_seconds: float


def measure_conditions(
    trial: StepTimingTrial, trials: Sequence[StepTimingTrial], state: RunState, machines: int
) -> StreamConditions | None:
    """Return the same conditions on all processes, or None if the link was not measured. Collective.

    Args:
        trial: the optimizer whose steps were timed.
        trials: all optimizers, which share the link.
    """
    transport = trial.handle.transport
    local = [to_local(p) for each in trials for p in each.handle.exchanged_params]
    sizes = sum(p.nbytes for p in local), count_model_payload_bytes([p.shape for p in local])
    measurement = (trial.step_seconds, *sizes, *_time_quantizing(trial, machines))
    # A lower bound on the bandwidth already includes the latency.
    round_trip = 0.0 if state.link is None or state.link.is_lower_bound else state.round_trip
    gathered = gather_from_all_processes(transport, (measurement, state.get_link_rate(), round_trip))
    every = [_Measurement(*values) for values, _, _ in gathered]
    _, link, round_trip = gathered[0]
    steps = [each.step_seconds for each in every]
    if not link:
        return None
    first_worker = every[: len(transport.shard_group)]
    return StreamConditions(
        machines,
        sum(each.model_bytes for each in first_worker),
        sum(each.payload_bytes for each in first_worker),
        link,
        round_trip,
        harmonic_mean(steps) if state.shares.is_balanced else max(steps),
        max(each.quantizing_seconds for each in every),
        max(each.factorizing_seconds for each in every),
        is_relayed=bool(read_launch_info().tunnel_port),
    )


@torch.no_grad()
def _time_quantizing(trial: StepTimingTrial, machines: int) -> list[float]:
    """Estimate the time for one turn of all parameters, as signs and as factors."""
    handle = trial.handle
    model = trial.initial_weights or SharedModel(handle.exchanged_params, handle.transport)
    return [_time_turn(model, schedule, machines) for schedule in _TIMED_SCHEDULES]


def _time_turn(model: SharedModel, schedule: StreamSchedule, machines: int) -> float:
    """Estimate the time for one turn of all parameters from the turn's largest fragment."""
    steps = schedule.steps_between_turns
    fragment = max(map(model.plan_turns(schedule).get_fragment, range(steps)), key=count_message_bytes)
    seconds = []
    for _ in range(3 if fragment else 0):
        began = read_clock_after_device_sync(model.device)
        model.encode(fragment)
        seconds.append(read_clock_after_device_sync(model.device) - began)
    decoding = _DECODING_FACTORS if schedule.interval else _DECODING_SIGNS
    return min(seconds, default=0.0) * steps * (1 + machines * decoding)


def choose_stream(conditions: StreamConditions, trial: StepTimingTrial, planned_steps: int) -> StreamChoice:
    """Return the stream for these conditions, and say what it sends and what it costs."""
    schedule = fit_stream(conditions)
    with_accumadam = isinstance(trial.optimizer, AccumAdam)
    ratio = estimate_step_ratio(conditions.machines, schedule.period, planned_steps, with_accumadam)
    transfer = 8 * conditions.model_bytes / conditions.bandwidth
    sent = (conditions.machines - 1) * conditions.payload_bytes / schedule.period
    why = (
        f"the weights would need {format_seconds(transfer)} at "
        f"{format_with_unit(conditions.bandwidth, 'bit/s')}, and a step takes "
        f"{format_seconds(conditions.step_seconds)}. So each machine sends {format_with_unit(sent, 'B')} a "
        f"step, overlapped with compute, and each matrix has its turn every {schedule.steps_between_turns} "
        f"steps. Expect about {ratio:.2f} times the steps for All-Reduce's loss"
    )
    return StreamChoice(schedule, why)


class StreamReview:
    """Lengthens the period of one optimizer's stream if all machines wait for it, at a few fixed steps."""

    def __init__(self) -> None:
        self._schedule: StreamSchedule | None = None
        self._durations: list[float] = []
        self._step_ended = time.perf_counter()
        self._waited_before = 0.0
        self._tolerated_share = _TOO_MUCH_WAITING
        self._share_at_change = math.inf

    def record_step(self, handle: Gossip) -> StreamChoice | None:
        """Note the end of a step, and return a new choice if one is due. Collective at some steps."""
        if not isinstance(stream := handle.exchange, Stream):
            return None
        now = time.perf_counter()
        self._durations.append(now - self._step_ended)
        self._step_ended = now
        if stream.schedule != self._schedule:
            self._schedule = stream.schedule
            self._restart_timing(stream)
        is_due = handle.step in _EARLY_REVIEWS or handle.step % _REVIEW_EVERY == 0
        if not is_due or len(self._durations) < _MIN_REVIEWED_STEPS:
            return None
        waited = (stream.late_seconds - self._waited_before) / len(self._durations)
        # The slowest machine waits only for the link, and only a machine's first worker receives from it.
        receives = stream.machines.is_first_worker(handle.worker)
        gathered = gather_from_all_processes(handle.transport, (receives, waited, median(self._durations)))
        self._restart_timing(stream)
        return self._judge_schedule(stream.schedule, *min(times for receives, *times in gathered if receives))

    def _restart_timing(self, stream: Stream) -> None:
        self._durations = []
        self._waited_before = stream.late_seconds

    def _judge_schedule(self, schedule: StreamSchedule, waited: float, step: float) -> StreamChoice | None:
        share, before, self._share_at_change = waited / step, self._share_at_change, math.inf
        if share > _CLEARLY_LESS * before:  # sending less did not help, so the link is not the cause
            self._tolerated_share = share / _CLEARLY_LESS
        if share <= self._tolerated_share:
            return None
        self._share_at_change = share
        why = f"all machines waited for the link for {share:.0%} of a step"
        return StreamChoice(lengthen_stream(schedule, step, waited), why)
