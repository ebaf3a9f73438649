"""An experiment's verdict and ``hf-decentral plan`` agree on DDP's step."""

import json
import re

import pytest

from hf_decentral.cli.plan import PlanCommand
from hf_decentral.tools.experiments.conditions import Conditions
from tests.tools.experiments.loss_curves import DDP, method

SIMILAR = r"wait of (\d+) % for GPT-2 124M on (\d+) A100s linked at ([\d.]+) Gbit/s \(([\d.]+) s of compute"


@pytest.fixture
def plan_step(tmp_path):
    """Return the seconds that ``plan`` predicts for a step of plain DDP."""

    def predict(**flags):
        PlanCommand(topology="allreduce", averaging="plain", json=tmp_path / "plan.json", **flags).run()
        (row,) = json.loads((tmp_path / "plan.json").read_text())["rows"]
        return row["step_seconds"]

    return predict


def describe_wait(share, workers):
    ddp = method(*DDP, workers, idle_seconds=30 * share)
    return Conditions(link="100mbit").describe_wait(ddp)


@pytest.mark.parametrize("workers", [2, 4, 16])
@pytest.mark.parametrize("share", [0.2, 0.44, 0.9])
def test_plan_gives_the_verdicts_wait_for_the_cluster_that_it_names(plan_step, share, workers):
    percent, hosts, gigabits, compute = map(float, re.search(SIMILAR, describe_wait(share, workers)).groups())
    step = plan_step(model="gpt2", hosts=workers, link=f"{gigabits}gbit", step_seconds=compute)
    assert hosts == workers
    assert percent == round(100 * (1 - compute / step))
    assert percent == pytest.approx(100 * share, abs=2)


def test_no_cluster_is_named_if_stragglers_alone_cause_a_longer_wait():
    assert describe_wait(0.06, 16) == "DDP waits for the network for 6 % of its time"
