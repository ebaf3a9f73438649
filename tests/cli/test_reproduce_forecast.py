"""What a dry run tells somebody who is about to rent a cluster: the gain, and what would stop the runs."""

import json
import re
import shlex
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from hf_decentral.cli.app import build_app
from tests.cli.reproduce_command import in_empty_folder, reproduce  # noqa: F401

GUIDE = Path(__file__).resolve().parents[2] / "docs/guides/reproducing.md"


def read_gains(output):
    return dict(re.findall(r"^# Gain of (\S+): its steps are ([\d.]+) times", output, re.M))


def test_the_hours_and_the_gain_are_those_of_the_plan_command():
    output = reproduce("gpt2 --size paper --link 25gbit --dry-run")
    assert "25gbit between the machines (from --link)" in output and "Short trial" not in output
    plan = shlex.split(re.search("hf-decentral (plan .*)", output)[1])
    plan += ["--topology=aer", "--averaging=plain", "--json=plan.json"]
    CliRunner().invoke(build_app("plan"), plan, catch_exceptions=False)
    hours = {row["topology"]: row["hours"] for row in json.loads(Path("plan.json").read_text())["rows"]}
    for name in ("allreduce", "aer"):
        assert f"# {name}: about {hours[name]:.1f} hours" in output
    assert read_gains(output)["aer"] == f"{hours['allreduce'] / hours['aer']:.2f}"


@pytest.mark.slow
def test_the_guides_table_is_what_the_dry_runs_print():
    rows = re.findall(r"^\| `(\w+)` \| (\d+) Gbit/s \| (.*) \|$", GUIDE.read_text(), re.M)
    assert rows
    for task, gigabits, cells in rows:
        output = reproduce(f"{task} --size paper --link {gigabits}gbit --variants allreduce,aer --dry-run")
        hours = re.findall(r"^# (?:allreduce|aer): about (\S+) hours", output, re.M)
        assert cells.split(" | ") == [*hours, *read_gains(output).values()]


def test_a_short_trial_gets_no_invented_loss():
    output = reproduce("gpt2 --size paper --steps 2000 --dry-run")
    assert "100gbit between the machines (assumed" in output
    assert "no measured result for this length, which is 0.33 %" in output and "above the 2.8626" in output
    assert "times as many for DDP's loss (from runs of small models)" in output


def test_runs_on_cpus_get_no_hours_of_gpus(monkeypatch):
    monkeypatch.setattr("torch.cuda.device_count", lambda: 0)
    output = reproduce("gpt2 --size paper --hosts 1 --dry-run")
    assert "aer: no estimate of the time" in output and not read_gains(output)


def test_all_obstacles_are_named_at_once(monkeypatch, tmp_path):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "datasets")
    monkeypatch.setattr("torch.cuda.device_count", lambda: 2)
    monkeypatch.setattr("torch.cuda.get_device_properties", lambda _: SimpleNamespace(total_memory=16e9))
    monkeypatch.setenv("PATH", "")
    monkeypatch.delenv("CC", raising=False)
    Path("taken").touch()
    command = "gpt2 --size paper --dry-run --output-dir taken/out -- --cache_dir cache --dropout 2"
    downloads = ["dataset 'Skylion007/openwebtext'", "tokenizer 'gpt2'"]
    others = [
        "taken' is not a folder",
        "2 GPU(s), and each host needs 4",
        "only 16 GB",
        "no C compiler",
        "--dropout",
    ]
    failures = "".join(re.findall("would fail.*", reproduce(command)))
    assert [problem for problem in (*downloads, *others) if problem not in failures] == []

    Path("hub/models--gpt2").mkdir(parents=True)
    Path("datasets/Skylion007___openwebtext").mkdir(parents=True)
    output = reproduce(f"--submit {command}")
    assert "not in the cache" not in output and "has no sbatch" in output
