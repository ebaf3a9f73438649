"""The curves of the algorithms can be drawn."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from tests.warm import PYTHON

pytestmark = pytest.mark.processes

SCRIPT = Path(__file__).parents[2] / "docsite" / "draw_algorithms.py"


def draw(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [PYTHON, str(SCRIPT), *words],
        env={**os.environ, "OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=120,
    )


def test_small_pictures_of_two_algorithms(tmp_path: Path):
    output = draw(
        "--only", "dpsgd", "slowmo", "--problem", "logistic", "--steps", "20", "--output-dir", str(tmp_path)
    )
    assert output.returncode == 0, output.stderr
    for name in ("dpsgd.png", "slowmo.png"):
        picture = (tmp_path / name).read_bytes()
        assert picture.startswith(b"\x89PNG") and 4_000 < len(picture) < 40_000
    assert sorted(os.listdir(tmp_path)) == ["dpsgd.png", "slowmo.png"]
    assert (tmp_path / "dpsgd.png").read_bytes() != (tmp_path / "slowmo.png").read_bytes()


def test_a_misspelt_name_is_refused():
    output = draw("--only", "slomo")
    assert output.returncode == 2 and "slowmo" in output.stderr
