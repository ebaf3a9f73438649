"""Measure what ``topology="auto"`` needs for its choice, and retune streamed gossip's period later."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from statistics import harmonic_mean
from typing import NamedTuple, cast

import torch

from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import AUTO
from hf_decentral.job.planner import stream_review
from hf_decentral.job.planner.codec_costs import BUCKET_BYTES, METHODS, measure_codec_costs
from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.stream import (
    TOPOLOGY,
    StreamConditions,
    count_model_payload_bytes,
    format_stream,
)
from hf_decentral.job.planner.stream_costs import derive_conditions
from hf_decentral.job.planner.units import serialize_rate
from hf_decentral.plugin.running_job import add_step_time, read_job
from hf_decentral.plugin.trial import StepTimingTrial
from hf_decentral.sync.gossip.averaging.base import StreamSchedule
from hf_decentral.sync.gossip.handle import Gossip
from hf_decentral.sync.gossip.stream.exchange import Stream
from hf_decentral.sync.gossip.stream.rule import count_message_bytes
from hf_decentral.sync.gossip.stream.shared_model import SharedModel, find_differing
from hf_decentral.sync.handlers.state import RunState
from hf_decentral.sync.replicas.parameters import to_local
from hf_decentral.sync.transport import Transport
from hf_decentral.sync.transport.link_test import measure_link_bandwidth, ring_all_reduce_mean_
from hf_decentral.sync.transport.pinned import has_free_host_memory, read_spare_bytes
from hf_decentral.sync.transport.processes import ProcessTransport, gather_from_all_processes, get_comm_device
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.sync.transport.tunnel import is_tunnelled

# A typical schedule with signs, and one with factors. One fragment of each is encoded to time it.
_TIMED_SCHEDULES = StreamSchedule(16, 2), StreamSchedule(48, 2, 16)
# The time to apply a machine's message, over that to encode one.
_DECODING_SIGNS = 0.5
_DECODING_FACTORS = 0.15
_CODEC_SECONDS = 0.1  # for timing the codecs
_MIN_STEPS_TO_RETUNE = 16
_FAST_LINK = 5e9  # bits per second, at which an exact mean takes hardly longer than a copy to the host


class AutoTopologyChoice(NamedTuple):
    """The chosen topology and averaging, as ``decentralize()`` takes them, with an explanation."""

    topology: str
    averaging: str
    why: str


def allows_stream(settings: Settings, trial: StepTimingTrial, spans_machines: bool) -> bool:
    """Return whether a run may take streamed gossip: it spans machines, and leaves all to ``auto``."""
    is_free = settings.topology == AUTO and (settings.order, settings.delay) == (Settings.order, None)
    params = trial.handle.exchanged_slices
    can_quantize = bool(params) and not any(p.is_complex() for p in params)
    return is_free and not settings.is_explicitly_set("averaging") and can_quantize and spans_machines


def copy_initial_weights(handle: Gossip, link: float | None) -> SharedModel | None:
    """Return the present weights as a shared model, from which streamed gossip can start. Collective.

    Returns None if the workers' weights differ, a host lacks the memory, or the ``link`` is fast.
    """
    params = handle.wait_and_get_buckets().list_deduplicated_params()
    fits = has_free_host_memory(torch.float32.itemsize * sum(to_local(p).numel() for p in params))
    if any(gather_from_all_processes(handle.transport, not fits or (link or 0) >= _FAST_LINK)):
        return None
    differs = gather_from_all_processes(handle.transport, bool(find_differing(params, handle.transport)))
    return None if any(differs) else SharedModel(params, handle.transport)


def measure_job(
    trial: StepTimingTrial, trials: Sequence[StepTimingTrial], state: RunState, hosts: Sequence[int]
) -> Job:
    """Return the job with the link, the step time and the memory of all processes. Collective.

    Args:
        trial: the optimizer whose steps were timed.
        trials: all optimizers, which share the link.
    """
    transport = trial.handle.transport
    job = read_job(state, [each.optimizer for each in trials], hosts)
    local = [to_local(p) for each in trials for p in each.handle.exchanged_slices]
    step = trial.timer.estimate_average_step(state.shares.list_relative_costs())
    spare = read_spare_bytes(trial.device, job.workers * job.gpus_per_worker // job.machines)
    sizes = sum(p.nbytes for p in local), count_model_payload_bytes([p.shape for p in local])
    gathered = gather_from_all_processes(transport, (step.seconds, spare, *sizes))
    steps, spares, model_bytes, payload_bytes = zip(*gathered, strict=True)
    first_worker = slice(len(state.nodes[0] if state.nodes else transport.shard_group))
    job = replace(
        job,
        work=replace(job.work, parameter_bytes=max(1, sum(model_bytes[first_worker]))),
        spare_bytes=min(spares),
        stream_figures={"payload_bytes": sum(payload_bytes[first_worker])},
    )
    if job.machines == 1:  # the run's link test was left out
        device = get_comm_device(trial.device)
        with cast(ProcessTransport, transport).translate_errors():
            inside = measure_link_bandwidth(ring_all_reduce_mean_, len(gathered), max(model_bytes), device)
        job = replace(job, cluster=replace(job.cluster, inside=serialize_rate(inside.bits_per_second)))
    return add_step_time(job, harmonic_mean(steps) if state.shares.is_balanced else max(steps))


def add_stream_times(job: Job, trial: StepTimingTrial) -> Job:
    """Time the codec of streamed gossip, and return the job with those times. Collective."""
    transport = trial.handle.transport
    model = trial.initial_weights or SharedModel(trial.handle.exchanged_slices, transport)
    model.move_to_gpu_if_fits()  # time it where the steps will have it
    model.pin_values()
    conditions = _add_quantizing_times(derive_conditions(job), model, transport)
    model.cache.write_back()
    return replace(job, stream_figures=vars(conditions))


def add_codec_times(job: Job, device: torch.device, averagings: Sequence[str]) -> Job:
    """Time the codecs of those averaging methods that have one, and return the job with those times."""
    size = job.work.parameter_bytes / job.gpus_per_worker
    timed = min(size, BUCKET_BYTES)
    names = [name for name in averagings if name in METHODS]
    with torch.random.fork_rng([device] if device.type == "cuda" else []):
        costs = measure_codec_costs(int(timed), device, names, _CODEC_SECONDS).scaled(size / timed)
    return replace(job, work=replace(job.work, combine_seconds=costs.combine_seconds, codings=costs.codings))


@torch.no_grad()
def _add_quantizing_times(
    conditions: StreamConditions, model: SharedModel, transport: Transport
) -> StreamConditions:
    """Return ``conditions`` with the time to encode and decode all parameters once. Collective.

    It is the slowest process's time, for signs and for low-rank factors.
    """
    local = [_time_turn(model, schedule, conditions) for schedule in _TIMED_SCHEDULES]
    signs, factors = map(max, zip(*gather_from_all_processes(transport, local), strict=True))
    return replace(conditions, quantizing_seconds=signs, factorizing_seconds=factors)


def _time_turn(model: SharedModel, schedule: StreamSchedule, conditions: StreamConditions) -> float:
    """Estimate the time to encode and decode all parameters once, by encoding the largest fragment."""
    steps = schedule.steps_between_turns
    fragment = max(map(model.plan_turns(schedule).get_fragment, range(steps)), key=count_message_bytes)
    seconds = []
    for _ in range(3 if fragment else 0):
        began = read_clock_after_device_sync(model.device)
        model.encode(fragment)
        seconds.append(read_clock_after_device_sync(model.device) - began)
    decoding = _DECODING_FACTORS if schedule.interval else _DECODING_SIGNS
    return min(seconds, default=0.0) * steps * conditions.estimate_turn_seconds(1.0, decoding)


class PeriodTuner:
    """Times one optimizer's streamed steps, and at a few fixed steps fits its schedule to the link again.

    Args:
        read_waited_seconds: returns all waits so far. On a full link, a step's collectives wait behind the
            fragment, which then seems to have arrived in time.
    """

    def __init__(self, read_waited_seconds: Callable[[], float]) -> None:
        self._read_waited_seconds = read_waited_seconds
        self._schedule: StreamSchedule | None = None
        self._steps: deque[tuple[float, float]] = deque(maxlen=stream_review.TIMED_STEPS)  # time and wait
        self._step_ended = self._waited_before = self._late_before = 0.0
        self._changed_at: int | None = None

    def record_step(
        self, handle: Gossip, stream: Stream, trials: Sequence[StepTimingTrial]
    ) -> AutoTopologyChoice | None:
        """Record a step's duration and wait. Collective at the steps that retune the schedule.

        Return a choice with the new schedule if retuning has changed it, else None.

        Args:
            trials: all optimizers, which share the link.
        """
        now = time.perf_counter()
        waited = self._read_waited_seconds()
        late = stream.late_seconds
        self._steps.append(
            (now - self._step_ended, max(waited - self._waited_before, late - self._late_before))
        )
        self._step_ended = now
        self._waited_before = waited
        self._late_before = late
        if stream.schedule != self._schedule:
            self._schedule = stream.schedule
            self._steps.clear()
        is_due = stream_review.is_retuning_due(handle.step, self._changed_at)
        if not is_due or len(self._steps) < _MIN_STEPS_TO_RETUNE or stream.model is None:
            return None
        pace = self._gather_pace(handle, stream)
        local = [to_local(p) for each in trials for p in each.handle.exchanged_slices]
        payload = count_model_payload_bytes([p.shape for p in local])
        # Sizes are in units of each process's payload, so that all reach the same schedule.
        conditions = StreamConditions(len(stream.machines), 0.0, 1.0, 1.0, 0.0, pace.busy_seconds)
        conditions = replace(conditions, is_relayed=is_tunnelled())
        stream.model.move_to_gpu_if_fits()  # as after an evaluation
        conditions = _add_quantizing_times(conditions, stream.model, handle.transport)
        time_exchange = partial(_time_exchange, handle, stream, stream.model.device, payload)
        schedule = stream_review.retune_schedule(
            stream.schedule, conditions, pace.waiting_share, time_exchange
        )
        if schedule == stream.schedule:
            return None
        self._changed_at = handle.step
        why = f"all machines waited for the link for {pace.waiting_share:.0%} of a step"
        if schedule.period < stream.schedule.period:
            why = "the link has room for more"
        return AutoTopologyChoice(TOPOLOGY, format_stream(schedule), why)

    def _gather_pace(self, handle: Gossip, stream: Stream) -> stream_review.Pace:
        """Return the smallest waiting share and the longest busy time of all machines. Collective.

        The slowest machine waits for no other, so its waiting is due to the link.
        """
        pace = stream_review.summarize_steps(*zip(*self._steps, strict=True))
        receives = stream.machines.is_first_worker(handle.worker) and any(
            map(torch.numel, handle.exchanged_slices)
        )
        gathered = gather_from_all_processes(handle.transport, tuple(pace) if receives else None)
        shares, seconds = zip(*filter(None, gathered), strict=True)
        return stream_review.Pace(min(shares), max(seconds))


def _time_exchange(handle: Gossip, stream: Stream, device: torch.device, payload: int, share: float) -> float:
    """Return the seconds in which the machines exchange a share of each process's payload. Collective."""
    transport = handle.transport
    if not share:  # a measurement begins with this empty message, and needs an idle link
        for transfer in stream.transfers.values():
            if not transfer.is_postponed:
                transfer.wait()
        gather_from_all_processes(transport, None)
    seconds = stream.machines.time_exchange(max(1, round(share * payload)), device, transport, handle.step)
    return float(max(gather_from_all_processes(transport, seconds)))
