"""The worker's side of the benchmark: alternating blocks of steps, and what each of them took."""

from __future__ import annotations

import ctypes
import gc
import os
import re
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import torch
import torch.distributed as dist
from torch._C._profiler import _ExperimentalConfig
from tqdm import tqdm

from hf_decentral.bench.models import COPIES, Trainee, World, growth, join, parameter_bytes
from hf_decentral.bench.namespaces import sent_bytes
from hf_decentral.bench.settings import Benchmark
from hf_decentral.bench.variants import BUCKETS, Variant, check
from hf_decentral.engine import Gossip
from hf_decentral.engine.all_reduce import QuantizedAllReduce
from hf_decentral.errors import LaunchError

_BYTES_SENT = slice(200, 208)  # tcpi_bytes_sent in struct tcp_info of linux/tcp.h
_CLEAR_PEAK = "5"  # see clear_refs in proc(5)
# Options of mallopt(3); the large value is the highest to which glibc raises the threshold by itself.
_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3
_SMALL, _LARGE = 64 * 1024, 32 * 1024 * 1024
_FIRST_STEPS = 3  # after building: DDP rebuilds its buckets, PowerSGD begins to compress


def socket_bytes() -> int:
    """Bytes that this process has sent through the TCP connections it holds, headers not included."""
    total = 0
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # closed meanwhile, or no TCP
            if not os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                continue
            with socket.socket(fileno=os.dup(int(name))) as connection:
                info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_SENT.stop)
                total += int.from_bytes(info[_BYTES_SENT], "little")
    return total


def sent_counter(
    shaped: bool, local_rank: int, backend: str
) -> Callable[[Gossip | QuantizedAllReduce | None], float | None]:
    """How this worker counts what it sent; over the workers of a host the counts add up to the host's.

    On a shaped host the shaper counts, for worker 0 of the host. Elsewhere gloo's connections do, on Linux.
    Under other backends only our own handle can say it; the count of other variants is then None.
    """
    if shaped:
        return lambda handle: float(sent_bytes()) if local_rank == 0 else 0.0
    if backend == "gloo" and hasattr(socket, "TCP_INFO"):
        return lambda handle: float(socket_bytes())
    return lambda handle: None if handle is None else handle.sent_bytes


class Peak:
    """The most memory that a process holds, above what it held when this was made.

    On the CPU it is the resident set: Linux keeps its highest value and can reset it; where it cannot, the
    value at the end is taken. On a GPU it is what torch's allocator gave out.
    """

    def __init__(self, device: torch.device) -> None:
        self._cuda = device if device.type == "cuda" else None
        gc.collect()
        with suppress(OSError, AttributeError):  # glibc gives back what it kept for later
            ctypes.CDLL(None).malloc_trim(0)
        self._before = self._held()
        self._forgot = False

    def forget(self) -> None:
        """Begin to look: what was higher before does not count."""
        if self._cuda is not None:
            torch.cuda.reset_peak_memory_stats(self._cuda)
            return
        with suppress(OSError):
            Path("/proc/self/clear_refs").write_text(_CLEAR_PEAK)
            self._forgot = True

    def above(self) -> int:
        """The highest value since :meth:`forget`, less that at the beginning, in bytes."""
        if self._cuda is not None:
            return torch.cuda.max_memory_allocated(self._cuda) - self._before
        status = Path("/proc/self/status").read_text() if self._forgot else ""
        highest = [1024 * int(kib) for kib in re.findall(r"VmHWM:\s*(\d+)", status)]
        return max([self._held(), *highest]) - self._before

    def _held(self) -> int:
        if self._cuda is not None:
            return torch.cuda.memory_allocated(self._cuda)
        held: int = psutil.Process().memory_info().rss
        return held


