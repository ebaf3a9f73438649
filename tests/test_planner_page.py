"""The examples of docs/planner.md run, and give the figures that the page shows."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from functools import partial
from pathlib import Path

import pytest
from typer.testing import CliRunner

from hf_decentral.cli.app import build_app
from hf_decentral.timing import Prediction
from hf_decentral.timing.planning import predict_scaling
from hf_decentral.timing.prices import STEP_RATIOS
from tests import warm

TEXT = (Path(__file__).resolve().parent.parent / "docs" / "planner.md").read_text(encoding="utf-8")
PYTHON = re.findall(r"```python\n(.*?)```", TEXT, flags=re.S)
*PLANS, CALIBRATION = re.findall(r"```bash\n(.*?)```", TEXT, flags=re.S)
COMMANDS = [line for block in PLANS for line in block.splitlines()]


def run(code: str) -> None:
    exec(compile(code, "docs/planner.md", "exec"), {"__name__": "page"})


def extract_facts(output: str) -> tuple[list[str], list[list[str]], list[str]]:
    """Return the recommended flags, each table row's name and figures, and all figures."""
    flags = re.findall(r"--(?:topology|averaging)\s+([\w+]+)", output)
    rows = re.findall(r"^([a-z][\w+]*) {2,}(\d.*)$", output, flags=re.M)
    figures = re.compile(r"\d+(?:[.,]\d+)*")
    return flags, [[name, *figures.findall(cells)] for name, cells in rows], sorted(figures.findall(output))


def test_its_python_runs() -> None:
    assert len(PYTHON) == 3  # the other two run below
    run(PYTHON[0])


@pytest.mark.parametrize("command", COMMANDS, ids=range(len(COMMANDS)))
def test_its_commands_run(command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With curves up to 16 workers, in a folder of its own."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        "hf_decentral.timing.planning.predict_scaling", partial(predict_scaling, max_hosts=16)
    )
    result = CliRunner().invoke(build_app(), shlex.split(command)[1:])
    assert result.exit_code == 0, result.output
    assert "recommended:" in result.output
    if command == COMMANDS[0]:
        shown = TEXT.split(f"{command}\n```")[1].split("```text\n")[1].split("```")[0]
        expected = extract_facts(shown)
        assert all(expected) and extract_facts(result.output) == expected


def test_its_steps_to_the_same_loss_are_those_that_count() -> None:
    for name, ratio in STEP_RATIOS.items():
        assert f"| `{name}` | {ratio.steps:g} | {ratio.spread} | {ratio.source} |\n" in TEXT


def test_its_keys_are_those_of_a_row() -> None:
    columns = TEXT.split("## What the columns mean")[1].split("## ")[0]
    keys = set(re.findall(r"`(\w+)`", columns)) & {*Prediction.__dataclass_fields__}
    assert keys == {*Prediction.__dataclass_fields__}


def test_its_exchanges(capsys: pytest.CaptureFixture[str]) -> None:
    run(PYTHON[1])
    # 31/16 and 7/4 of 260 MB at 25 Gbit/s, 3/2 at 160 inside a host; latencies are up to 2 ms of it.
    assert re.findall(r"(\d+) to (\d+) ms", capsys.readouterr().out) == [("163", "163"), ("20", "146")]


def test_its_steps(capsys: pytest.CaptureFixture[str]) -> None:
    run(PYTHON[2])
    result = dict(re.findall(r"(\w+) ([\d.]+)", capsys.readouterr().out))
    assert set(result) == {"complete", "ring", "barrier"}
    for name, text in {"complete": 1.26, "ring": 1.18, "barrier": 1.86}.items():
        assert float(result[name]) == pytest.approx(text, rel=0.05) and f"{text} s" in TEXT


def test_its_calibration_writes_the_keys_that_it_names(tmp_path: Path) -> None:
    for command in CALIBRATION.splitlines():
        words = [warm.PYTHON, "-m", "hf_decentral.cli", *shlex.split(command)[1:]]
        results = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, timeout=150)
        assert results.returncode == 0, results.stdout + results.stderr
    assert "recommended:" in results.stdout
    content = json.loads((tmp_path / "cluster.json").read_text(encoding="utf-8"))
    named = re.findall(r"`((?:cluster|work|about)\.(?!json)\w+)`", TEXT)
    assert len(named) > 15
    for name in named:
        part, key = name.split(".")
        assert key in content[part], name
