"""The whole-job benchmark refuses bad flags before it downloads a model."""

import runpy
import sys

import pytest

from tests.launch.rig import needs_namespaces, needs_sshd
from tests.scripts.launches import ROOT


@needs_namespaces
@needs_sshd
@pytest.mark.parametrize(
    ("flag", "advice"), [("--steps=1", "at least 2"), ("--losses=0.1", "0.001 for 0.1 %")]
)
def test_a_bad_flag_is_refused(monkeypatch, capsys, flag, advice):
    monkeypatch.syspath_prepend(ROOT / "scripts")
    monkeypatch.setattr(sys, "argv", ["benchmark_job.py", flag])
    with pytest.raises(SystemExit):
        runpy.run_path(ROOT / "scripts/benchmark_job.py")["main"]()
    assert advice in capsys.readouterr().err
