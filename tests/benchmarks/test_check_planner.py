"""What is predicted is held to what is measured: the ranking by hand, and one small cluster in full."""

from __future__ import annotations

import importlib.util
import json
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

from tests.scripts.launches import ROOT, environment
from tests.tools.bench.hosts import left_by_ended, shaped
from tests.warm import PYTHON

SCRIPT = ROOT / "benchmarks" / "check_planner.py"
pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module")
def script() -> ModuleType:
    place = importlib.util.spec_from_file_location("check_planner", SCRIPT)
    assert place is not None and place.loader is not None
    module = importlib.util.module_from_spec(place)
    sys.modules["check_planner"] = module
    place.loader.exec_module(module)
    return module


def checked(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [PYTHON, str(SCRIPT), *words], capture_output=True, text=True, env=environment(), timeout=280
    )


def test_a_ranking_is_wrong_only_beyond_the_quartiles(script: ModuleType):
    def found(*times: tuple[float, float]) -> list[object]:
        return [
            script.Comparison(f"v{k}", predicted, took, 0.98 * took, 1.02 * took)
            for k, (predicted, took) in enumerate(times)
        ]

    assert script.is_ranked_correctly(found((1.0, 1.1), (2.0, 2.2), (3.0, 3.1), (4.0, 4.0)))
    assert not script.is_ranked_correctly(found((1.0, 2.2), (2.0, 1.1), (3.0, 3.1)))
    assert script.is_ranked_correctly(found((1.0, 1.01), (1.1, 1.0), (3.0, 3.1)))  # measured alike
    assert script.is_ranked_correctly(found((1.0, 2.2), (1.01, 1.1), (3.0, 3.1)), alike=1.02)
    assert not script.is_ranked_correctly(found((1.0, 2.2), (1.03, 1.1), (3.0, 3.1)), alike=1.02)
    assert script.is_ranked_correctly(
        found((1.0, 1.0), (2.0, 2.0), (3.0, 3.0), (4.0, 6.0), (5.0, 5.0))
    )  # beyond the best
    assert not script.is_ranked_correctly(found((1.0, 1.0), (2.0, 2.0), (3.0, 9.0), (4.0, 6.0)))
    assert found((1.1, 1.0))[0].error == pytest.approx(0.1)
    gossip = script.Comparison("aer", 1.0, 1.1, 1.0, 1.2, 1.5)
    assert gossip.to_same_loss == script.Comparison("aer", 1.5, pytest.approx(1.65), 1.5, pytest.approx(1.8))


@pytest.mark.processes
def test_an_index_outside_the_list_is_refused(tmp_path: Path):
    output = checked("--output_dir", str(tmp_path), "--only", "99")
    assert output.returncode == 1 and "[99]" in output.stderr and "clusters 0 to" in output.stderr


@pytest.mark.exhaustive
@shaped
@pytest.mark.processes
def test_one_small_cluster(tmp_path: Path):
    plan, out = tmp_path / "plan.yaml", tmp_path / "out"
    plan.write_text(
        "- {hosts: 2, workers_per_host: 1, link: 200mbit, step_seconds: 0.04, parameter_bytes: 1000000}\n"
    )
    words = ["--output_dir", str(out), "--plan", str(plan)]
    quick = ["--seconds", "3", "--blocks", "1", "--steps", "3", "--force"]
    output = checked(*words, *quick)
    assert output.returncode == 0, output.stdout + output.stderr
    content = json.loads((out / "planner.json").read_text())
    (cluster,) = content["found"].values()
    rows = cluster["variants"]
    assert (
        cluster["auto"] in {row["variant"] for row in rows} - {"ddp_tuned", "allreduce+int4"}
        and content["auto_behind"] >= 0
    )
    gossip = {"complete", "ring", "aer", "aer+bf16", "aer+int8"}
    assert {row["variant"] for row in rows} == {"ddp_tuned", "allreduce+int4", *gossip}
    assert all(0.03 < row["measured"] < 2 and 0.03 < row["predicted"] < 2 for row in rows)
    assert content["cases"] == 7 and content["clusters"] == 1
    assert content["median_error"] <= content["worst_error"] < 3
    assert (out / "planner.png").read_bytes().startswith(b"\x89PNG")
    before = sorted((item, item.stat().st_mtime_ns) for item in out.rglob("bench.json"))
    shown = checked(*words, "--show")
    assert shown.returncode == 0 and "7 times on 1 clusters" in shown.stdout
    assert sorted((item, item.stat().st_mtime_ns) for item in out.rglob("bench.json")) == before
    assert not left_by_ended()
