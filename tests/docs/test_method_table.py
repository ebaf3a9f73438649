"""Following the README's table "Which method to use" is about as fast as following the planner."""

import itertools
import math
import random
import re
from dataclasses import dataclass, replace

import pytest

from hf_decentral.cli.plan import PlanCommand
from hf_decentral.job.planner.planning import plan
from hf_decentral.job.planner.verdict import Verdict, list_stock_choices
from tests.manual import ROOT, read_page

SECTION = read_page(ROOT / "README.md").partition("# Which method to use\n")[2].partition("\n#")[0]
ROWS = [
    [cell.strip(" *") for cell in line.split("|")[1:-1]] for line in re.findall(r"^\|.*", SECTION, re.M)[2:]
]
MAX_SLOWDOWN = 1.11
NODES = (2, 3, 4, 6, 8, 12, 16)
NVLINK = {"intra_link": "nvlink"}
JOBS = {
    "124M": {"params": 124e6, "step_seconds": 0.25},
    "paper": {"params": 124e6, "step_seconds": 0.178, "workers_per_host": 4, **NVLINK},
    "1B-bf16": {"params": 1e9, "step_seconds": 1, "workers_per_host": 2, "dtype": "bfloat16", **NVLINK},
    "8B": {"params": 8e9, "step_seconds": 2, "workers_per_host": 8, **NVLINK},  # sharded
    "8B-accumulated": {"params": 8e9, "step_seconds": 8, "workers_per_host": 8, "accumulation": 4, **NVLINK},
    "LoRA": {"params": 42e6, "step_seconds": 6, "rank": 16, "accumulation": 4},
}
RUNS = {  # the steps, the tokens per parameter, and whether the run starts from a pretrained model
    "short-tuning": (100, 0.1, True),
    "long-tuning": (10_000, 1, True),
    "short-pre-training": (1_000, 1, False),
    "usual-pre-training": (20_000, 20, False),
    "long-pre-training": (250_000, 990, False),
    "longer-pre-training": (250_000, 1_010, False),
    "papers-pre-training": (600_000, 2_400, False),
}


@dataclass(frozen=True)
class Case:
    job: str
    nodes: int
    sending_time: float
    run: str

    def __str__(self):
        return f"{self.job}-{self.nodes}-{self.sending_time:g}-{self.run}"


def read_range(cell):
    """Return the lowest and the highest value of a cell such as "2 to 16" or "below 0.1"."""
    match cell.split():
        case ["any"]:
            return 0, math.inf
        case ["below", high]:
            return 0, float(high)
        case ["above", low]:
            return float(low), math.inf
        case [low, "to", high]:
            return float(low), float(high)
    return float(cell), float(cell)


def is_in_range(cell, value):
    low, high = read_range(cell)
    return low <= value <= high


def describes_run(cell, case):
    steps, tokens, is_fine_tuning = RUNS[case.run]
    text = cell.replace(",", "")
    if found := re.fullmatch(r"trains all weights on at most (\d+) tokens per parameter", text):
        return "rank" not in JOBS[case.job] and tokens <= int(found[1])
    if found := re.match(r"pre-trains on more than (\d+) tokens per parameter", text):
        return not is_fine_tuning and tokens > int(found[1])
    if text == "has more steps than its sending time":
        return steps > case.sending_time
    assert text == "any" or text.startswith("fits no row above"), f"this test cannot read {cell!r}"
    return True


def find_row(case):
    """Return the first row of the table that fits a case."""
    for row in ROWS:
        nodes, sending_time, run, _ = row
        fits_cluster = is_in_range(nodes, case.nodes) and is_in_range(sending_time, case.sending_time)
        if fits_cluster and describes_run(run, case):
            return row
    raise AssertionError(f"no row fits {case}")


