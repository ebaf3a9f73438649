"""The planner's All-Reduce on GPUs: NCCL's choice of ring or tree, and the published comparison."""

from dataclasses import replace

import pytest

from hf_decentral.job.planner.candidates import CandidateStrategy
from hf_decentral.job.planner.plan_settings import PlanSettings
from hf_decentral.job.planner.predict import predict_step_time
from tests.manual import ROOT

DDP = CandidateStrategy("allreduce", "plain")


def describe(**flags):
    return PlanSettings(**flags).load_cluster_profile()[0]


@pytest.mark.parametrize(("hosts", "gpus", "copies"), [(2, 8, 1), (2, 2, 1.5), (2, 1, 1), (4, 4, 1.875)])
def test_only_two_nodes_of_several_gpus_take_the_tree(hosts, gpus, copies):
    job = describe(params="100M", hosts=hosts, workers_per_host=gpus, link="32mbit", step_seconds=0.01)
    assert predict_step_time(job, DDP) == pytest.approx(100 * copies, rel=0.01)
    ring = 2 * (job.workers - 1) / job.workers
    calibrated = replace(job, about={})
    assert predict_step_time(calibrated, DDP) == pytest.approx(100 * ring, rel=0.01)


def test_the_published_comparison_has_the_planners_figures():
    lines = (ROOT / "benchmarks/RESULTS.md").read_text().splitlines()
    [row] = [line for line in lines if line.startswith("| the planner |")]
    links = "50mbit", "200mbit", "1gbit", "5gbit"
    jobs = [describe(params="30.85M", hosts=4, link=link, step_seconds=0.026) for link in links]
    assert row.strip("| ").split(" | ")[1:] == [f"{predict_step_time(job, DDP):.3g}" for job in jobs]
