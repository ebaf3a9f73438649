"""The worker's side of a calibration: time steps alone, links, codecs, and then steps with communication.

The last phase measures what the timing model leaves out. Messages use processors and memory, threads wait for
each other, and the backend copies data. On hosts without spare cores this takes a tenth of a step. The
difference between real and predicted steps is added to all predictions, in proportion to the bytes sent.
"""

from __future__ import annotations

import gc
import os
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from statistics import fmean
from typing import Any

import psutil
import torch
import torch.distributed as dist
from tqdm import tqdm

from hf_decentral import topology
from hf_decentral.errors import LaunchError
from hf_decentral.job.config.hosts import assign_workers_to_hosts
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.job.planner.calibration import RawClusterMeasurements, measure_cluster
from hf_decentral.job.planner.candidates import CandidateStrategy
from hf_decentral.job.planner.codec_costs import get_trainable_parameter_shapes
from hf_decentral.job.planner.iteration import DDP_BUCKET, MIB, simulate_step_time
from hf_decentral.job.planner.measured import ClusterProfile, serialize_cluster
from hf_decentral.job.planner.predict import build_sync_method
from hf_decentral.job.planner.probe import Progress, translate_connection_errors
from hf_decentral.job.planner.timers import StepPhaseTimer, StepTimeSummary
from hf_decentral.sync.codecs.gradients.formats import PLAIN
from hf_decentral.sync.transport.places import assign_host_numbers, get_hostname_and_node_rank
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.tools.bench.calibrate_report import (
    FAILURE_KEY,
    find_noisy_measurements,
    get_cpu_load_per_core,
)
from hf_decentral.tools.bench.launch import RESULT_FILE_VARIABLE
from hf_decentral.tools.bench.models import (
    BenchmarkTrainingRun,
    WorkerContext,
    build_model,
    count_parameter_bytes,
    init_worker_context,
)
from hf_decentral.tools.bench.settings import CalibrationSettings
from hf_decentral.tools.bench.variants import BenchmarkVariant, parse_variant

# Each phase has a share of the time budget.
STEPS_SHARE = 0.25
LINKS_SHARE = 0.25
CODECS_SHARE = 0.1
OVERHEADS_SHARE = 0.4

# These steps do not communicate. The warm-up steps allocate memory and choose kernels, and are not timed.
WARMUP_STEPS = 3
MIN_STEPS = 10
MAX_STEPS = 400

MIN_SLOW_STEPS = 3  # even the slowest steps are timed this often
_MAX_OVERRUN = 3
"""Fewer steps are timed if the usual minimum would exceed the time budget by this factor."""

# Each variant takes these numbers of steps with communication.
_WARMUP = 3
_MIN_OVERHEAD_STEPS = 6
_MAX_OVERHEAD_STEPS = 24

_MAX_OVERHEAD_OVERRUN = 1.5  # beyond this multiple of its budget, the last phase uses a smaller model
_SOLO_STEPS = 20  # steps without communication, to time that smaller model


def make_progress_bar(seconds: float, visible: bool) -> Callable[[str], None]:
    """Return a callback that takes the current phase's name and advances a bar over the time budget."""
    form = "{desc}: {percentage:3.0f}%|{bar}| {elapsed}"
    progress_bar = tqdm(total=round(seconds, 1), bar_format=form, disable=None if visible else True)
    began = time.perf_counter()

    def progress(what: str) -> None:
        progress_bar.set_description(what, refresh=False)
        progress_bar.update(min(progress_bar.total, time.perf_counter() - began) - progress_bar.n)

    return progress


def run_calibration(
    settings: CalibrationSettings, save_partial: Callable[[dict[str, Any]], object]
) -> dict[str, Any]:
    """Join the process group, and measure the cluster's step times, links and codecs. Collective.

    Args:
        settings: the time budget and the model.
        save_partial: called with the result so far before the last phase. That phase needs the most
            memory, and a worker may be killed in it.

    Returns:
        ``measured``, the content of a cluster file, and ``disturbed``, the measurements that varied too much.
        The overheads are missing if the last phase failed, or was skipped because of a disturbance.
    """
    loaded = get_cpu_load_per_core()
    progress = make_progress_bar(settings.seconds, os.environ["RANK"] == "0")
    try:
        world = init_worker_context(settings)
        with translate_connection_errors():
            own = time_steps_without_communication(settings, world, STEPS_SHARE * settings.seconds, progress)
            measurements = _measure_links_and_codecs(own, settings, world, progress)
            loads = world.gather(loaded)
        measurements.about["load"] = loads
        measured = measurements.build_cluster_profile(measurements.steps, _describe_model(settings))
        disturbed = find_noisy_measurements(measurements.steps, measurements.probed, measured, loads)
        if world.workers > 1 and (settings.force or not disturbed):
            incomplete = _record_failure_in_profile(
                measured, _make_overhead_measurement_error("a worker was killed")
            )
            save_partial({"measured": serialize_cluster(incomplete), "disturbed": disturbed})
            measured = _measure_and_record_overheads(measured, measurements, settings, world, progress)
        return {"measured": serialize_cluster(measured), "disturbed": disturbed}
    finally:
        if dist.is_initialized():
            dist.destroy_process_group()


