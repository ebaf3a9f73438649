"""Compare ``method=auto`` with the best fixed choice on a grid of 672 jobs, by the planner's estimates.

    python benchmarks/method_grid.py [--sample 20] [--json FILE]

It only calculates, on one core. The step times assume about 150 TFLOP/s on each GPU, and 0.245 s for GPT-2.
"""

from __future__ import annotations

import argparse
import json
import random
from dataclasses import replace
from itertools import product
from pathlib import Path
from statistics import median
from typing import NamedTuple

from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.job.planner.candidates import CandidateStrategy, list_auto_formats
from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.plan_settings import PlanSettings
from hf_decentral.job.planner.planning import choose_automatic, list_automatic_gossip
from hf_decentral.job.planner.predict import Prediction, predict_candidate_performance
from hf_decentral.job.planner.stream_costs import derive_conditions
from hf_decentral.job.planner.verdict import list_stock_choices
from hf_decentral.sync.codecs.gradients.formats import FORMATS, PLAIN

FIRST_STEPS = 5
FIRST_FORMATS = PLAIN, "int4", "subbit"
LISTED_RATIO = 1.25  # jobs in which auto is further behind are printed


class Workload(NamedTuple):
    """A model, and one GPU's step of it."""

    name: str
    parameters: float
    step_seconds: float
    step_tokens: int
    accumulation: int
    is_fine_tuning: bool
    rank: int | None = None


WORKLOADS = (
    Workload("124M fine-tune", 124e6, 0.06, 8192, 1, True),
    Workload("1B fine-tune", 1e9, 0.4, 8192, 1, True),
    Workload("8B fine-tune", 8e9, 2.7, 8192, 2, True),
    Workload("LoRA on 8B", 42e6, 0.9, 4096, 2, True, rank=16),
    Workload("124M pre-training", 124e6, 0.245, 32768, 1, False),
    Workload("1B pre-training", 1e9, 1.4, 32768, 4, False),
    Workload("8B pre-training", 8e9, 10.5, 32768, 8, False),
)
NODES = 2, 4, 8, 16
GPUS = 1, 8
GIGABITS = 0.1, 0.3, 1, 3, 10, 25, 100
FINE_TUNING_STEPS = 200, 5000
TOKENS_PER_PARAMETER = 20, 2400


class Cell(NamedTuple):
    """One job of the grid."""

    workload: Workload
    nodes: int
    gpus: int
    gigabits: float
    steps: int


class Outcome(NamedTuple):
    """What ``auto`` takes in a job, the best fixed choice, and the ratio of their times to the same loss."""

    job: str
    automatic: str
    best: str
    ratio: float
    ratio_after_start: float


def list_cells() -> list[Cell]:
    """Return the grid's jobs. An 8B model does not fit a node of one GPU."""
    cells = []
    for workload, nodes, gpus, gigabits in product(WORKLOADS, NODES, GPUS, GIGABITS):
        if workload.parameters >= 8e9 and gpus == 1:
            continue
        steps_per_token = workload.parameters / (workload.step_tokens * nodes * gpus)
        pretraining = [round(tokens * steps_per_token) for tokens in TOKENS_PER_PARAMETER]
        lengths = FINE_TUNING_STEPS if workload.is_fine_tuning else pretraining
        cells += [Cell(workload, nodes, gpus, gigabits, steps) for steps in lengths]
    return cells


def build_job(cell: Cell) -> Job:
    """Return a cell's job, as the flags of ``hf-decentral plan`` describe it."""
    workload = cell.workload
    job, _ = PlanSettings(
        params=f"{workload.parameters:.0f}",
        rank=workload.rank,
        step_seconds=workload.step_seconds,
        accumulation=workload.accumulation,
        hosts=cell.nodes,
        workers_per_host=cell.gpus,
        link=f"{cell.gigabits}gbit",
        intra_link="nvlink",
        round_trip=0.03 if cell.gigabits < 0.5 else None,
    ).load_cluster_profile()
    tokens = workload.step_tokens * job.workers
    return replace(job, steps=cell.steps, step_tokens=tokens, is_fine_tuning=workload.is_fine_tuning)


