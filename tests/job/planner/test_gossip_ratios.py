"""Gossip's step ratio by the kind and length of a run, and the plan for the paper's job."""

import json
import re

import pytest

from hf_decentral.job.planner import gossip_ratios
from hf_decentral.job.planner.gossip_ratios import (
    FINE_TUNING,
    MEASURED_RATIOS,
    PRETRAINING,
    MeasuredRatio,
    TrainingKind,
    estimate_gossip_ratio,
)
from hf_decentral.job.planner.prices import get_steps_to_loss_ratio
from hf_decentral.tools.experiments import paper
from tests.cli.plan_command import typed  # noqa: F401
from tests.manual import read_page

JOB = "--model gpt2 --hosts 4 --workers-per-host 4 --link 100gbit --step-seconds 0.178"


@pytest.mark.parametrize(
    ("kind", "length", "workers", "expected"),
    [
        (PRETRAINING, 0, 2, 1.2),
        (PRETRAINING, 0.5, 3, 1.4),
        (PRETRAINING, 1, 64, 1.4),
        (PRETRAINING, 10, 2, 1.1),
        (PRETRAINING, 10, 8, 1.2),
        (PRETRAINING, 100, 2, 1.0),
        (PRETRAINING, 1e6, 2, 1.0),
        (FINE_TUNING, 50, 8, 1.05),
    ],
)
def test_lengths_are_interpolated_and_workers_rounded_up(monkeypatch, kind, length, workers, expected):
    rows = [(PRETRAINING, 100, 4, 1.0), (PRETRAINING, 1, 8, 1.4), (PRETRAINING, 1, 2, 1.2)]
    rows.append((FINE_TUNING, 0.01, 2, 1.05))
    monkeypatch.setattr(gossip_ratios, "MEASURED_RATIOS", [MeasuredRatio(*row, "") for row in rows])
    assert estimate_gossip_ratio(TrainingKind(kind, length), workers) == expected


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, 1.0),
        ({"topology": "complete"}, 1.0),
        ({"with_accumadam": False}, 1.3),
        ({"topology": "ring"}, 1.3),
        ({"averaging": "int4"}, 1.3),
        ({"topology": "every(4, aer)"}, 1.4),
        ({"step_ratios": {"gossip": 1.1}}, 1.1),
    ],
)
def test_only_the_paper_s_method_catches_up_in_a_long_run(changes, expected):
    job = {"topology": "aer", "averaging": "plain", "hosts": 4, "training": TrainingKind(PRETRAINING, 1e4)}
    assert get_steps_to_loss_ratio(**job | changes) == expected


def test_the_manual_shows_the_table():
    pattern = rf"^\| ({PRETRAINING}|{FINE_TUNING}) \| ([\d.]+) \| (\d+) \| ([\d.]+) \|"
    shown = [(kind, *map(float, rest)) for kind, *rest in re.findall(pattern, read_page("planner.md"), re.M)]
    assert shown == [row[:4] for row in MEASURED_RATIOS]


@pytest.fixture
def plan_job(typed, tmp_path):  # noqa: F811
    def run(flags):
        path = tmp_path / "plan.json"
        code, output, error = typed(
            *f"{JOB} --topology aer --averaging plain,int4 {flags} --json {path}".split()
        )
        assert code == 0, error
        result = json.loads(path.read_text())
        rows = {row["topology"]: row for row in result["rows"] if row["codec"] == "plain"}
        return rows, result["recommendation"], output

    return run


@pytest.mark.parametrize("tokens", ["", "--step-tokens 491520"])
def test_on_the_paper_s_job_the_planner_agrees_with_the_paper(plan_job, tokens):
    rows, advice, output = plan_job(f"--steps 600000 {tokens}")
    assert (advice["topology"], advice["optim"]) == ("aer", "accumadam")
    published = {f.topology: f.mean / 3600 for f in paper.PUBLISHED["gpt2"].figures if f.metric == "seconds"}
    hours = {name: row["hours_to_same_loss"] for name, row in rows.items()}
    assert hours == pytest.approx(published, rel=0.04)
    assert "start with" not in output  # int4, which gains nothing here
    assert "and the paper's GPT-2" in output and ("give --step-tokens" in output) == (not tokens)


def test_a_short_run_on_that_cluster_stays_with_all_reduce_unless_it_fine_tunes(plan_job):
    short = "--steps 250 --step-tokens 491520"
    _, advice, output = plan_job(short)
    assert advice["topology"] == "allreduce" and "tokens per parameter" in output
    rows, _, output = plan_job(f"{short} --fine-tuning")
    assert rows["aer"]["steps_to_same_loss"] == estimate_gossip_ratio(TrainingKind(FINE_TUNING), 16)
    assert rows["aer"]["optim"] == "accumadam" and "in fine-tuning, the default" in output
    assert "give --steps or --fine-tuning" in plan_job("")[2]
