"""What docs/methods/algorithms.md shows of the simulator runs as it stands there."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest
from typer.testing import CliRunner

from hf_decentral.cli.app import build_app
from hf_decentral.tools.simulator import plots
from tests.manual import read_page
from tests.tools.simulator.digits import DIGITS, needs_digits

TEXT = read_page("methods/algorithms.md").partition("\n## The simulator")[2]
PYTHON = re.findall(r"```python\n(.*?)```", TEXT, flags=re.S)
COMMANDS = [
    line
    for block in re.findall(r"```bash\n(.*?)```", TEXT, flags=re.S)
    for line in block.replace("\\\n", " ").splitlines()
]


@pytest.mark.parametrize("code", PYTHON, ids=range(len(PYTHON)))
def test_its_python_runs(code: str) -> None:
    exec(compile(code, "docs/methods/algorithms.md", "exec"), {"__name__": "page"})


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [pytest.param(line, marks=[needs_digits] if "mnist" in line else []) for line in COMMANDS],
    ids=range(len(COMMANDS)),
)
def test_its_commands_run(command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With few steps, one seed and one x axis: the flags are tested here, what comes out elsewhere."""
    axis = "time" if "--compute" in command else "bytes" if "--link" in command else "steps"
    monkeypatch.setattr(plots, "X_AXES", [each for each in plots.X_AXES if each.name == axis])
    words = shlex.split(command)[1:]
    if words[0] == "simulate":
        few = ["--steps", "2", "--seeds", "1", "--workers", "4", "--output-dir", str(tmp_path)]
        monkeypatch.setenv("HF_DECENTRAL_MNIST", str(DIGITS))
        words += few
    result = CliRunner().invoke(build_app(), words)
    assert result.exit_code == 0, result.output
    assert words[0] != "simulate" or (tmp_path / f"loss_{axis}.png").is_file()