@contextmanager
def tensors_in_pages() -> Iterator[None]:
    """Inside, memory that is freed goes back to the system, so that the resident set is what is held.

    Otherwise glibc keeps some of it for later, and a variant that moves the parameters once would seem to
    hold them twice. Afterwards it keeps as much as it ever would, so that steps are not slower.
    """
    libc = ctypes.CDLL(None)
    set_to = getattr(libc, "mallopt", lambda option, value: 0)
    set_to(_MMAP_THRESHOLD, _SMALL)
    try:
        yield
    finally:
        set_to(_MMAP_THRESHOLD, _LARGE)
        set_to(_TRIM_THRESHOLD, 2 * _LARGE)


class Sample(NamedTuple):
    """One block of a variant on one worker, per step."""

    seconds: float
    sent_bytes: float | None  # of this worker's share of its host; None: not counted
    waited_seconds: float | None  # for others; None: not counted


@dataclass
class Result:
    """What one worker measured of one variant."""

    held_bytes: int = 0  # the most in a step
    samples: list[Sample] = field(default_factory=list)
    notes: dict[str, Any] = field(default_factory=dict)  # such as the bucket size that was chosen


class Bench:
    """The variants that can train here, and their blocks."""

    def __init__(self, settings: Benchmark, world: World) -> None:
        self.settings = settings
        self.world = world
        self.left_out: dict[str, str] = {}
        self._sent = sent_counter(world.shaped, world.worker % world.workers_per_host, dist.get_backend())
        self._trainees: dict[str, Trainee] = {}
        hosts = world.workers // world.workers_per_host
        named = check(settings.names, hosts, world.workers_per_host)
        self._variants = [variant for variant in named if self._trains(variant)]
        self.results = {variant.name: Result() for variant in self._variants}

    def _trains(self, variant: Variant) -> bool:
        """Try a variant on a tiny model, which also loads what it needs, before memory is measured."""
        problem: LaunchError | None = None
        try:
            tiny = replace(self.settings, step_seconds=1e-6, parameter_bytes=5e4, shapes="uniform")
            trainee = Trainee(variant, tiny, self.world)
            for number in range(_FIRST_STEPS):
                trainee.step(number)
            trainee.close()
        except LaunchError as error:
            problem = error
        except Exception as error:
            if not variant.foreign:
                raise
            problem = LaunchError(
                f"{variant.name} cannot train here ({type(error).__name__}: {error})",
                "it is the code of others, and not all of it takes every number of workers and hosts",
                "choose other hosts and workers, or leave it out; the other variants are measured",
            )
        self.world.together()
        if problem is not None:
            self.left_out[variant.name] = str(problem)
        return problem is None

    def tune(self) -> None:
        """Find the bucket size that serves DDP best, where that is asked for. Collective."""
        for k, variant in enumerate(self._variants):
            if variant.name != "ddp_tuned":
                continue
            seconds = {}
            for bucket in BUCKETS:
                tried = Trainee(replace(variant, argument=bucket), self.settings, self.world)
                own = self._block(tried, 0, fresh=True).seconds
                seconds[bucket] = max(self.world.gather(own))
                tried.close()
                del tried
            best = min(seconds, key=lambda bucket: seconds[bucket])
            self._variants[k] = replace(variant, argument=best)
            self.results[variant.name].notes.update(bucket=best, tried_seconds=seconds)

    def first(self) -> None:
        """Build every variant and take its first steps, and see what memory it takes. Collective."""
        keep = self._room_for_all()
        for variant in self._variants:
            with tensors_in_pages():
                self.results[variant.name].held_bytes = self._held(variant, keep)
            self.world.together()

    def block(self, number: int) -> None:
        """One block of every variant, in an order that turns from block to block. Collective."""
        turn = number % len(self._variants)
        for variant in self._variants[turn:] + self._variants[:turn]:
            self.results[variant.name].samples.append(self._next(variant, number))
            gc.collect()

    def profile(self, folder: Path) -> None:
        """One more block of every variant, with worker 0 watched by torch's profiler. Collective."""
        for variant in self._variants:
            name = re.sub(r"[^\w+.-]", "_", variant.name)
            with _watched(folder / f"{name}.json") if self.world.worker == 0 else nullcontext():
                self._next(variant, self.settings.blocks)
            gc.collect()

    def close(self) -> None:
        """Close the models that were kept. Collective."""
        while self._trainees:
            self._trainees.popitem()[1].close()

    def _held(self, variant: Variant, keep: bool) -> int:
        """The most memory that a variant holds in a step, once its first steps are done."""
        peak = Peak(self.world.device)
        trainee = Trainee(variant, self.settings, self.world)
        for number in range(_FIRST_STEPS + 1):
            if number == _FIRST_STEPS:
                peak.forget()
            trainee.step(number)
        trainee.loop.settle()
        held = peak.above()
        if keep:
            self._trainees[variant.name] = trainee
        else:
            trainee.close()
        return held

    def _next(self, variant: Variant, number: int) -> Sample:
        """A block of the kept model, or of a fresh one where memory holds one at a time."""
        if variant.name in self._trainees:
            return self._block(self._trainees[variant.name], number, fresh=False)
        trainee = Trainee(variant, self.settings, self.world)
        sample = self._block(trainee, number, fresh=True)
        trainee.close()
        return sample

    def _block(self, trainee: Trainee, number: int, fresh: bool) -> Sample:
        """Some steps of one variant. Bytes are those of all steps of the block, between two moments in which
        nothing is on the wire."""
        settings = self.settings
        first = number * (settings.warmup + settings.steps)
        if fresh:
            for k in range(_FIRST_STEPS):
                trainee.step(first + k)
        sent = self._sent_when_settled(trainee)
        self.world.together()
        seconds, waited = trainee.steps(first, settings.warmup, settings.steps)
        after = self._sent_when_settled(trainee)
        return Sample(seconds, growth(sent, after, settings.warmup + settings.steps), waited)

    def _sent_when_settled(self, trainee: Trainee) -> float | None:
        """What this worker has sent, once everything has arrived on all workers. Collective."""
        trainee.loop.settle()
        self.world.together()
        return self._sent(trainee.loop.handle)

    def _room_for_all(self) -> bool:
        """Whether the models of all variants fit into half of the free memory. Collective."""
        needed = len(self._variants) * COPIES * parameter_bytes(self.settings)
        if self.world.device.type == "cuda":
            free = torch.cuda.mem_get_info(self.world.device)[0]
        else:
            free = psutil.virtual_memory().available // self.world.machine
        return all(self.world.gather(2 * needed < free))


