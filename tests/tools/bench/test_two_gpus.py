"""What ``doctor --two-gpus`` accepts. tests/virtual_gpu/test_launch.py trains with it."""

import math
import sys

import pytest

from hf_decentral.cli.doctor import DoctorCommand
from hf_decentral.errors import SettingsError
from hf_decentral.tools.bench import two_gpus
from hf_decentral.tools.bench.gpu_nodes import Ending, get_figures_path
from hf_decentral.tools.bench.two_gpus_report import RUNS, Outcome, Run, format_block, judge_ending

GOOD = {"checksum": 1, "first_loss": 7.0, "loss": 4.0, "distance": 0.0, "step_ms": 5.0, "peak_mib": 9.0}


@pytest.mark.parametrize(
    ("change", "status"),
    [
        ({}, "ok"),
        ({"checksum": 2}, "weights differ"),
        ({"loss": 7.0}, "began at 7.0000"),
        ({"loss": math.nan}, "began at 7.0000"),
        ({"distance": 0.1}, "at most 0.02"),
        ({"distance": math.nan}, "at most 0.02"),
        ({"distance": None}, "direct-full-stock is missing"),
    ],
)
def test_wrong_figures_show_in_the_block(change, status, tmp_path):
    run = Run("tunnel", "full", "plain")
    block = format_block([], {run: judge_ending(run, Ending([GOOD | change, GOOD]), tmp_path)})
    assert f"{status}\n" in block and f"{int(not change)} of 1 runs passed" in block


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({}, "sees no GPU"),
        ({"minutes": math.nan}, "nan"),
        ({"model": "resnet-50"}, "resnet-50"),
        ({"compile": True}, "--compile was given with --two-gpus"),
        ({"two_gpus": False, "minutes": 3}, "--minutes was given without --two-gpus"),
    ],
)
def test_bad_input_is_refused(flags, message, monkeypatch):
    monkeypatch.setattr("torch.cuda.device_count", lambda: 0)
    with pytest.raises(SettingsError, match=message):
        DoctorCommand(**{"two_gpus": True} | flags).run()


def test_runs_without_time_or_peft_say_so(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "peft", None)
    outcomes = dict(two_gpus.train_all(RUNS, "gpt2-nano", 0, tmp_path))
    assert all(("peft" if "lora" in run.job else "--minutes") in outcomes[run].status for run in RUNS)
    assert all(outcomes[run].has_failed != ("lora" in run.job) for run in RUNS)


@pytest.mark.parametrize(
    ("event", "has_signalled", "codes", "status"),
    [
        ("killed", True, [1, -9], "ok"),
        ("killed", False, [1, -9], "FAILED: why"),  # for lack of memory
        ("killed", True, [None, -9], "FAILED: a worker has not stopped; why"),
        ("interrupted", True, [130, 130], "ok"),
        ("interrupted", True, [None, 130], "FAILED: a worker has not stopped; why"),
    ],
)
def test_a_stopped_run_passes_only_if_all_workers_end(event, has_signalled, codes, status, tmp_path):
    run = Run("direct", "stopped", "int4", event)
    if has_signalled:
        get_figures_path(tmp_path, run.name, 1).touch()
    assert judge_ending(run, Ending((), "why", codes), tmp_path).status == status


def test_every_run_follows_its_reference_and_is_found_by_its_name():
    for index, run in enumerate(RUNS):
        assert Run.from_name(run.name) == run and run.reference in RUNS[: index + 1]


def test_ctrl_c_keeps_the_block(monkeypatch, capsys):
    def interrupt(*_):
        yield RUNS[0], Outcome("ok", GOOD)
        raise KeyboardInterrupt

    monkeypatch.setattr("torch.cuda.device_count", lambda: 2)
    monkeypatch.setattr(two_gpus, "train_all", interrupt)
    with pytest.raises(KeyboardInterrupt):
        DoctorCommand(two_gpus=True).run()
    assert f"1 of {len(RUNS)} runs passed" in capsys.readouterr().out
