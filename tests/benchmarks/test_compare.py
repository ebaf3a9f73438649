"""The scripts that measure: every kind of run, very short."""

from __future__ import annotations

import importlib
import json
import os
import subprocess
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from hf_decentral.errors import SettingsError
from tests.scripts.launches import torchrun
from tests.warm import PYTHON

ROOT = Path(__file__).resolve().parent.parent.parent
PLAN = """
- &small {method: allreduce, lr: 1e-3, steps: 10, layers: 1, width: 32, block: 16, contexts: 8}
- {<<: *small, method: [dadamw, accumadamw], topology: aer}
- {<<: *small, method: dadamw, topology: ring, complete_steps: 3, embedding_scale: 4}
- {<<: *small, gradients: int4}
- {<<: *small, method: dadamw, topology: "then(aer, 5, allreduce)"}
"""


def compared(folder: Path, *words: str) -> str:
    script = [
        PYTHON,
        str(ROOT / "benchmarks" / "compare_quality.py"),
        "--output_dir",
        str(folder),
        *words,
    ]
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "COLUMNS": "200"}
    done = subprocess.run(script, capture_output=True, text=True, env=environment, timeout=300)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.exhaustive
@pytest.mark.processes
def test_a_plan_becomes_a_table(tmp_path: Path) -> None:
    (tmp_path / "plan.yaml").write_text(PLAN)
    out = compared(tmp_path / "found", "--plan", str(tmp_path / "plan.yaml"), "--jobs", "2")
    results = [json.loads(path.read_text()) for path in (tmp_path / "found").glob("*.json")]
    assert len(results) == 6
    assert all(4 < run["val_loss"] < 9 for run in results)
    assert {run["tokens"] for run in results} == {10 * 4 * 2 * 16}
    shared = [run["method"] == "allreduce" or "allreduce" in run["topology"] for run in results]
    assert [run["consensus_distance"] < 1e-9 for run in results] == shared
    assert all(run["sent_bytes"] > 0 for run in results if run["method"] != "allreduce")
    assert all(
        word in out for word in ("allreduce", "dadamw", "accumadamw", "val loss", "to All-Reduce's loss")
    )
    assert compared(tmp_path / "found") == out  # only printed, from the files


def script(name="compare_quality") -> ModuleType:
    sys.path.insert(0, str(ROOT / "benchmarks"))
    try:
        return importlib.import_module(name)
    finally:
        sys.path.pop(0)


def test_steps_to_the_loss_of_the_best_all_reduce() -> None:
    def result(method: str, seed: int, *losses: float) -> dict[str, Any]:
        curve = [{"step": 10 * k, "val_loss": loss} for k, loss in enumerate(losses, 1)]
        return {"method": method, "seed": seed, "val_loss": losses[-1], "curve": curve}

    worse = [result("allreduce", seed, 6.0, 5.0) for seed in (0, 1)]
    best = [result("allreduce", 0, 5.0, 4.0), result("allreduce", 1, 5.0, 4.2)]
    gossip = [result("dadamw", 0, 5.0, 3.0), result("dadamw", 1, 5.0, 3.4)]
    compare = script()
    (losses,) = compare.find_baselines([worse, best, gossip]).values()
    assert losses == {0: 4.0, 1: 4.2}
    messages = [compare.format_steps_to_baseline(results, losses) for results in (worse, best, gossip)]
    assert messages == ["–", "20", "15"]
    assert compare.format_steps_to_baseline(gossip, {}) == "–"  # no run to compare with


def test_a_shipped_plan_can_be_read() -> None:
    runs = script().expand_plan(script().read_plan(ROOT / "benchmarks" / "plans" / "short_runs.yaml"))
    assert {run.method for run in runs} == {"allreduce", "dadamw", "accumadamw"}
    assert len({run.name for run in runs}) == len(runs)


def test_a_plan_is_read_like_other_configuration_files(tmp_path: Path) -> None:
    plan, path = [{"method": "allreduce", "lr": 0.001}], tmp_path / "plan.json"
    path.write_text(json.dumps(plan, indent="\t"), encoding="utf-16")
    assert script().read_plan(path) == plan
    for text in ("", "method: allreduce", "[1]", "[{"):
        path.write_text(text)
        with pytest.raises(SettingsError, match=r"plan\.json"):
            script().read_plan(path)


@pytest.mark.ci_cells("time")
@pytest.mark.processes
@pytest.mark.parametrize(
    ("words", "key"),
    [
        (("--variants", "local", "ddp", "ring", "--apart", "--model", "gpt2-nano"), "ratio_to_ddp"),
        (("--variants", "ddp,ring", "--memory", "--memory_mb", "80"), "memory_above_local"),
    ],
    ids=["time", "memory"],
)
def test_the_benchmark_under_a_launcher(tmp_path: Path, words: tuple[str, ...], key: str) -> None:
    file = tmp_path / "step.json"
    script = ["-m", "hf_decentral.cli", "bench", *words, "--json", str(file)]
    small = ["--blocks", "2", "--steps", "1", "--block_size", "8"]
    launch = torchrun(2)
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    done = subprocess.run([*launch, *script, *small], capture_output=True, text=True, env=environment)
    assert done.returncode == 0, done.stderr
    result = json.loads(file.read_text())
    assert result["workers"] == 2
    case = result["cases"][-1]
    assert case["variant"] == "ring"
    assert case[key] > 0
    if key == "memory_above_local":  # the send buffer, and one neighbour's receive buffer
        assert case[key] == pytest.approx(2, abs=0.2)
    else:
        assert case["sent_bytes"] > 0.9 * result["parameter_bytes"]
