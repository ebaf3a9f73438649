"""The worker's side of the benchmark: time alternating blocks of steps for all variants."""

from __future__ import annotations

import ctypes
import gc
import os
import re
import socket
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import torch
import torch.distributed as dist
from torch._C._profiler import _ExperimentalConfig
from tqdm import tqdm

from hf_decentral.errors import LaunchError
from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
from hf_decentral.sync.gossip import Gossip
from hf_decentral.tools.bench.allocator import keep_freed_memory, release_freed_memory
from hf_decentral.tools.bench.models import (
    MEMORY_FACTOR,
    BenchmarkTrainingRun,
    WorkerContext,
    compute_counter_delta_per_step,
    count_parameter_bytes,
    init_worker_context,
)
from hf_decentral.tools.bench.namespaces import read_host_sent_bytes
from hf_decentral.tools.bench.settings import BenchmarkSettings
from hf_decentral.tools.bench.variants import BUCKETS, BenchmarkVariant, parse_variants

_BYTES_SENT = slice(200, 208)  # tcpi_bytes_sent in struct tcp_info of linux/tcp.h
_BYTES_RESENT = slice(208, 216)  # tcpi_bytes_retrans, which the field above includes
_CLEAR_PEAK = "5"  # see clear_refs in proc(5)
_FIRST_STEPS = 3  # after building: DDP rebuilds its buckets, PowerSGD allocates its state


def count_socket_sent_bytes(with_retransmissions: bool = True) -> int:
    """Return the bytes that this process has sent over its open TCP connections, without headers."""
    total = 0
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # closed meanwhile, or no TCP
            if not os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                continue
            with socket.socket(fileno=os.dup(int(name))) as connection:
                info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_RESENT.stop)
                total += int.from_bytes(info[_BYTES_SENT], "little")
                if not with_retransmissions:
                    total -= int.from_bytes(info[_BYTES_RESENT], "little")
    return total


def count_sent_bytes(
    rate_limited: bool, local_rank: int, backend: str, handle: Gossip | QuantizedAllReduce | None
) -> float | None:
    """Return the bytes that this worker has sent, from the best available source.

    On an emulated host with a rate limit, local rank 0 reports the whole host's bytes from ``tc``, and the
    others report 0. With gloo on Linux, the TCP sockets' counters are read.

    Otherwise the count comes from this package's gossip or quantized All-Reduce, and is None for other
    training methods.
    """
    if rate_limited:
        return float(read_host_sent_bytes()) if local_rank == 0 else 0.0
    if backend == "gloo" and hasattr(socket, "TCP_INFO"):
        return float(count_socket_sent_bytes())
    return None if handle is None else handle.sent_bytes


def _trim_heap() -> None:
    """Make glibc release the free blocks inside its heap, which would otherwise count as resident."""
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)


class PeakMemoryTracker:
    """Tracks a process's peak memory above its usage at construction.

    On the CPU this is the resident set's high-water mark, or its final value if Linux cannot reset the mark.
    On a GPU it is the memory allocated by torch.
    """

    def __init__(self, device: torch.device) -> None:
        self._cuda = device if device.type == "cuda" else None
        gc.collect()
        _trim_heap()
        self._before = self._read_memory_usage_bytes()
        self._was_reset = False

    def reset(self) -> None:
        """Reset the peak, so that earlier usage does not count."""
        if self._cuda is not None:
            torch.cuda.reset_peak_memory_stats(self._cuda)
            return
        _trim_heap()
        with suppress(OSError):
            Path("/proc/self/clear_refs").write_text(_CLEAR_PEAK)
            self._was_reset = True

    def get_peak_increase_bytes(self) -> int:
        """Return the peak since :meth:`reset` minus the usage at construction, in bytes."""
        if self._cuda is not None:
            return torch.cuda.max_memory_allocated(self._cuda) - self._before
        status = Path("/proc/self/status").read_text() if self._was_reset else ""
        highest = [1024 * int(kib) for kib in re.findall(r"VmHWM:\s*(\d+)", status)]
        return max([self._read_memory_usage_bytes(), *highest]) - self._before

    def _read_memory_usage_bytes(self) -> int:
        if self._cuda is not None:
            return torch.cuda.memory_allocated(self._cuda)
        used: int = psutil.Process().memory_info().rss
        return used


class MeanStepMeasurement(NamedTuple):
    """One worker's mean step time, bytes sent and waiting time over a block of consecutive steps."""

    seconds: float
    sent_bytes: float | None  # this worker's share of its host's; None if not counted
    waited_seconds: float | None  # time waiting for other workers; None if not counted


