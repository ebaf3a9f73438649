"""Calibrations from the command line: started here, and under a launcher."""

from __future__ import annotations

import subprocess
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from hf_decentral.errors import LaunchError, SettingsError
from hf_decentral.job.planner.iteration import SyncMethodSpec, simulate_step_breakdown
from hf_decentral.job.planner.measured import (
    ClusterProfile,
    MessageTiming,
    fit_link_estimate,
    read_cluster_file,
)
from hf_decentral.tools.bench import app
from hf_decentral.tools.bench.launch import RESULT_FILE_VARIABLE
from hf_decentral.topology import build
from tests.scripts.launches import begin, environment, finish, torchrun
from tests.tools.bench.hosts import left_by_ended, shaped
from tests.tools.bench.typed import run
from tests.warm import PYTHON

pytestmark = pytest.mark.timeout(300)
VERB = ["-m", "hf_decentral.cli", "calibrate"]
KINDS = ("bf16", "fp16", "int8", "int4")


def called(launcher: list[str], *words: str, code: int = 0) -> str:
    done = subprocess.run(
        [*launcher, *VERB, *words], capture_output=True, text=True, env=environment(), timeout=200
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def calibrated(launcher: list[str], file: Path, *words: str) -> tuple[ClusterProfile, str]:
    """What was written and what was told; this machine may be as busy as it likes."""
    output = called(launcher, "--force", "--out", str(file), *words)
    assert [item.name for item in file.parent.iterdir() if ".part" in item.name] == []
    assert f"written: {file}" in output
    content = read_cluster_file(file)
    assert "lacking" not in content.about  # its last part did not fail
    return content, output


@pytest.mark.exhaustive
@pytest.mark.processes
@shaped
def test_shaped_hosts_and_a_slow_worker(tmp_path: Path):
    """The link and the steps are so slow that a wait for a busy processor is small beside them.

    tests/job/planner/test_probe.py checks the estimate's accuracy, on a network with its own clock.
    """
    link, step, burst = 20e6, 0.25, 64 * 1024
    words = ["--hosts", "2", "--workers-per-host", "1", "--link", "20mbit", "--seconds", "8"]
    words += ["--step-seconds", "0.25", "--parameter-bytes", "2e6", "--slow-worker", "1", "--slowdown", "3"]
    result, output = calibrated([PYTHON], tmp_path / "cluster.json", *words)
    assert result.workers == 2 and result.hosts == (0, 1)
    timings = [MessageTiming(**row) for row in result.about["messages"]["link"]]
    assert all(8 * (row.bytes - burst) / link < row.low for row in timings)  # none can outrun the shaper
    # The two directions overlap. If they took turns, a message would need about twice the link's time.
    assert timings[-1].low < 1.75 * 8 * timings[-1].bytes / link
    rate = float(result.cluster.link.removesuffix("mbit")) * 1e6
    assert rate == pytest.approx(fit_link_estimate(timings, ()).bits_per_second)
    assert step <= result.cluster.distribution.mean < 3 * step
    assert set(result.cluster.slow) == {1} and "worker 1" in output
    assert 0.2 < result.work.forward_share < 0.6 and result.work.local_seconds > 0
    assert result.work.parameter_bytes == pytest.approx(2e6, rel=0.01) and len(result.work.pieces) == 16
    assert tuple(result.work.codings) == KINDS
    assert tuple(result.work.gradient_codings) == ("int8", "int4", "int2", "split", "int1", "subbit")
    assert len(result.work.shapes) == 16 and "allreduce+int1" in output
    assert result.about["backend"] == "gloo"
    # What it is for: both directions at once of 2 MB at that rate cannot be shorter than this.
    pairs = simulate_step_breakdown(result, SyncMethodSpec(build("ring", 2), order="awc", bucket_bytes=4e6))
    assert pairs.step_seconds >= 8 * result.work.parameter_bytes / rate
    assert not left_by_ended()


@pytest.mark.processes
def test_one_worker_that_is_disturbed(tmp_path: Path):
    file = tmp_path / "cluster.json"
    words = ["--hosts", "1", "--seconds", "2", "--step-seconds", "0.01", "--parameter-bytes", "0.1e6"]
    words += ["--jitter", "0.5", "--slowdown", "30"]  # far more than a busy machine adds to every step
    words += ["--seed", "4"]  # fast and slow steps mix, however few fit into the time
    output = called([PYTHON], "--out", str(file), *words, code=2)
    assert "LaunchError" in output and "worker 0" in output and "--force" in output
    assert "Traceback" not in output and not list(tmp_path.iterdir())
    result, output = calibrated([PYTHON], file, *words)
    assert "one worker: none to measure" in output and "disturbed: worker 0" in output
    assert result.workers == 1 and result.cluster.link == "none" and result.uncertainty.keys() == {"compute"}


@pytest.mark.exhaustive
@pytest.mark.processes
def test_a_kill_in_the_last_phase_keeps_the_earlier_results(tmp_path: Path):
    file = tmp_path / "cluster.json"
    words = ["--hosts=2", "--seconds=10", "--step-seconds=0.02", "--parameter-bytes=2e5", "--force"]
    run = begin([PYTHON, *VERB, *words, "--out", str(file)], file)
    until = time.monotonic() + 150
    while (worker := _second_worker(run.pid)) is None:
        assert run.poll() is None and time.monotonic() < until, file.with_suffix(".log").read_text()
        time.sleep(0.02)
    worker.kill()
    code, output = finish(run, file)
    assert code == 0 and "missing:" in output and "killed" in output, output
    content = read_cluster_file(file)
    assert (
        content.workers == 2 and content.work.local_seconds > 0 and content.work.message_overhead_seconds == 0
    )
    assert "killed" in content.about["lacking"]


def _second_worker(pid: int) -> psutil.Process | None:
    """Worker 1 of a calibration, once worker 0 has handed back its first result."""
    for process in psutil.Process(pid).children(recursive=True):
        with suppress(psutil.Error):
            own = process.environ()
            if own.get("RANK") == "1" and Path(own[RESULT_FILE_VARIABLE]).exists():
                return process
    return None


@pytest.mark.exhaustive
@pytest.mark.processes
def test_the_workers_of_a_launcher_with_a_named_model(tmp_path: Path):
    words = ["--model", "gpt2-nano", "--block-size", "8", "--batch-size", "1", "--seconds", "3"]
    result, output = calibrated(torchrun(2), tmp_path / "cluster.json", *words)
    assert result.workers == 2 and len(set(result.hosts)) == 1 and result.model == "gpt2-nano, 1 x 8"
    assert "one host: none to measure" in output and result.cluster.inside != "none"
    assert output.count("written:") == 1


@pytest.mark.parametrize(
    ("words", "kind", "told"),
    [
        (["--out", "missing/cluster.json"], SettingsError, "no folder"),
        (["--step-seconds", "0.005", "--hosts", "2", "--slow-worker", "2"], SettingsError, "from 0 to 1"),
        (["--link", "200mbit", "--rate-of", "9=50mbit"], SettingsError, "9=50mbit"),
        (["--model", "gpt2-tyny"], SettingsError, "'gpt2-tiny'"),
        (["--hosts", "200", "--model", "gpt2-xl"], LaunchError, "memory"),
        (["--seconds", "5", "--", "train.py"], LaunchError, "accelerate launch"),
        (["--batch-size", "5", "--", "train.py"], SettingsError, "--batch-size was given with a script"),
    ],
)
def test_what_is_refused_before_anything_starts(
    words: list[str], kind: type[Exception], told: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RANK", raising=False)
    with pytest.raises(kind) as caught:
        run("calibrate", words)
    assert told in str(caught.value)


def test_flags_that_contradict_the_launcher(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    for name, value in (("RANK", "0"), ("WORLD_SIZE", "2"), ("LOCAL_WORLD_SIZE", "2")):
        monkeypatch.setenv(name, value)
    with pytest.raises(LaunchError, match="a run of 2 workers"):
        run("calibrate", ["--hosts", "4"])


def test_help_explains_the_flags(capsys: pytest.CaptureFixture[str]):
    run("calibrate", ["--help"])
    output = capsys.readouterr().out
    assert "--step-seconds" in output and "WRITE_CLUSTER" in output and "--force" in output
    assert "--variants" not in output


def test_where_the_result_cannot_be_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    app.check_output_path(tmp_path / "cluster.json")
    with pytest.raises(SettingsError, match="it is a folder"):
        app.check_output_path(tmp_path)
    assert not list(tmp_path.iterdir())
    monkeypatch.setenv("GROUP_RANK", "1")  # another host writes nothing
    app.check_output_path(tmp_path / "missing" / "cluster.json")
