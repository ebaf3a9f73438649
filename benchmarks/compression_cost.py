"""Measure what gradient compression and checkpoints cost the host, with the rivals in the same run.

    torchrun --nproc-per-node 2 benchmarks/compression_cost.py [--parts fast_link formats saves]
    torchrun --nproc-per-node 4 benchmarks/compression_cost.py --parts formats --interfaces fsdp2 zero2
    python -m tests.virtual_gpu torchrun --nproc-per-node 2 benchmarks/compression_cost.py --parts counts

--parts:
    fast_link   a Trainer's step on a Llama, after method=auto has chosen plain, against the stock Trainer's
    formats     what a format adds to the stock step, against what torch's PowerSGD hook adds to a DDP loop
    profile     which kinds of torch's operations take that time, with one core for each process
    counts      what it adds in kernels, and in bytes that they read and write; needs the virtual GPUs
    saves       the time for which a save stops training, against the stock Trainer's

The processes form two machines. A time is a process's CPU time with all its threads, as the mean of the
processes. The rivals take turns in rounds, and a ratio compares the median steps of one round.
"""

from __future__ import annotations

import gc
import io
import math
import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import redirect_stderr
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import mean, median, quantiles
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from accelerate import PartialState
from compression_job import (
    INTERFACES,
    MODELS,
    POWER_SGD,
    STOCK,
    Job,
    build_llama,
    list_trained_parameters,
    measure_steps,
    run_trainer,
    start_afresh,
)
from rich.table import Table
from save_cost import WAYS, measure_saves
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from transformers import HfArgumentParser, set_seed

from hf_decentral.errors import LaunchError, exit_without_traceback
from hf_decentral.job.config.flag_values import check_flag_minimums
from hf_decentral.plugin import lifecycle
from hf_decentral.sync.allreduce.reducer.wrapper import restore_torch_reducer
from hf_decentral.sync.codecs.gradients import formats
from hf_decentral.sync.transport import messages
from hf_decentral.utils.files import make_console
from hf_decentral.utils.launched import LaunchInfo

LLAMAS = {"15M weights": (512, 4, 2048), "219 tiny tensors": (48, 24, 1024)}  # width, layers and words
FAST_LINK = LaunchInfo(link=1e12)
DISTANCES = {"near": math.inf, "far": 0.0}  # the latency below which machines count as near
CONTROL = "stock again"  # shows the noise
TORCH_REDUCER = "near, with torch's reducer"  # shows what the package's own reducer costs
FIRST_STEPS = 22  # in which auto chooses, and the report times the run
WARMUP = 3
ADAPTER_FORMATS = ("int4", "subbit-idle")
DENSE_FORMATS = ("int4", "split", "subbit")
MATRIX_PRODUCTS = ("mm", "bmm", "baddbmm_", "mv")
VIRTUAL_GPU_EVENTS: Any = sys.modules.get("tests.virtual_gpu.events")


@dataclass
class Arguments:
    parts: list[str] = field(
        default_factory=lambda: ["fast_link", "formats", "saves"],
        metadata={"choices": ["fast_link", "formats", "profile", "counts", "saves"]},
    )
    models: list[str] = field(default_factory=lambda: list(MODELS), metadata={"choices": list(MODELS)})
    interfaces: list[str] = field(default_factory=lambda: ["loop"], metadata={"choices": INTERFACES})
    formats: list[str] = field(default_factory=list, metadata={"help": "by default, those that auto takes"})
    rounds: int = field(default=5, metadata={"help": "in each of which every rival runs"})
    steps: int = field(
        default=6, metadata={"help": "measured in a round; fast_link takes four times as many"}
    )

    def list_formats(self, model: str) -> Sequence[str]:
        return self.formats or (ADAPTER_FORMATS if model.startswith("lora") else DENSE_FORMATS)


def average_over_processes(value: float) -> float:
    return mean(messages.gather(value))


def describe_ratios(ours: Iterable[float], rivals: Iterable[float]) -> str:
    """Return the median of the rounds' ratios, and their quartiles."""
    ratios = [own / rival for own, rival in zip(ours, rivals, strict=True)]
    low, middle, high = quantiles(ratios, n=4, method="inclusive") if len(ratios) > 1 else ratios * 3
    return f"{middle:.2f} ({low:.2f} to {high:.2f})"


def describe_milliseconds(seconds: Iterable[float]) -> str:
    return f"{1e3 * median(seconds):.1f}"