@dataclass
class VariantMeasurements:
    """One worker's timings and peak memory for one benchmarked training method."""

    held_bytes: int | None = None  # peak memory in a step; None if not measured
    samples: list[MeanStepMeasurement] = field(default_factory=list)
    notes: dict[str, Any] = field(default_factory=dict)  # such as the bucket size that was chosen


class BenchmarkRunner:
    """Times each training method (variant) that can run here, in alternating blocks of steps."""

    def __init__(self, settings: BenchmarkSettings, world: WorkerContext) -> None:
        self.settings = settings
        self.world = world
        self.left_out: dict[str, str] = {}
        self._trainees: dict[str, BenchmarkTrainingRun] = {}
        hosts = world.workers // world.workers_per_host
        named = parse_variants(settings.variant_names, hosts, world.workers_per_host)
        self._variants = [variant for variant in named if self._can_train_variant(variant)]
        self.results = {variant.name: VariantMeasurements() for variant in self._variants}

    def _can_train_variant(self, variant: BenchmarkVariant) -> bool:
        """Return whether a training method works here, by running it on a tiny model. Collective.

        This also imports its modules before memory is measured.
        """
        problem: LaunchError | None = None
        try:
            tiny = replace(self.settings, step_seconds=1e-6, parameter_bytes=5e4, shapes="uniform")
            trainee = BenchmarkTrainingRun(variant, tiny, self.world)
            for number in range(_FIRST_STEPS):
                trainee.step(number)
            trainee.close()
        except LaunchError as error:
            problem = error
        except Exception as error:
            if not variant.is_skipped_on_error:
                raise
            problem = LaunchError(
                f"{variant.name} cannot train here ({type(error).__name__}: {error})",
                "it is third-party code, which may not support this number of workers and hosts",
                "choose other hosts and workers, or leave it out; the other variants are measured",
            )
        self.world.barrier()
        if problem is not None:
            self.left_out[variant.name] = str(problem)
        return problem is None

    def tune_ddp_bucket_size(self) -> None:
        """Find DDP's fastest bucket size, if the method ``ddp_tuned`` is being benchmarked. Collective."""
        for k, variant in enumerate(self._variants):
            if variant.name != "ddp_tuned":
                continue
            seconds = {}
            for bucket in BUCKETS:
                tried = BenchmarkTrainingRun(replace(variant, argument=bucket), self.settings, self.world)
                own = self._time_consecutive_steps(tried, 0, is_new_run=True).seconds
                seconds[bucket] = max(self.world.gather(own))
                tried.close()
                del tried
            best = min(seconds, key=lambda bucket: seconds[bucket])
            self._variants[k] = replace(variant, argument=best)
            self.results[variant.name].notes.update(bucket=best, tried_seconds=seconds)

    def measure_memory(self) -> None:
        """Record the peak memory of each benchmarked training method in its first steps. Collective."""
        keep = self._all_models_fit_in_memory()
        for variant in self._variants:
            with release_freed_memory():
                self.results[variant.name].held_bytes = self._measure_peak_memory(variant, keep)
            self.world.barrier()

    def time_all_variants_once(self, repetition: int) -> None:
        """Time one block of steps with each benchmarked training method. Collective.

        The order of the methods rotates from one repetition to the next.
        """
        turn = repetition % len(self._variants)
        for variant in self._variants[turn:] + self._variants[:turn]:
            self.results[variant.name].samples.append(self._build_and_time_variant(variant, repetition))
            gc.collect()

    def profile_variants(self, folder: Path) -> None:
        """Profile a few more steps of each training method, and write worker 0's traces to ``folder``.
        Collective.
        """
        for variant in self._variants:
            name = re.sub(r"[^\w+.-]", "_", variant.name)
            with _profile_to_file(folder / f"{name}.json") if self.world.worker == 0 else nullcontext():
                self._build_and_time_variant(variant, self.settings.blocks)
            gc.collect()

    def close(self) -> None:
        """Close the training runs that were kept in memory between timings. Collective."""
        while self._trainees:
            self._trainees.popitem()[1].close()

    def _measure_peak_memory(self, variant: BenchmarkVariant, keep_model: bool) -> int:
        """Return a training method's peak memory in bytes, in one step after its warm-up."""
        peak = PeakMemoryTracker(self.world.device)
        trainee = BenchmarkTrainingRun(variant, self.settings, self.world)
        for number in range(_FIRST_STEPS + 1):
            if number == _FIRST_STEPS:
                peak.reset()
            trainee.step(number)
        trainee.loop.finish_transfers()
        used = peak.get_peak_increase_bytes()
        if keep_model:
            self._trainees[variant.name] = trainee
        else:
            trainee.close()
        return used

    def _build_and_time_variant(self, variant: BenchmarkVariant, block_index: int) -> MeanStepMeasurement:
        """Time one block of steps with a training method, building its model first unless it was kept in
        memory.
        """
        is_new_run = variant.name not in self._trainees
        trainee = self._trainees.get(variant.name) or BenchmarkTrainingRun(variant, self.settings, self.world)
        sample = self._time_consecutive_steps(trainee, block_index, is_new_run)
        if self.settings.accumadam and self.world.device.type == "cpu" and block_index < self.settings.blocks:
            updates = self.results[variant.name].notes.setdefault("update_seconds_by_block", [])
            updates.append(trainee.loop.clock.seconds / self.settings.steps)
        if is_new_run:
            trainee.close()
        return sample

    def _time_consecutive_steps(
        self, run: BenchmarkTrainingRun, block_index: int, is_new_run: bool
    ) -> MeanStepMeasurement:
        """Time a block of training steps, and return the mean step time, bytes sent and waiting time.

        The mean of the bytes includes the warm-up steps, so that the counter is read only while no transfer
        is in flight.
        """
        settings = self.settings
        first = block_index * (settings.warmup + settings.steps)
        if is_new_run and not settings.time_only:
            for k in range(_FIRST_STEPS):
                run.step(first + k)
        sent = self._count_sent_bytes(run)
        self.world.barrier()
        seconds, waited = run.time_steps(first, settings.warmup, settings.steps)
        after = self._count_sent_bytes(run)
        return MeanStepMeasurement(
            seconds, compute_counter_delta_per_step(sent, after, settings.warmup + settings.steps), waited
        )

    def _count_sent_bytes(self, run: BenchmarkTrainingRun) -> float | None:
        """Wait until all workers' transfers finish, and return the bytes this worker has sent. Collective."""
        run.loop.finish_transfers()
        self.world.barrier()
        local_rank = self.world.worker % self.world.workers_per_host
        return count_sent_bytes(self.world.shaped, local_rank, dist.get_backend(), run.loop.handle)

    def _all_models_fit_in_memory(self) -> bool:
        """Return whether one model per benchmarked method fits into half of the free memory. Collective."""
        needed = len(self._variants) * MEMORY_FACTOR * count_parameter_bytes(self.settings)
        if self.world.device.type == "cuda":
            free = torch.cuda.mem_get_info(self.world.device)[0]
        else:
            free = psutil.virtual_memory().available // self.world.machine
        return all(self.world.gather(2 * needed < free))


