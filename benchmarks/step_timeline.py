"""Draw when each chunk of a quantized All-Reduce is ready, encoded, in flight and decoded, in one step.

    python benchmarks/step_timeline.py --averaging int4 --plot runs/timeline.png

The hosts are network namespaces. The model has GPT-2's shapes scaled to 20 MB, and sleeps 0.6 s a step.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from time import perf_counter
from typing import Any
from unittest.mock import patch

import torch.distributed as dist
from torch import Tensor

from hf_decentral.errors import exit_without_traceback
from hf_decentral.sync.codecs.gradients.formats import QUANTIZED
from hf_decentral.sync.transport.collectives import CollectivePipeline, Steps
from hf_decentral.tools.bench.launch import exit_on_signals, run_workers
from hf_decentral.tools.bench.models import BenchmarkTrainingRun, init_worker_context
from hf_decentral.tools.bench.settings import WorkloadSettings
from hf_decentral.tools.bench.variants import parse_variant
from hf_decentral.tools.experiments.launchers import emulate_hosts
from hf_decentral.utils.pictures import create_figure, save_figure

WARMUP = 2
WORKLOAD = WorkloadSettings(step_seconds=0.6, parameter_bytes=20e6, shapes="scaled", model="gpt2-small")


@dataclass
class ChunkTimes:
    """When a chunk's gradients were complete, and when each stage between its collectives began and ended."""

    ready: float
    stages: list[tuple[float, float]] = field(default_factory=list)


@dataclass
class StepTimes:
    """A step's duration and chunks, in seconds from its start."""

    seconds: float
    chunks: list[ChunkTimes]

    @property
    def decoded(self) -> float:
        """When the last chunk was decoded."""
        return max(chunk.stages[-1][1] for chunk in self.chunks)


def time_stages(collectives: Steps, times: ChunkTimes, origin: float) -> Steps:
    """Run a chunk's reduction unchanged, and append the span of each stage to ``times``."""
    received: Any = None
    while True:
        began = perf_counter() - origin
        try:
            request = collectives.send(received)
        except StopIteration:
            return
        finally:
            times.stages.append((began, perf_counter() - origin))
        received = yield request


def time_step(run: BenchmarkTrainingRun, number: int) -> StepTimes:
    """Take one training step, and return its times."""
    chunks: list[ChunkTimes] = []
    submit, origin = CollectivePipeline.submit, perf_counter()

    def submit_timed(pipeline: CollectivePipeline, collectives: Steps, like: Tensor, nbytes: int = 0) -> None:
        chunks.append(ChunkTimes(perf_counter() - origin))
        submit(pipeline, time_stages(collectives, chunks[-1], origin), like, nbytes)

    with patch.object(CollectivePipeline, "submit", submit_timed):
        run.step(number)
    return StepTimes(perf_counter() - origin, chunks)


def print_milestones(step: StepTimes) -> None:
    """Print the moments that bound the transfer."""
    milestones = {
        "first chunk sent": step.chunks[0].stages[0][1],
        "backward ends": step.chunks[-1].ready,
        "last chunk decoded": step.decoded,
        "optimizer ends": step.seconds,
    }
    for name, seconds in milestones.items():
        print(f"{1e3 * seconds:5.0f} ms  {name}")


def draw_timeline(step: StepTimes, title: str, path: Path) -> None:
    """Save a plot with one row for each chunk."""
    figure = create_figure(9, 4)
    axes = figure.subplots()

    def draw(row: int, spans: Sequence[tuple[float, float]], colour: str, label: str) -> None:
        bars = [(1e3 * began, 1e3 * (ended - began)) for began, ended in spans]
        axes.broken_barh(bars, (row - 0.4, 0.8), color=colour, label=label if row <= 1 else None)

    draw(0, [(0, step.chunks[-1].ready)], "0.6", "forward and backward")
    draw(0, [(step.decoded, step.seconds)], "0.3", "optimizer")
    for row, chunk in enumerate(step.chunks, 1):
        in_flight = [(before[1], after[0]) for before, after in pairwise(chunk.stages)]
        draw(row, in_flight, "lightblue", "queued or on the wire")
        draw(row, chunk.stages[:-1], "C1", "encode")
        draw(row, chunk.stages[-1:], "C2", "decode")
    axes.set(title=title, xlabel="ms", ylabel="chunk", ylim=(len(step.chunks) + 1, -1))
    axes.set_yticks(range(1, len(step.chunks) + 1))
    axes.legend(loc="lower left")
    save_figure(figure, path)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--averaging", choices=QUANTIZED, default="int4")
    parser.add_argument("--hosts", type=int, choices=range(2, 9), default=4)
    parser.add_argument("--link", default="50mbit")
    parser.add_argument("--steps", type=int, choices=range(1, 10), default=5, help="the median one is shown")
    parser.add_argument("--plot", type=Path, help="the picture to write")
    args = parser.parse_args()
    if "RANK" not in os.environ:
        with exit_on_signals(), ExitStack() as stack:
            run_workers(emulate_hosts(stack, args.link, args.hosts), 1, [sys.executable, *sys.argv])
        return
    world = init_worker_context(WORKLOAD)
    run = BenchmarkTrainingRun(parse_variant(f"allreduce+{args.averaging}"), WORKLOAD, world)
    steps = [time_step(run, number) for number in range(WARMUP + args.steps)][WARMUP:]
    run.close()
    dist.destroy_process_group()
    if world.worker == 0:
        median = sorted(steps, key=lambda step: step.seconds)[args.steps // 2]
        print_milestones(median)
        if args.plot:
            draw_timeline(median, f"{args.averaging} on {world.workers} hosts at {args.link}", args.plot)


if __name__ == "__main__":
    with exit_without_traceback():
        main()