def time_fast_link(llama: str, way: str, steps: int) -> tuple[float, float]:
    """Return the seconds of a Trainer's start with its first steps, and of a later step. Collective."""
    readings: list[float] = []
    set_seed(0)
    model = build_llama(*LLAMAS[llama])
    settings = {} if way in (STOCK, CONTROL) else {"method": "auto"}

    def on_step() -> None:
        readings.append(time.process_time())
        if way == TORCH_REDUCER and len(readings) == FIRST_STEPS - WARMUP:
            for wrapper in gc.get_objects():
                if type(wrapper) is DistributedDataParallel and wrapper.module is model:
                    restore_torch_reducer(wrapper)

    with (
        start_afresh(FAST_LINK.to_environment()),
        patch.object(lifecycle, "_LOW_LATENCY_SECONDS", DISTANCES.get(way, math.inf)),
        # Loopback's All-Reduce takes CPU time, so auto might otherwise find bf16 faster.
        patch.object(formats, "get_allowed_slowdown", return_value=100),
    ):
        began = time.process_time()
        trainer = run_trainer(model, settings, FIRST_STEPS + steps, on_step)
    if settings and (choice := trainer.plugin.handler.state.choice).averaging != "plain":
        raise RuntimeError(f"auto was given a fast link, and did not stay the stock job: {choice}")
    step = median(end - start for start, end in pairwise(readings[FIRST_STEPS:]))
    return average_over_processes(readings[FIRST_STEPS] - began), average_over_processes(step)


def compare_fast_link(args: Arguments) -> Table:
    table = Table(
        "Llama", "stock, or auto on machines", "step, ms", "over stock", f"start and {FIRST_STEPS} steps, ms"
    )
    for llama in LLAMAS:
        starts: dict[str, list[float]] = {way: [] for way in (STOCK, *DISTANCES, TORCH_REDUCER, CONTROL)}
        steps: dict[str, list[float]] = {way: [] for way in starts}
        for _ in range(args.rounds):
            for way in starts:
                start, step = time_fast_link(llama, way, 4 * args.steps)
                starts[way].append(start)
                steps[way].append(step)
        for way in starts:
            ratio = describe_ratios(steps[way], steps[STOCK])
            table.add_row(
                llama, way, describe_milliseconds(steps[way]), ratio, describe_milliseconds(starts[way])
            )
    return table


def measure_jobs(
    model: str, args: Arguments, rounds: int, read_counter: Callable[[], float]
) -> tuple[dict[Job, list[float]], dict[Job, list[float]]]:
    """Return each job's median step in each round, and what that adds to the stock job's. Collective."""
    jobs = [Job(model, STOCK), Job(model, POWER_SGD)]
    jobs += [Job(model, way, face) for face in args.interfaces for way in (STOCK, *args.list_formats(model))]
    steps: dict[Job, list[float]] = {job: [] for job in jobs}
    for _ in range(rounds):
        for job, costs in steps.items():
            own = median(measure_steps(job, WARMUP + args.steps, read_counter)[WARMUP:])
            costs.append(average_over_processes(own))
    added = {
        job: [own - stock for own, stock in zip(costs, steps[job._replace(way=STOCK)], strict=True)]
        for job, costs in steps.items()
    }
    return steps, added


def compare_formats(args: Arguments) -> Table:
    table = Table("gradients", "interface", "format", "step, ms", "added, ms", "added, over PowerSGD's")
    for model in args.models:
        steps, added = measure_jobs(model, args, args.rounds, time.process_time)
        for job in steps:
            milliseconds = describe_milliseconds(steps[job]), describe_milliseconds(added[job])
            ratio = describe_ratios(added[job], added[Job(model, POWER_SGD)])
            table.add_row(model, job.interface, job.way, *milliseconds, ratio)
    return table


class OperationTimes(TorchDispatchMode):
    """Adds up the CPU time inside torch's operations, by their kind."""

    def __init__(self) -> None:
        super().__init__()
        self.seconds: Counter[str] = Counter()

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        began = time.thread_time()
        result = operation(*args, **kwargs or {})
        seconds = time.thread_time() - began
        if operation.namespace == "aten" and not operation.is_view:
            is_product = operation.overloadpacket.__name__ in MATRIX_PRODUCTS
            self.seconds["products" if is_product else "others"] += seconds
        return result


def profile_formats(args: Arguments) -> Table:
    """Split what a format adds to a step. No compiler could fuse its matrix products away."""
    table = Table("gradients", "format", "added, ms", "in matrix products", "in other operations")
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, [sorted(cores)[dist.get_rank() % len(cores)]])  # it then encodes in this thread
    for model in args.models:
        _, added = measure_jobs(model, args, args.rounds, time.process_time)
        with OperationTimes() as times:
            _, products = measure_jobs(model, args, 1, lambda: times.seconds["products"])
            _, others = measure_jobs(model, args, 1, lambda: times.seconds["others"])
        for job in added:
            parts = added[job], products[job], others[job]
            table.add_row(model, job.way, *map(describe_milliseconds, parts))
    os.sched_setaffinity(0, cores)
    return table