def time_steps_without_communication(
    settings: CalibrationSettings, worker_context: WorkerContext, seconds: float, progress: Progress
) -> StepTimeSummary:
    """Time training steps without communication for about ``seconds``, equally many on every worker.
    Collective.
    """
    trainee = BenchmarkTrainingRun(parse_variant("none"), settings, worker_context)
    optimizer: Any = trainee.loop.optimizer  # never None without communication
    timer = StepPhaseTimer(optimizer, trainee.loop.module)
    until = read_clock_after_device_sync(worker_context.device) + seconds
    for number in range(WARMUP_STEPS):
        trainee.step(number)
        if number and read_clock_after_device_sync(worker_context.device) > until:
            break
    own = fmean(record.compute_seconds + record.local_seconds for record in timer.recorded_steps)
    fits = seconds / max(*worker_context.gather(own), 1e-9)
    count = int(min(max(fits, MIN_SLOW_STEPS, min(MIN_STEPS, _MAX_OVERRUN * fits)), MAX_STEPS))
    timer.clear()
    for number in range(count + 1):  # the first step only provides the start time
        trainee.step(number)
        progress("steps")
    timer.remove_hooks()
    steps = timer.summarize()
    del trainee, optimizer, timer
    _free_memory(worker_context.device)
    return steps


def _free_memory(device: torch.device) -> None:
    """Free the memory of models that are no longer used.

    Their hooks form reference cycles, so only the garbage collector frees them. torch then caches their
    device memory, where the communication backend cannot use it.
    """
    gc.collect()
    if device.type != "cpu":
        torch.get_device_module(device).empty_cache()


def _measure_links_and_codecs(
    local_steps: StepTimeSummary,
    settings: CalibrationSettings,
    worker_context: WorkerContext,
    progress: Progress,
) -> RawClusterMeasurements:
    """Measure the links and codecs, and gather the results of all workers. Collective."""
    device = worker_context.device
    places = worker_context.gather(get_hostname_and_node_rank())
    # A launch file may name the hosts, but it does not apply to workers that this command started itself.
    counts = None if RESULT_FILE_VARIABLE in os.environ else resolve_settings({}).hosts
    hosts = assign_workers_to_hosts(counts, worker_context.workers) if counts else assign_host_numbers(places)
    with torch.device("meta"):
        shapes = get_trainable_parameter_shapes(build_model(settings).parameters())
    measurements = measure_cluster(
        worker_context.gather(local_steps),
        shapes,
        hosts,
        device,
        worker_context.gather,
        parameter_bytes=local_steps.parameter_bytes,
        link_seconds=LINKS_SHARE * settings.seconds,
        codec_seconds=CODECS_SHARE * settings.seconds / 2,
        progress=progress,
    )
    gpu = device.type == "cuda"
    about = {
        "device": str(torch.cuda.get_device_name(device)) if gpu else f"cpu, {psutil.cpu_count()} cores",
        "mixed_precision": os.environ.get("ACCELERATE_MIXED_PRECISION", "no"),
        "machines": sorted({name for name, _ in places}),
    }
    return replace(measurements, about=about)


def _describe_model(settings: CalibrationSettings) -> str:
    if settings.step_seconds:
        size = count_parameter_bytes(settings) if settings.shapes == "real" else settings.parameter_bytes
        return f"{1e3 * settings.step_seconds:g} ms emulated, {size / 1e6:g} MB"
    return f"{settings.model}, {settings.batch_size} x {settings.block_size}"


def _measure_and_record_overheads(
    profile: ClusterProfile,
    measurements: RawClusterMeasurements,
    settings: CalibrationSettings,
    worker_context: WorkerContext,
    progress: Progress,
) -> ClusterProfile:
    """Measure how much communication slows real steps, and add that to the cluster description. Collective.

    On CPUs a failed measurement is not fatal: the description gets a note with the reason instead.

    Raises:
        LaunchError: the measurement failed on accelerators, where the other workers might hang.
    """
    seconds = OVERHEADS_SHARE * settings.seconds
    # Hosts may come from a launch file, so the timed steps must not detect them on their own.
    settings = replace(settings, apart=len(set(profile.hosts)) == profile.workers)
    try:
        with translate_connection_errors():
            workload = profile
            names = [name for _, name in _list_topologies_for_overhead_measurement(profile)]
            least = sum(predict_step_time_without_overhead(profile, name)[0] for name in names)
            least *= _WARMUP + _MIN_OVERHEAD_STEPS
            if least > _MAX_OVERHEAD_OVERRUN * seconds:
                alone = _SOLO_STEPS * profile.cluster.distribution.mean
                share = seconds / (least + alone)
                settings = shrink_emulated_workload(settings, profile, worker_context.worker, share)
                workload = measurements.build_cluster_profile(
                    worker_context.gather(
                        time_steps_without_communication(settings, worker_context, share * alone, progress)
                    )
                )
            make = partial(BenchmarkTrainingRun, settings=settings, world=worker_context)
            extra = measure_communication_overheads(workload, make, worker_context, seconds, progress)
    except Exception as error:  # keep the earlier measurements, whatever went wrong
        failure = _make_overhead_measurement_error(f"{type(error).__name__}: {error}")
        if worker_context.device.type != "cpu":
            raise failure from error
        return _record_failure_in_profile(profile, failure)
    scale = profile.work.parameter_bytes / workload.work.parameter_bytes
    work: dict[str, Any] = {name: scale * value for name, value in extra.items()}
    return replace(profile, work=replace(profile.work, **work))


