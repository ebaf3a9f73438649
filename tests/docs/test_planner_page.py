"""The planner's commands in the manual run, and print the figures that it shows."""

import json
import re
import shlex
import subprocess

import numpy as np
import pytest
from typer.testing import CliRunner

from hf_decentral import topology
from hf_decentral.cli.app import build_app
from hf_decentral.cli.calibrate import CalibrateCommand
from hf_decentral.job.planner.cluster import Cluster
from hf_decentral.job.planner.iteration import SyncMethodSpec, simulate_step_breakdown
from hf_decentral.job.planner.links import NetworkCostModel
from hf_decentral.job.planner.measured import ClusterProfile, ModelWorkload
from tests import warm
from tests.manual import ROOT, read_blocks, read_commands, read_page
from tests.scripts.launches import environment

GUIDE = "guides/choosing.md"
PAGE = "reference/planner.md"


def plan(words):
    result = CliRunner().invoke(build_app("plan"), words)
    assert result.exit_code == 0 and "best stock choice" in result.output, result.output
    return result.output


def read_plans(page):
    return [words for words in read_commands(page) if words[0] == "plan"]


@pytest.mark.parametrize("page", [GUIDE, PAGE])
def test_the_first_command_prints_what_its_page_shows(page):
    [shown] = [block for block in read_blocks(page, "text") if "best stock choice" in block]
    output = " ".join(plan(read_plans(page)[0]).split())
    for part in shown.split("...\n"):
        assert " ".join(part.split()) in output


def test_the_planner_overrates_the_job_with_a_high_learning_rate_as_the_guide_says():
    high_learning_rate = "--params 1.7M --step-seconds 0.67 --same-batch --steps 600 --fine-tuning"
    output = plan(f"plan --hosts 2 --link 500kbit --round-trip 0.05 {high_learning_rate}".split())
    [speedup] = re.findall(r"expects a speedup of\s([\d.]+),", read_page(GUIDE))
    assert f"reach the same loss {speedup} times as fast" in " ".join(output.split())


@pytest.mark.exhaustive
@pytest.mark.processes
def test_the_other_commands_run_after_its_calibration(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text((ROOT / "scripts/examples/train.py").read_text())
    commands = "".join(read_blocks(PAGE, "bash")).replace("\\\n", " ")
    [line] = re.findall(r"^torchrun (.* calibrate .*)", commands, re.M)
    words = [warm.PYTHON, "-m", "torch.distributed.run", "--standalone", *shlex.split(line)]
    ended = subprocess.run(words, env=environment(), capture_output=True, text=True, timeout=150)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    content = json.loads((tmp_path / "cluster.json").read_text())
    named = re.findall(r"\b(cluster|work|about)\.(\w+)", CalibrateCommand.__doc__)
    assert named and not [key for part, key in named if key not in content[part]]
    others = read_plans(PAGE)[1:]
    assert others and all(map(plan, others))


def test_the_runtime_model_of_exchanges():
    hosts = [host for host in range(8) for _ in range(4)]
    aer = topology.build("aer", 32, hosts)
    cluster = Cluster(hosts=hosts, link="25gbit", latency=30e-6, inside="160gbit", inside_latency=5e-6)
    links = NetworkCostModel(cluster, 32, aer)
    costs = links.estimate_all_reduce_costs(), links.get_round_costs(aer(0))
    times = [1e3 * cost.arrival_times(np.zeros(32), 260e6) for cost in costs]
    # 31/16 and 7/4 of 260 MB at 25 Gbit/s, 3/2 at 160 inside a host; latencies are up to 2 ms of it.
    assert [(round(ms.min()), round(ms.max())) for ms in times] == [(163, 163), (20, 146)]


@pytest.mark.parametrize(("name", "seconds"), [(None, 1.86), ("complete", 1.26), ("ring", 1.18)])
def test_gossip_waits_less_for_slow_steps_than_all_reduce(name, seconds):
    eight = ClusterProfile(8, Cluster("exponential(0.5, 0.5)"), ModelWorkload(1.0))
    method = SyncMethodSpec(topology.build(name, 8), order="awc") if name else SyncMethodSpec()
    assert simulate_step_breakdown(eight, method, steps=400).step_seconds == pytest.approx(seconds, rel=0.05)
