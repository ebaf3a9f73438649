"""Gossip's step ratio by the kind and length of a run, and the plan for the paper's job."""

import json

import pytest

from hf_decentral.job.planner import ratio_table as table
from hf_decentral.job.planner.assumed import NominalClusterSpec, build_nominal_cluster_profile
from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.planning import plan, recommend_strategy
from hf_decentral.job.planner.step_ratios import (
    Training,
    estimate_format_ratio,
    estimate_gossip_ratio,
    estimate_stream_ratio,
    is_ratio_assumed,
)
from hf_decentral.tools.experiments import paper
from hf_decentral.tools.experiments.paper_steps import FIGURE_6
from tests.cli.plan_command import typed  # noqa: F401
from tests.job.planner.clusters import cluster

JOB = "--model gpt2 --hosts 4 --workers-per-host 4 --link 100gbit --step-seconds 0.178"


@pytest.fixture
def invented_rows(monkeypatch):
    rows = [(table.PRETRAINING, *row) for row in [(4, 100, 1.0), (8, 1, 1.4), (2, 1, 1.2)]]
    rows += [
        (table.FINE_TUNING, 2, 0, 1.05),
        (table.OTHER_GOSSIP, 2, 0, 1.3),
        (table.ADAPTER_GOSSIP, 4, 16, 1.02),
    ]
    rows += [(table.STREAM, *row) for row in [(2, 4, 1.1), (2, 64, 1.3), (8, 2, 1.5), (8, 32, 2.5)]]
    monkeypatch.setattr(table, "STEP_RATIOS", [table.StepRatio(*row, table.ASSUMED) for row in rows])


@pytest.mark.parametrize(
    ("length", "optimizers", "expected"),
    [(0, 2, 1.2), (0.5, 4, 1.3), (1, 64, 1.4), (10, 2, 1.1), (10, 8, 1.2), (100, 2, 1.0), (1e6, 2, 1.0)],
)
def test_lengths_and_optimizers_are_interpolated(invented_rows, length, optimizers, expected):
    training = Training(optimizers=optimizers, tokens_per_parameter=length)
    assert estimate_gossip_ratio(training) == expected
    assert estimate_gossip_ratio(training._replace(is_fine_tuning=True)) == 1.05


@pytest.mark.parametrize(
    ("changes", "topology", "averaging", "expected"),
    [
        ({}, "aer", "plain", 1.0),
        ({}, "complete", "plain", 1.0),
        ({}, "aer", "bf16", 1.0),
        ({}, "aer", "int4", 1.0),
        ({}, "aer", "top_k(0.05)", 1.3),
        ({}, "ring", "plain", 1.3),
        ({}, "every(4, aer)", "plain", 1.4),
        ({"optimizers": 8}, "ring", "plain", 1.4),
        ({"has_accumadam": False}, "aer", "plain", 1.25),
        ({"rank": 16}, "aer", "plain", 1.02),
        ({"rank": 16, "optimizers": 4}, "aer", "plain", 1.02),
        ({"rank": 16, "optimizers": 8}, "aer", "plain", 1.4),
        ({"rank": 64}, "aer", "plain", 1.2),
        ({"rank": 16}, "aer", "int4", 1.3),
        ({"rank": 16}, "ring", "plain", 1.3),
        ({"rank": 16}, "every(4, aer)", "plain", 1.4),
    ],
)
def test_a_long_run_catches_up_only_where_that_is_known(
    invented_rows, changes, topology, averaging, expected
):
    assert (
        estimate_gossip_ratio(Training(tokens_per_parameter=1e4, **changes), topology, averaging) == expected
    )


@pytest.mark.parametrize(
    ("machines", "period", "changes", "expected"),
    [
        (2, 16, {}, 1.2),
        (2, 1000, {}, 1.3),
        (8, 2, {}, 1.5),
        (8, 8, {}, 2.0),
        (4, 64, {}, 1.9),
        (16, 8, {}, 3.0),
        (2, 64, {"steps": 64}, 1.7),
        (2, 64, {"steps": 1}, 2.0),
        (8, 8, {"has_accumadam": False}, 2.25),
        (2, 4, {"is_fine_tuning": False, "optimizers": 8}, 1.45),  # never below plain gossip
    ],
)
def test_a_streams_ratio_follows_its_period_and_machines(invented_rows, machines, period, changes, expected):
    training = Training(machines, machines, is_fine_tuning=True)._replace(**changes)
    assert estimate_stream_ratio(training, period) == expected