def run_benchmark(settings: BenchmarkSettings) -> dict[str, Any]:
    """Join the process group, run the benchmark, and return the results of all workers. Collective."""
    world = init_worker_context(settings)
    if settings.memory:
        settings = replace(settings, step_seconds=1e-6, parameter_bytes=settings.memory_mb * 2**20)
    bench = BenchmarkRunner(settings, world)
    if not settings.memory:
        bench.tune_ddp_bucket_size()
    if settings.time_only:
        keep_freed_memory()
    else:
        bench.measure_memory()
    if not settings.memory:
        for number in tqdm(range(settings.blocks), desc="blocks", disable=world.worker != 0 or None):
            bench.time_all_variants_once(number)
        if settings.profile is not None:
            bench.profile_variants(Path(settings.profile))
    results = world.gather({name: (r.held_bytes, r.samples, r.notes) for name, r in bench.results.items()})
    bench.close()
    world.barrier()
    dist.destroy_process_group()
    return {
        "workers": world.workers,
        "workers_per_host": world.workers_per_host,
        "device": world.device.type,
        "framed": world.shaped,
        "parameter_bytes": count_parameter_bytes(settings),
        "left_out": bench.left_out,
        "results": results,
    }


@contextmanager
def _profile_to_file(path: Path) -> Iterator[None]:
    """Profile the code in a ``with`` block with torch's profiler, and write a Chrome trace to ``path``."""
    activities = [torch.profiler.ProfilerActivity.CPU]
    if torch.cuda.is_available():
        activities.append(torch.profiler.ProfilerActivity.CUDA)
    all_threads = _ExperimentalConfig(profile_all_threads=True)  # codecs run on a background thread
    with torch.profiler.profile(activities=activities, experimental_config=all_threads) as trace:
        yield
    path.parent.mkdir(parents=True, exist_ok=True)
    trace.export_chrome_trace(str(path))