def ask_planner(case):
    """Return the verdict that `hf-decentral plan` prints for a case."""
    flags = dict(JOBS[case.job])
    params = flags.pop("params")
    steps, tokens, is_fine_tuning = RUNS[case.run]
    bandwidth = 32 * params / (case.sending_time * flags["step_seconds"])
    round_trip = 0.03 if bandwidth < 500e6 else None  # so slow a link is not inside a data centre
    link = f"{bandwidth / 1e6:.4f}mbit"
    command = PlanCommand(params=f"{params:.0f}", hosts=case.nodes, link=link, round_trip=round_trip, **flags)
    profile, _ = command.load_cluster_profile()
    planned = plan(profile, steps=steps, step_tokens=tokens * params / steps, fine_tuning=is_fine_tuning)
    job = replace(profile, steps=steps, is_fine_tuning=is_fine_tuning)
    return Verdict(job, planned, list_stock_choices(job)).prefer_automatic_settings()


def estimate_seconds(verdict, advice):
    """Return the step time of the table's advice, including the further steps that its method needs."""
    if advice == "change nothing":  # the job as it is: on all nodes, and without a hook for bf16
        [stock] = [each for each in verdict.stock if not re.search("bf16|alone|ZeRO on one", each.name)]
        return stock.step_seconds
    assert advice in ("gossip", "gradient compression")
    row = verdict.plan.find_automatic_row(gossips=advice == "gossip")
    assert not row.missing_bytes, "the method does not fit the GPUs"
    return row.loss_adjusted_step_seconds


def list_grid():
    """Return the cases that the table decides, with links on both sides of each of its boundaries."""
    boundaries = {end for row in ROWS for end in read_range(row[1])} - {0, math.inf}
    sending_times = [factor * boundary for boundary in sorted(boundaries) for factor in (0.99, 1.01)]
    sending_times += [0.05, 0.5, 1, 6, 99, 990, 9_900]  # the last three are just below a run's steps
    cases = itertools.starmap(Case, itertools.product(JOBS, NODES, sending_times, RUNS))
    possible = (case for case in cases if case.job != "LoRA" or "tuning" in case.run)
    return [case for case in possible if "plan" not in find_row(case)[3]]


def sample_each_row(grid, size):
    """Return a list of cases for each row that decides for several nodes, the same in every run."""
    by_row = [[case for case in grid if find_row(case) == row] for row in ROWS[1:-1]]
    return [random.Random(0).sample(cases, size) for cases in by_row]


QUICK = [
    Case("paper", 1, 1, "short-tuning"),
    Case("8B", 16, 0.09, "long-tuning"),
    Case("8B", 8, 12, "short-tuning"),
    Case("paper", 4, 0.9, "papers-pre-training"),
    Case("124M", 2, 500, "short-pre-training"),
]
# A case takes a quarter of a second, and the grid has about 3,000.
SAMPLES = sample_each_row(list_grid(), size=100)
IN_CI = [case for sample in SAMPLES for case in sample[:20]]
EXHAUSTIVE = [case for sample in SAMPLES for case in sample[20:]]
CASES = [
    *QUICK,
    *(pytest.param(case, marks=pytest.mark.slow) for case in IN_CI),
    *(pytest.param(case, marks=[pytest.mark.slow, pytest.mark.exhaustive]) for case in EXHAUSTIVE),
]


@pytest.mark.parametrize("case", CASES, ids=str)
def test_the_table_is_about_as_fast_as_the_planner_and_the_stock_job(case):
    verdict = ask_planner(case)
    seconds = estimate_seconds(verdict, advice=find_row(case)[3])
    assert seconds <= MAX_SLOWDOWN * verdict.plan.recommended_row.loss_adjusted_step_seconds
    assert seconds <= MAX_SLOWDOWN * verdict.stock[0].step_seconds


def test_each_row_is_reached():
    assert [find_row(case) for case in QUICK] == ROWS[:-1]
    assert {case.nodes for case in IN_CI} == set(NODES)


@pytest.mark.parametrize(
    "case",
    [
        Case("LoRA", 3, 2, "long-tuning"),
        Case("8B", 4, 25, "long-tuning"),
        Case("124M", 2, 3_000, "short-tuning"),
        Case("124M", 32, 1, "long-tuning"),
    ],
    ids=str,
)
def test_other_jobs_are_sent_to_the_planner(case):
    assert find_row(case) == ROWS[-1] and "hf-decentral plan" in ROWS[-1][3]