def test_the_table_has_no_row_twice_and_short_periods_cost_less():
    assert len({row[:3] for row in table.STEP_RATIOS}) == len(table.STEP_RATIOS)
    assert estimate_stream_ratio(Training(4, 4), 2) < estimate_stream_ratio(Training(4, 4), 75)


@pytest.mark.parametrize("steps", [100, 10**6])
def test_a_run_on_one_machine_has_the_plans_ratio(steps):
    job, among = (
        Job.from_profile(cluster(1, 4), steps=steps),
        {"topologies": ["aer"], "averagings": ["plain"]},
    )
    [row] = [row for row in plan(job, steps=steps, **among).rows if row.topology == "aer"]
    assert job.estimate_step_ratio(*recommend_strategy(job, **among)) == row.steps_to_same_loss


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
    assert "decentral_optim: accumadam" in output


def test_a_short_run_on_that_cluster_stays_with_all_reduce_unless_it_fine_tunes(plan_job):
    short = "--steps 250 --step-tokens 491520"
    _, advice, _ = plan_job(short)
    assert advice["topology"] == "allreduce"
    rows, _, _ = plan_job(f"{short} --fine-tuning")
    assert rows["aer"]["steps_to_same_loss"] == estimate_gossip_ratio(Training(4, 16, is_fine_tuning=True))
    assert rows["aer"]["optim"] == "accumadam"


def test_without_steps_it_names_its_assumption(plan_job):
    _, _, output = plan_job("")
    assert output.startswith("Change nothing:") and "assuming 10,000 steps of pre-training" in output


@pytest.mark.parametrize(("gpus", "computing"), [(8, 0.117), (16, 0.066), (32, 0.045)])
def test_aer_takes_as_long_as_in_the_papers_figure_6(gpus, computing):
    """The A40s wait for their link. The paper does not give their time of computing, so that is assumed."""
    figures = NominalClusterSpec(260e6, gpus // 4, 4, "25gbit", step_seconds=computing)
    rows = plan(build_nominal_cluster_profile(figures), topologies=["aer"], averagings=["plain"]).rows
    [milliseconds] = [1e3 * row.step_seconds for row in rows if row.topology == "aer"]
    assert milliseconds == pytest.approx(FIGURE_6["A40", gpus].get_milliseconds("aer"), rel=0.05)


@pytest.mark.parametrize(
    ("facts", "topology", "averaging", "is_assumed"),
    [
        ({}, "allreduce", "plain", False),
        ({}, "allreduce", "int4", False),
        ({"rank": 16}, "allreduce", "int1", False),
        ({"rank": 16, "is_known_adapter": False}, "allreduce", "int1", True),
        ({"rank": 4}, "allreduce", "subbit", True),
        ({"is_fine_tuning": True}, "aer", "plain", False),
        ({"is_fine_tuning": True}, "ring", "plain", True),
        ({"optimizers": 8, "tokens_per_parameter": 20}, "aer", "plain", False),
        ({"optimizers": 8, "tokens_per_parameter": 1}, "aer", "plain", True),
        ({"is_fine_tuning": True}, "complete", "stream(25)", False),
        ({"is_fine_tuning": True, "machines": 16}, "complete", "stream(25)", True),
        ({"is_fine_tuning": True, "rank": 16}, "complete", "stream(25)", True),
        ({}, "complete", "stream(25)", True),
    ],
)
def test_a_ratio_is_assumed_unless_such_runs_were_measured(facts, topology, averaging, is_assumed):
    assert is_ratio_assumed(Training(**facts), topology, averaging) == is_assumed


@pytest.mark.parametrize(
    ("machines", "is_fine_tuning", "expected"),
    [(2, True, 1.16), (3, True, 1.31), (8, True, 1.37), (16, True, 1.5), (2, False, 1.5)],
)
def test_subbit_has_measured_ratios_only_for_fine_tunes_on_few_machines(machines, is_fine_tuning, expected):
    training = Training(machines, is_fine_tuning=is_fine_tuning)
    assert estimate_format_ratio(training, "subbit(32)") == expected
    assert is_ratio_assumed(training, "allreduce", "subbit(32)") == (expected == 1.5)