def predict_first_step(job: Job, formats: dict[str, Prediction]) -> float:
    """Return a timed first step's seconds, in the most exact format that is sent within a step's compute."""
    nodes = job.merge_nodes()
    conditions = derive_conditions(nodes)
    # With one worker on each node, a worker's bytes are those on the node's link.
    candidates = [CandidateStrategy(ALLREDUCE, name) for name in FIRST_FORMATS]
    for row in predict_candidate_performance(nodes, candidates, interval=False):
        if 8 * row.sent_bytes / conditions.bandwidth <= conditions.step_seconds:
            break
    return formats[row.codec].step_seconds


def compare(cell: Cell) -> Outcome:
    """Return how ``auto``, with its first steps, compares with the best fixed choice on all machines."""
    job = build_job(cell)
    names = dict.fromkeys([*FORMATS, *list_auto_formats(job)])
    if job.is_sharded:
        del names["bf16"]  # only the stock job has it
    candidates = [CandidateStrategy(ALLREDUCE, name) for name in names]
    gossip = [replace(each, between_nodes=True) for each in list_automatic_gossip(job.merge_nodes())]
    rows = predict_candidate_performance(job, candidates + gossip, interval=False)

    fixed = {each.name: each.step_seconds for each in list_stock_choices(job) if "machines" in each.name}
    for row in rows:
        if not row.missing_bytes:
            name = row.codec if row.topology == ALLREDUCE else f"gossip in {row.codec}"
            fixed[name] = row.loss_adjusted_step_seconds
    best = min(fixed, key=fixed.__getitem__)

    chosen = choose_automatic(job)
    first = predict_first_step(job, {row.codec: row for row in rows if row.topology == ALLREDUCE})
    start = FIRST_STEPS * max(0.0, first - chosen.step_seconds) / cell.steps
    seconds = chosen.loss_adjusted_step_seconds
    label = f"{cell.workload.name}, {cell.nodes} x {cell.gpus}, {cell.gigabits} Gbit/s, {cell.steps:,} steps"
    return Outcome(label, chosen.codec, best, (seconds + start) / fixed[best], seconds / fixed[best])


def main() -> None:
    """Print the ratios by ``auto``'s choice, and the jobs in which it is furthest behind."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--sample", type=int, help="compare only this many jobs, drawn with a fixed seed")
    parser.add_argument("--json", type=Path, help="write each job's outcome to this file")
    flags = parser.parse_args()
    cells = list_cells()
    if flags.sample is not None:
        if not 1 <= flags.sample <= len(cells):
            parser.error(f"--sample {flags.sample} was given; expected 1 to {len(cells)}")
        cells = random.Random(0).sample(cells, flags.sample)
    outcomes = [compare(cell) for cell in cells]

    groups = {"any": outcomes}
    for outcome in outcomes:
        family = "stream" if outcome.automatic.startswith("stream") else outcome.automatic
        groups.setdefault(family, []).append(outcome)
    print(f"{'auto takes':12} {'jobs':>5} {'median':>7} {'worst':>6} {f'above {LISTED_RATIO}':>11}")
    for name, group in groups.items():
        ratios = [outcome.ratio for outcome in group]
        missed = sum(ratio > LISTED_RATIO for ratio in ratios)
        print(f"{name:12} {len(ratios):5} {median(ratios):7.3f} {max(ratios):6.3f} {missed:11}")
    for outcome in sorted(outcomes, key=lambda outcome: -outcome.ratio):
        if outcome.ratio > LISTED_RATIO:
            print(
                f"{outcome.ratio:.3f} ({outcome.ratio_after_start:.3f} without the first steps): "
                f"{outcome.job}: {outcome.automatic} against {outcome.best}"
            )
    if flags.json:
        flags.json.write_text(json.dumps([outcome._asdict() for outcome in outcomes], indent=1))


if __name__ == "__main__":
    main()
