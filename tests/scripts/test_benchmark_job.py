"""The benchmarks of whole jobs and of evaluations refuse bad flags before they load a model."""

import runpy
import sys

import pytest

from tests.launch.rig import needs_namespaces, needs_sshd
from tests.scripts.launches import ROOT


@needs_namespaces
@needs_sshd
@pytest.mark.parametrize(
    ("flag", "advice"),
    [("--steps=1", "at least 2"), ("--losses=0.1", "0.001 for 0.1 %"), ("--sleep_scale=0", "above 0")],
)
def test_a_bad_flag_is_refused(monkeypatch, capsys, flag, advice):
    monkeypatch.syspath_prepend(ROOT / "scripts")
    monkeypatch.setattr(sys, "argv", ["benchmark_job.py", flag])
    with pytest.raises(SystemExit):
        runpy.run_path(f"{ROOT}/scripts/benchmark_job.py")["main"]()
    assert advice in capsys.readouterr().err


@pytest.mark.parametrize(("flag", "advice"), [("--repeats=0", "at least 1"), ("--sleep=-1", "at least 0")])
def test_the_evaluations_benchmark_refuses_a_bad_flag(monkeypatch, capsys, flag, advice):
    monkeypatch.setattr(sys, "argv", ["evaluation_time.py", flag])
    with pytest.raises(SystemExit):
        runpy.run_path(f"{ROOT}/scripts/maintenance/evaluation_time.py")["main"]()
    assert advice in capsys.readouterr().err
