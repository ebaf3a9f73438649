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
from tests.script_patches.cluster_guide import BLOCKS
from tests.scripts.launches import environment

PAGE = "guides/choosing.md"
PLANS = [words for words in read_commands(PAGE) if words[0] == "plan"]
SHOWN = [block for block in read_blocks(PAGE, "text") if "best stock choice" in block]
README_JOBS = re.findall(r"^\|.*\| (\d+) (\w)bit/s \| (.*?) \|", read_page(ROOT / "README.md"), flags=re.M)
OTHERS, README_PLANS = PLANS[len(SHOWN) : -len(README_JOBS)], PLANS[-len(README_JOBS) :]


def plan(words):
    result = CliRunner().invoke(build_app("plan"), words)
    assert result.exit_code == 0 and "best stock choice" in result.output, result.output
    return result.output


@pytest.mark.parametrize("number", range(3))
def test_a_command_prints_what_its_page_shows(number):
    output = " ".join(plan(PLANS[number]).split())
    for part in SHOWN[number].split("...\n"):
        assert " ".join(part.split()) in output


@pytest.mark.parametrize("row", range(4))
def test_the_planner_gives_the_readmes_answer_for_each_of_its_jobs(row):
    (bandwidth, unit, answer), words = README_JOBS[row], README_PLANS[row]
    assert len(README_JOBS) == 4 and f"{bandwidth}{unit.lower()}bit" in words
    output = plan(words)
    if answer in BLOCKS:
        assert output.startswith("To reach") and BLOCKS[answer] in output
    else:
        assert output.startswith("Change nothing:") and answer == "leave the job as it is"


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
    assert OTHERS and all(map(plan, OTHERS))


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