def measure(settings: Benchmark) -> dict[str, Any]:
    """Join the workers and measure; what all of them measured. Collective."""
    world = join(settings)
    if settings.memory:
        settings = replace(settings, step_seconds=1e-6, parameter_bytes=settings.memory_mb * 2**20)
    bench = Bench(settings, world)
    if not settings.memory:
        bench.tune()
    bench.first()
    if not settings.memory:
        for number in tqdm(range(settings.blocks), desc="blocks", disable=world.worker != 0 or None):
            bench.block(number)
        if settings.profile is not None:
            bench.profile(Path(settings.profile))
    results = world.gather({name: (r.held_bytes, r.samples, r.notes) for name, r in bench.results.items()})
    bench.close()
    world.together()
    dist.destroy_process_group()
    return {
        "workers": world.workers,
        "workers_per_host": world.workers_per_host,
        "device": world.device.type,
        "framed": world.shaped,
        "parameter_bytes": parameter_bytes(settings),
        "left_out": bench.left_out,
        "results": results,
    }


@contextmanager
def _watched(path: Path) -> Iterator[None]:
    """Watch with torch's profiler and write a Chrome trace; the engine names its own ranges in it."""
    activities = [torch.profiler.ProfilerActivity.CPU]
    if torch.cuda.is_available():
        activities.append(torch.profiler.ProfilerActivity.CUDA)
    all_threads = _ExperimentalConfig(profile_all_threads=True)  # codes are made and read on another one
    with torch.profiler.profile(activities=activities, experimental_config=all_threads) as trace:
        yield
    path.parent.mkdir(parents=True, exist_ok=True)
    trace.export_chrome_trace(str(path))