def _record_failure_in_profile(profile: ClusterProfile, failure: LaunchError) -> ClusterProfile:
    return replace(profile, about={**profile.about, FAILURE_KEY: " ".join(str(failure).split())})


def _make_overhead_measurement_error(cause: str) -> LaunchError:
    """Return the error for a calibration that could not time training steps with communication."""
    return LaunchError(
        f"the steps with communication could not be measured ({cause.rstrip('.')})",
        "everything else was measured; plan will assume that communication does not slow the compute",
        "if memory ran out, free some and calibrate again",
    )


def shrink_emulated_workload(
    settings: CalibrationSettings, profile: ClusterProfile, worker: int, fraction: float
) -> CalibrationSettings:
    """Return settings for an emulated model with a fraction of the measured size and step time."""
    own = profile.cluster.distribution.mean * profile.cluster.slow.get(worker, 1.0)
    return replace(
        settings,
        shapes="uniform",
        step_seconds=fraction * (settings.step_seconds or own),  # emulation slows the slow workers itself
        parameter_bytes=fraction * profile.work.parameter_bytes,
    )


def _list_topologies_for_overhead_measurement(profile: ClusterProfile) -> Iterator[tuple[str, str]]:
    """Yield the trial runs that measure how much communication slows training.

    Each is a pair of the :class:`ModelWorkload` field to fill in and the topology to train with. A field may
    be measured with several topologies.
    """
    # Each worker sends one copy at a time.
    yield "message_overhead_seconds", "one_peer_exponential"
    if len(set(profile.hosts)) == profile.workers:
        # Pairs exchange one copy. With several workers per host, aer would use collectives.
        yield "message_overhead_seconds", "aer"
    if profile.workers > 2:  # with two workers, these are single-copy exchanges too
        # A ring of three is the global mean, which is sent as one collective.
        yield "fanout_overhead_seconds", "ring" if profile.workers > 3 else "lazy(ring)"
        yield "collective_overhead_seconds", "complete"
    yield "allreduce_overhead_seconds", ALLREDUCE


def measure_communication_overheads(
    profile: ClusterProfile,
    make_run: Callable[[BenchmarkVariant], BenchmarkTrainingRun],
    worker_context: WorkerContext,
    seconds: float,
    progress: Progress,
) -> dict[str, float]:
    """Train with several topologies, and return how many seconds longer their steps take than predicted.
    Collective.

    The result maps each overhead field of :class:`ModelWorkload` to its seconds.
    """
    extra: dict[str, list[float]] = {}
    share = seconds / len(list(_list_topologies_for_overhead_measurement(profile)))
    for overhead, name in _list_topologies_for_overhead_measurement(profile):
        expected, copies = predict_step_time_without_overhead(profile, name)
        steps = int(min(max(share / expected - _WARMUP, _MIN_OVERHEAD_STEPS), _MAX_OVERHEAD_STEPS))
        if name == ALLREDUCE:  # DDP gets the bucket size that the planner assumes
            size = build_sync_method(profile, CandidateStrategy(ALLREDUCE, PLAIN)).bucket_bytes
            name = "ddp" if size == DDP_BUCKET else f"ddp:{size / MIB:g}mb"
        trainee = make_run(parse_variant(name))
        took, _ = trainee.time_steps(0, _WARMUP, steps + steps % 2)
        trainee.close()
        del trainee
        _free_memory(worker_context.device)
        extra.setdefault(overhead, []).append(max(0.0, max(worker_context.gather(took)) - expected) / copies)
        progress("steps with communication")
    return {overhead: fmean(values) for overhead, values in extra.items()}


def predict_step_time_without_overhead(profile: ClusterProfile, topology_name: str) -> tuple[float, float]:
    """Return a topology's step time as predicted from link rates alone, and how many copies of the parameters
    a worker sends per step.
    """
    rounds = (
        None if topology_name == ALLREDUCE else topology.build(topology_name, profile.workers, profile.hosts)
    )
    took, sent = simulate_step_time(
        profile, build_sync_method(profile, CandidateStrategy(topology_name, PLAIN, rounds))
    )
    return took, 1.0 if rounds is None else sent / profile.work.parameter_bytes
