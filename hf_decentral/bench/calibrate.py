"""The worker's side of a calibration: steps alone, the links, what codes cost, then steps with exchanges.

The last part measures what the model of a step leaves out. Messages use processors and memory, threads wait
for each other, and a library copies data: none of that is in the formulas, and on hosts without cores to
spare it is a tenth of a step. What real steps take longer than predicted is added to all predictions, by the
bytes that they send.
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
from hf_decentral.bench.calibrate_report import LACKING, disturbances, load
from hf_decentral.bench.launch import STARTED
from hf_decentral.bench.models import Trainee, World, build, join, parameter_bytes
from hf_decentral.bench.settings import Calibration
from hf_decentral.bench.variants import Variant, read
from hf_decentral.codecs.formats import PLAIN
from hf_decentral.config.hosts import assign_training_hosts
from hf_decentral.config.sources import resolve_settings
from hf_decentral.config.strategy import ALLREDUCE
from hf_decentral.errors import LaunchError
from hf_decentral.timing.calibration import Measurements, measure_cluster
from hf_decentral.timing.candidates import Candidate
from hf_decentral.timing.codec_costs import shapes_of
from hf_decentral.timing.iteration import DDP_BUCKET, MIB, step_seconds
from hf_decentral.timing.measured import Measured, content
from hf_decentral.timing.predict import method
from hf_decentral.timing.probe import Progress, naming
from hf_decentral.timing.timers import Steps, StepTimer
from hf_decentral.transport.processes import locate_process, number_hosts
from hf_decentral.transport.stopwatch import read_clock

STEPS_SHARE, LINKS_SHARE, CODES_SHARE, OVERHEADS_SHARE = 0.25, 0.25, 0.1, 0.4
"""Of the time."""

WARMUP_STEPS, FEWEST_STEPS, MOST_STEPS = 3, 10, 400
"""Of a worker alone. The first ones find memory and choose kernels, and do not count."""

LEAST_STEPS, _LONG = 3, 3
"""For steps so long that the fewest would take this many times as long as there is."""

_WARMUP, _FEWEST, _MOST = 3, 6, 24  # steps with exchanges, of each variant
_PATIENCE = 1.5  # how many times its share the last part may take, before a smaller workload serves for it
_ALONE = 20  # steps that such a workload takes before its workers talk


def bar(seconds: float, shown: bool) -> Callable[[str], None]:
    """A bar that fills with the planned time; it is called with the name of what is being measured."""
    form = "{desc}: {percentage:3.0f}%|{bar}| {elapsed}"
    shape = tqdm(total=round(seconds, 1), bar_format=form, disable=None if shown else True)
    began = time.perf_counter()

    def progress(what: str) -> None:
        shape.set_description(what, refresh=False)
        shape.update(min(shape.total, time.perf_counter() - began) - shape.n)

    return progress


def measure(settings: Calibration, keep: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
    """Join the workers and measure them. Collective.

    Args:
        settings: for how long, and what trains.
        keep: called with the result so far before the last part, which needs the most memory: it stands if
            a worker is killed there.

    Returns:
        ``measured``, the content of a cluster file, and ``disturbed``: what differed too much from repeat to
        repeat. The last part is missing if it failed, or if a disturbed result is not to be written.
    """
    loaded = load()
    progress = bar(settings.seconds, os.environ["RANK"] == "0")
    try:
        world = join(settings)
        with naming():
            own = time_steps(settings, world, STEPS_SHARE * settings.seconds, progress)
            measurements = _measure_cluster(own, settings, world, progress)
            loads = world.gather(loaded)
        measurements.about["load"] = loads
        measured = measurements.to_measured(measurements.steps, _model(settings))
        disturbed = disturbances(measurements.steps, measurements.probed, measured, loads)
        if world.workers > 1 and (settings.force or not disturbed):
            lacking = _lacking(measured, _no_steps_with_messages("a worker was killed"))
            keep({"measured": content(lacking), "disturbed": disturbed})
            measured = _with_overheads(measured, measurements, settings, world, progress)
        return {"measured": content(measured), "disturbed": disturbed}
    finally:
        if dist.is_initialized():
            dist.destroy_process_group()


def time_steps(settings: Calibration, world: World, seconds: float, progress: Progress) -> Steps:
    """The steps of a workload whose workers talk to nobody, as many on each of them. Collective."""
    trainee = Trainee(read("none"), settings, world)
    optimizer: Any = trainee.loop.optimizer  # never None without communication
    watch = StepTimer(optimizer, trainee.loop.called)
    until = read_clock(world.device) + seconds
    for number in range(WARMUP_STEPS):
        trainee.step(number)
        if number and read_clock(world.device) > until:
            break
    own = fmean(record.compute_seconds + record.local_seconds for record in watch.records)
    fits = seconds / max(*world.gather(own), 1e-9)
    count = int(min(max(fits, LEAST_STEPS, min(FEWEST_STEPS, _LONG * fits)), MOST_STEPS))
    watch.clear()
    for number in range(count + 1):  # the first one has no beginning
        trainee.step(number)
        progress("steps")
    watch.remove()
    steps = watch.steps()
    del trainee, optimizer, watch
    _release(world.device)
    return steps


def _release(device: torch.device) -> None:
    """Free models that nobody uses any more.

    Their hooks refer to them, so only the garbage collector finds them, and torch keeps their memory on the
    device for itself, where the communication library cannot use it.
    """
    gc.collect()
    if device.type != "cpu":
        torch.get_device_module(device).empty_cache()


def _measure_cluster(own: Steps, settings: Calibration, world: World, progress: Progress) -> Measurements:
    """Measure the links and codecs, and gather the results of all workers. Collective."""
    device, places = world.device, world.gather(locate_process())
    # A launch file may name the hosts, but it does not apply to workers that this command started itself.
    counts = None if STARTED in os.environ else resolve_settings({}).hosts
    hosts = assign_training_hosts(counts, world.workers) or number_hosts(places)
    with torch.device("meta"):
        shapes = shapes_of(build(settings).parameters())
    measurements = measure_cluster(
        world.gather(own),
        shapes,
        hosts,
        device,
        world.gather,
        parameter_bytes=own.parameter_bytes,
        link_seconds=LINKS_SHARE * settings.seconds,
        codec_seconds=CODES_SHARE * settings.seconds / 2,
        progress=progress,
    )
    gpu = device.type == "cuda"
    about = {
        "device": str(torch.cuda.get_device_name(device)) if gpu else f"cpu, {psutil.cpu_count()} cores",
        "mixed_precision": os.environ.get("ACCELERATE_MIXED_PRECISION", "no"),
        "machines": sorted({name for name, _ in places}),
    }
    return replace(measurements, about=about)


def _model(settings: Calibration) -> str:
    if settings.step_seconds:
        size = parameter_bytes(settings) if settings.shapes == "real" else settings.parameter_bytes
        return f"{1e3 * settings.step_seconds:g} ms emulated, {size / 1e6:g} MB"
    return f"{settings.model}, {settings.batch_size} x {settings.block_size}"


def _with_overheads(
    measured: Measured, measurements: Measurements, settings: Calibration, world: World, progress: Progress
) -> Measured:
    """Add how much longer steps take while workers talk; if that fails, the reason.

    Raises:
        LaunchError: it failed on accelerators, where other workers might wait for this one until it ends.
    """
    seconds = OVERHEADS_SHARE * settings.seconds
    # Where a launch file names the hosts, the measured steps must not look for them by themselves.
    settings = replace(settings, apart=len(set(measured.hosts)) == measured.workers)
    try:
        with naming():
            there, least = measured, sum(predicted(measured, name)[0] for _, name in _tried(measured))
            least *= _WARMUP + _FEWEST
            if least > _PATIENCE * seconds:
                alone = _ALONE * measured.cluster.law.mean
                share = seconds / (least + alone)
                settings = smaller(settings, measured, world.worker, share)
                there = measurements.to_measured(
                    world.gather(time_steps(settings, world, share * alone, progress))
                )
            make = partial(Trainee, settings=settings, world=world)
            longer = overheads(there, make, world, seconds, progress)
    except Exception as error:  # whatever it is, what was measured before is worth keeping
        failure = _no_steps_with_messages(f"{type(error).__name__}: {error}")
        if world.device.type != "cpu":
            raise failure from error
        return _lacking(measured, failure)
    grown = measured.work.parameter_bytes / there.work.parameter_bytes
    work: dict[str, Any] = {name: grown * value for name, value in longer.items()}
    return replace(measured, work=replace(measured.work, **work))


def _lacking(measured: Measured, failure: LaunchError) -> Measured:
    return replace(measured, about={**measured.about, LACKING: " ".join(str(failure).split())})


def _no_steps_with_messages(cause: str) -> LaunchError:
    """The last part of a calibration failed, in which workers train and talk."""
    return LaunchError(
        f"the steps in which workers train and talk could not be measured ({cause.rstrip('.')})",
        "everything else was measured; plan will assume that messages do not slow the computing down",
        "free some memory if that was lacking, and calibrate again",
    )


def smaller(settings: Calibration, measured: Measured, worker: int, share: float) -> Calibration:
    """An emulated accelerator with a share of the parameters; its steps take that share of the time."""
    own = measured.cluster.law.mean * measured.cluster.slow.get(worker, 1.0)
    return replace(
        settings,
        shapes="uniform",
        step_seconds=share * (settings.step_seconds or own),  # where it is emulated, slow workers are so too
        parameter_bytes=share * measured.work.parameter_bytes,
    )


def _tried(measured: Measured) -> Iterator[tuple[str, str]]:
    """Each overhead by its name in :class:`Work`, with a topology that shows it; it may have several."""
    # One copy at a time goes around.
    yield "message_overhead_seconds", "one_peer_exponential"
    if len(set(measured.hosts)) == measured.workers:
        # Two exchange a copy; where a host has several workers, collectives do.
        yield "message_overhead_seconds", "aer"
    if measured.workers > 2:  # of two workers both are an exchange of one copy too
        # A ring of three is a mean of all, which travels as one collective.
        yield "fanout_overhead_seconds", "ring" if measured.workers > 3 else "lazy(ring)"
        yield "collective_overhead_seconds", "complete"
    yield "allreduce_overhead_seconds", ALLREDUCE


def overheads(
    measured: Measured,
    make: Callable[[Variant], Trainee],
    world: World,
    seconds: float,
    progress: Progress,
) -> dict[str, float]:
    """How much longer real steps take than predicted, by the names of :class:`Work`. Collective."""
    longer: dict[str, list[float]] = {}
    share = seconds / len(list(_tried(measured)))
    for overhead, name in _tried(measured):
        expected, copies = predicted(measured, name)
        steps = int(min(max(share / expected - _WARMUP, _FEWEST), _MOST))
        trainee = make(read(_ddp(measured) if name == ALLREDUCE else name))
        took, _ = trainee.steps(0, _WARMUP, steps + steps % 2)
        trainee.close()
        del trainee
        _release(world.device)
        longer.setdefault(overhead, []).append(max(0.0, max(world.gather(took)) - expected) / copies)
        progress("steps with messages")
    return {overhead: fmean(values) for overhead, values in longer.items()}


def _ddp(measured: Measured) -> str:
    """The variant with the buckets of the prediction."""
    size = method(measured, Candidate(ALLREDUCE, PLAIN)).bucket_bytes
    return "ddp" if size == DDP_BUCKET else f"ddp:{size / MIB:g}mb"


def predicted(measured: Measured, name: str) -> tuple[float, float]:
    """The step without its overhead, and by how many copies that a worker sends that is to be divided."""
    rounds = None if name == ALLREDUCE else topology.build(name, measured.workers, measured.hosts)
    took, sent = step_seconds(measured, method(measured, Candidate(name, PLAIN, rounds)))
    return took, 1.0 if rounds is None else sent / measured.work.parameter_bytes
