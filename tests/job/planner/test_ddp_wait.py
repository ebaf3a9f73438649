"""An experiment's verdict, a run's closing report and ``hf-decentral plan`` agree on DDP's step."""

import json
import re

import pytest

from hf_decentral.cli.plan import PlanCommand
from hf_decentral.plugin.report.figures import compute_run_metrics
from hf_decentral.plugin.report.summary import RunSummary
from hf_decentral.sync.handlers.tally import TrainingTotals
from hf_decentral.sync.transport.link_test import LinkBandwidth
from hf_decentral.tools.experiments.conditions import Conditions
from tests.tools.experiments.loss_curves import DDP, method

GPT2_PARAMETERS = 124_439_808
SIMILAR = r"wait of (\d+) % for GPT-2 124M on (\d+) A100s linked at ([\d.]+) Gbit/s \(([\d.]+) s of compute"


@pytest.fixture
def plan_step(tmp_path):
    """Return the seconds that ``plan`` predicts for a step of plain DDP."""

    def predict(**flags):
        PlanCommand(topology="allreduce", averaging="plain", json=tmp_path / "plan.json", **flags).run()
        (row,) = json.loads((tmp_path / "plan.json").read_text())["rows"]
        return row["step_seconds"]

    return predict


def report_steps(parameters, machines, gigabits, compute):
    """Return the shortest and the longest DDP step in the report of a run that never waited."""
    ddp_bytes = 2 * (machines - 1) / machines * 4 * parameters
    totals = [[TrainingTotals(11, 10 * compute, 0.0, 0.0, 10 * ddp_bytes, compute)]] * machines
    names = {machine: str(machine) for machine in range(machines)}
    link = LinkBandwidth(1e9 * gigabits, False)
    metrics = compute_run_metrics(RunSummary("machine", totals, dict.fromkeys(names, compute), names, link))
    return metrics["ddp_step_seconds_min"], metrics["ddp_step_seconds_max"]


def describe_wait(share, workers):
    ddp = method(*DDP, workers, idle_seconds=30 * share)
    return Conditions(link="100mbit").describe_wait(ddp)


@pytest.mark.parametrize("workers", [2, 4, 16])
@pytest.mark.parametrize("share", [0.2, 0.44, 0.9])
def test_plan_and_report_give_the_verdicts_wait_for_the_cluster_that_it_names(plan_step, share, workers):
    percent, hosts, gigabits, compute = map(float, re.search(SIMILAR, describe_wait(share, workers)).groups())
    step = plan_step(model="gpt2", hosts=workers, link=f"{gigabits}gbit", step_seconds=compute)
    assert hosts == workers
    assert percent == round(100 * (1 - compute / step))
    assert percent == pytest.approx(100 * share, abs=2)
    # The report's shortest step leaves out that workers wait for each other's slow steps.
    shortest, longest = report_steps(GPT2_PARAMETERS, workers, gigabits, compute)
    assert step - 0.1 * compute < shortest < step < longest


@pytest.mark.parametrize("machines", [2, 8])
@pytest.mark.parametrize("gigabits", [0.1, 10])
@pytest.mark.parametrize(("parameters", "compute"), [(10_000_000, 0.05), (1_000_000_000, 4.0)])
def test_the_reports_shortest_step_is_the_plans_with_even_steps(
    plan_step, parameters, compute, gigabits, machines
):
    flags = {"params": str(parameters), "hosts": machines, "link": f"{gigabits}gbit", "step_seconds": compute}
    shortest, _ = report_steps(parameters, machines, gigabits, compute)
    assert shortest == pytest.approx(plan_step(step_cv=0.0, **flags))


def test_no_cluster_is_named_if_stragglers_alone_cause_a_longer_wait():
    assert describe_wait(0.06, 16) == "DDP waits for the network for 6 % of its time"
