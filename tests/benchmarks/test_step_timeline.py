"""A step's timeline can be measured and drawn."""

import re
import subprocess

import pytest

from tests.scripts.launches import ROOT, environment
from tests.tools.bench.hosts import shaped
from tests.warm import PYTHON

pytestmark = pytest.mark.processes


@pytest.mark.exhaustive
@shaped
def test_milestones_come_in_order_and_are_drawn(tmp_path):
    plot = tmp_path / "timeline.png"
    script = ROOT / "benchmarks" / "step_timeline.py"
    command = [PYTHON, str(script), "--hosts=2", "--link=1gbit", "--steps=1", f"--plot={plot}"]
    done = subprocess.run(command, capture_output=True, text=True, env=environment(), timeout=240)
    assert done.returncode == 0, done.stderr
    times = {name: int(ms) for ms, name in re.findall(r"(\d+) ms  (.+)", done.stdout)}
    assert 200 < times["first chunk sent"] <= times["last chunk decoded"]  # forward sleeps 200 ms
    assert 600 <= times["backward ends"] <= times["last chunk decoded"] <= times["optimizer ends"]
    assert plot.read_bytes().startswith(b"\x89PNG")