def count_bytes(values: Any) -> int:
    """Return the size of the tensors among the values. An expanded tensor counts as its source."""
    return sum(
        x.element_size() * math.prod(size for size, stride in zip(x.shape, x.stride(), strict=True) if stride)
        for x in tree_leaves(values)
        if isinstance(x, Tensor)
    )


class MovedBytes(TorchDispatchMode):
    """Adds up what torch's operations read and write, if each touches all of its tensors once."""

    total = 0

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = operation(*args, **kwargs)
        name = operation.overloadpacket.__name__.removeprefix("_foreach_")
        moves_nothing = "empty" in name or name in ("_unsafe_view", "record_stream", "set_")
        if operation.namespace != "aten" or operation.is_view or moves_nothing:
            return result
        inputs = [*args, *(value for key, value in kwargs.items() if key != "out")]
        written = count_bytes(args[0] if result is None else result)
        if name in ("copy_", "zero_", "fill_") or name.startswith("new_") or name.endswith("_like"):
            inputs = inputs[1:]  # the first is only written, or only lends its shape
        elif name == "index_select":
            inputs[0] = min(inputs[0], result, key=count_bytes)
        elif name == "index_add_":  # which touches only the rows that it adds to
            inputs[0] = inputs[3]
            written = count_bytes(inputs[3])
        self.total += count_bytes(inputs) + written
        return result


def read_kernels() -> float:
    return sum(VIRTUAL_GPU_EVENTS.count(step, "kernel") for step in VIRTUAL_GPU_EVENTS.steps)


def compare_counts(args: Arguments) -> Table:
    table = Table("gradients", "tensors", "interface", "format", "kernels", "added", "added bytes a weight")
    for model in args.models:
        parameters = list_trained_parameters(model)
        weights = sum(p.numel() for _, p in parameters)
        kernels, added_kernels = measure_jobs(model, args, 1, read_kernels)
        with MovedBytes() as moved:
            _, added_bytes = measure_jobs(model, args, 1, lambda: moved.total)
        for job in kernels:
            counts = kernels[job][0], added_kernels[job][0], added_bytes[job][0] / weights
            table.add_row(model, str(len(parameters)), job.interface, job.way, *(f"{x:,.0f}" for x in counts))
    return table


def compare_saves(args: Arguments) -> Table:
    table = Table("over the stock save", "bytes", "stop", "its control", "flushed", "CPU time", "its control")
    with start_afresh({}):
        costs = measure_saves([way for way in WAYS if way != STOCK], args.rounds)
    stock = costs[STOCK]
    for way, cost in costs.items():
        ratios = (
            cost.bytes_written / stock.bytes_written,
            cost.wall_seconds / stock.wall_seconds,
            cost.control_wall_seconds / stock.wall_seconds,
            cost.flushed_wall_seconds / stock.wall_seconds,
            cost.cpu_seconds / stock.cpu_seconds,
            cost.control_cpu_seconds / stock.cpu_seconds,
        )
        table.add_row(way, *(f"{ratio:.2f}" for ratio in ratios))
    table.caption = f"The stock save writes {stock.bytes_written / 1e6:.0f} MB in {stock.wall_seconds:.2f} s."
    return table


PARTS = {
    "fast_link": compare_fast_link,
    "formats": compare_formats,
    "profile": profile_formats,
    "counts": compare_counts,
    "saves": compare_saves,
}


def main() -> None:
    (args,) = HfArgumentParser(Arguments).parse_args_into_dataclasses()
    check_flag_minimums(args, rounds=1, steps=1)
    processes = PartialState(cpu=not torch.cuda.is_available()).num_processes
    if processes % 2:
        raise LaunchError(
            f"the number of processes is {processes}",
            "an even number, since they form two machines",
            "start it with torchrun --nproc-per-node 2",
        )
    if "counts" in args.parts and VIRTUAL_GPU_EVENTS is None:
        raise LaunchError(
            "--parts counts was given without the virtual GPUs",
            "those, since they count the kernels",
            "put python -m tests.virtual_gpu before the command",
        )
    for part in args.parts:
        with redirect_stderr(io.StringIO()):  # each job would print its report
            table = PARTS[part](args)
        if dist.get_rank() == 0:
            make_console().print(table)
    dist.destroy_process_group()


if __name__ == "__main__":
    with exit_without_traceback():
        main()
