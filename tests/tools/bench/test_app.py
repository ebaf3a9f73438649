"""The benchmark from the command line: short, on shaped hosts and on loopback, well fed and badly."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from pathlib import Path

import psutil
import pytest

from hf_decentral.errors import DecentralizedError, LaunchError, SettingsError
from tests.launch.rig import wait_until
from tests.tools.bench.hosts import left_by, shaped
from tests.tools.bench.result_keys import KEYS
from tests.tools.bench.typed import run
from tests.warm import PYTHON, find_fork

ROOT = Path(__file__).resolve().parents[3]
SCRIPT = [PYTHON, "-m", "hf_decentral.cli", "bench"]
VERB = [PYTHON, "-m", "hf_decentral.cli", "bench"]
SHORT = ["--step-seconds", "0.005", "--parameter-bytes", "2e5", "--steps", "2", "--blocks", "2"]


def environment(**more: str) -> dict[str, str]:
    dropped = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK")
    return {**{name: value for name, value in os.environ.items() if name not in dropped}, **more}


def measured(words: list[str], file: Path) -> tuple[dict, str]:
    """The result that a benchmark wrote, and what it printed."""
    words = [*words, "--json", str(file)]
    done = subprocess.run(
        words, cwd=file.parent, capture_output=True, text=True, env=environment(), timeout=240
    )
    assert done.returncode == 0, done.stderr
    return json.loads(file.read_text()), done.stdout


@pytest.mark.processes
@shaped
def test_on_shaped_hosts_without_the_rival(tmp_path: Path):
    (tmp_path / "decent_dp").mkdir()
    (tmp_path / "decent_dp" / "__init__.py").write_text("raise ImportError")  # in the workers' folder
    words = [*SCRIPT, *SHORT, "--hosts", "2", "--workers-per-host", "1", "--link", "200mbit"]
    variants = "none,ddp,one_peer_exponential,decent_dp:complete"
    result, output = measured([*words, "--variants", variants], tmp_path / "step.json")
    none, ddp, ours = result["cases"]
    assert [case["variant"] for case in result["cases"]] == ["none", "ddp", "one_peer_exponential"]
    assert all(set(case) == KEYS for case in result["cases"])
    assert none["step_seconds"] >= 0.005
    assert none["ratio_to_limit"] == none["ratio_to_compute"] == ddp["ratio_to_ddp"] == 1.0
    assert none["sent_bytes"] < 20_000 < 190_000 < ddp["sent_bytes"]
    # The parameters with their framing, 1514 bytes for 1448.
    assert 1.04 < ours["sent_bytes"] / result["parameter_bytes"] < 1.15
    assert ours["extra_memory_bytes"] is not None
    assert all(case["waited_seconds"] >= 0 for case in result["cases"])
    assert "--ignore-requires-python decent-dp" in result["left_out"]["decent_dp:complete"]
    assert "left out: decent_dp:complete" in output and "one_peer_exponential" in output
    assert not [name for name in os.listdir(tmp_path) if ".part" in name]


@pytest.mark.processes
def test_time_only_reports_no_memory(tmp_path: Path):
    words = [*VERB, *SHORT, "--hosts", "2", "--variants", "ddp_powersgd:2", "--time-only"]
    _, case = measured(words, tmp_path / "step.json")[0]["cases"]
    assert set(case) == KEYS and case["extra_memory_bytes"] is None and case["step_seconds"] >= 0.005
    with pytest.raises(SettingsError, match="--time-only"):
        run("bench", ["--memory", "--time-only"])


@pytest.mark.exhaustive
@pytest.mark.processes
def test_on_loopback_with_everything(tmp_path: Path):
    words = [*VERB, "--hosts", "2", "--workers_per_host", "1", "--model", "gpt2-nano", "--block_size", "8"]
    words += ["--warmup", "0", "--steps", "1", "--blocks", "1", "--variants", "ddp_tuned,ring,decent_dp:aer"]
    words += ["--png", str(tmp_path / "step.png"), "--profile", str(tmp_path / "traces")]
    result, _ = measured(words, tmp_path / "step.json")
    none, tuned, ring = result["cases"]
    assert tuned["bucket"] in tuned["tried_seconds"]
    assert none["ratio_to_ddp"] is None  # plain ddp was not asked for
    assert ring["ratio_to_limit"] == ring["ratio_to_compute"]
    assert ring["sent_bytes"] > 0.9 * result["parameter_bytes"]
    assert "ZeroDivisionError" in result["left_out"]["decent_dp:aer"]  # theirs needs hosts of several workers
    assert (tmp_path / "step.png").read_bytes().startswith(b"\x89PNG")
    assert sorted(os.listdir(tmp_path / "traces")) == ["ddp_tuned.json", "none.json", "ring.json"]
    assert json.loads((tmp_path / "traces" / "ring.json").read_text())["traceEvents"]


@pytest.mark.processes
@shaped
def test_an_interrupted_benchmark_leaves_nothing(tmp_path: Path):
    (tmp_path / "temporary").mkdir()
    words = [
        *SCRIPT,
        *SHORT,
        "--hosts",
        "2",
        "--link",
        "200mbit",
        "--blocks",
        "100000",
        "--variants",
        "ddp,ring",
    ]
    words += ["--json", str(tmp_path / "found" / "step.json")]
    with (tmp_path / "log").open("w") as log:
        front = subprocess.Popen(
            words, stdout=log, stderr=log, env=environment(TMPDIR=str(tmp_path / "temporary")),
            start_new_session=True,
        )  # fmt: skip
    until = time.monotonic() + 120
    pid = wait_until(lambda: find_fork(front.pid)).pid  # the hosts are named for it
    port = Path(f"/sys/class/net/hfd{pid}p0/statistics/rx_bytes")
    while not port.exists() or int(port.read_text()) < 2_000_000:  # in the middle of it
        assert time.monotonic() < until and front.poll() is None, (tmp_path / "log").read_text()
        time.sleep(0.1)
    workers = [item for item in psutil.Process(front.pid).children() if "hf_decentral.cli" in item.cmdline()]
    assert len(workers) == 2
    workers += [find_fork(worker.pid) for worker in workers]
    front.send_signal(signal.SIGINT)
    assert front.wait(60) == 130
    assert not [worker for worker in workers if worker.is_running()]
    assert not left_by(pid)
    assert not os.listdir(tmp_path / "found")
    left = [name for name in os.listdir(tmp_path / "temporary") if not name.startswith("torchinductor_")]
    assert not left  # but for the cache that torch keeps for everybody
    assert "Traceback" not in (tmp_path / "log").read_text()


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["--variants", "ddp,rign"], "ring"),
        (["--link", "quick"], "200mbit"),
        (["--link", "none", "--rate-of", "1=5mbit"], "--link"),
        (["--model", "gpt3"], "gpt2"),
        (["--step-seconds", "0.005", "--slow-worker", "4"], "from 0 to 3"),
    ],
)
def test_invalid_settings_are_refused_before_workers_start(
    words: list[str], told: str, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.delenv("RANK", raising=False)
    with pytest.raises(SettingsError, match=told):
        run("bench", words)


def test_more_workers_than_memory(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("RANK", raising=False)
    with pytest.raises(LaunchError, match="2000 workers need about"):
        run(
            "bench",
            ["--hosts=200", "--workers-per-host=10", "--step-seconds=0.005", "--parameter-bytes=5e9"],
        )


def test_an_unwritable_output_is_refused_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("RANK", raising=False)
    with pytest.raises(DecentralizedError, match="cannot be written"):
        run("bench", ["--step-seconds", "0.005", "--json", str(tmp_path)])


def test_flags_that_contradict_the_launcher(monkeypatch: pytest.MonkeyPatch):
    for name, value in (("RANK", "0"), ("WORLD_SIZE", "2"), ("LOCAL_WORLD_SIZE", "2")):
        monkeypatch.setenv(name, value)
    with pytest.raises(LaunchError, match="a run of 2 workers"):
        run("bench", ["--hosts", "4"])


@pytest.mark.processes
def test_errors_have_no_traceback():
    done = subprocess.run(
        [*SCRIPT, "--link", "quick"], capture_output=True, text=True, env=environment(), timeout=120
    )
    assert done.returncode == 2
    assert done.stderr.startswith("SettingsError: 'quick' was given")
    assert "Traceback" not in done.stderr


@pytest.mark.processes
def test_help_explains_the_flags():
    done = subprocess.run([*VERB, "--help"], capture_output=True, text=True, env=environment(), timeout=120)
    assert done.returncode == 0
    assert (
        "200mbit" in done.stdout and "--step-seconds" in done.stdout and "--workers-per-host" in done.stdout
    )


@pytest.mark.exhaustive
@pytest.mark.processes
def test_accumadam_is_compared_with_adamw_and_the_rival(tmp_path: Path):
    variants = "decent_dp:complete,complete,complete+unfused"
    words = [*VERB, *SHORT, "--hosts", "2", "--accumadam", "--time-only", "--variants", variants]
    none, rival, *ours = measured(words, tmp_path / "result.json")[0]["cases"]
    assert none["update_ratio_to_adamw"] == rival["update_ratio_to_decent_dp"] == 1
    assert rival["ratio_to_decent_dp"] == 1
    assert [len(case["update_seconds_by_block"]) for case in ours] == [2, 2]
    assert all(0 < case["update_seconds"] < case["step_seconds"] for case in (none, rival, *ours))


@pytest.mark.parametrize(
    "words", [["--variants", "aer+unfused"], ["--variants", "aer+short"], ["--accumadam", "--memory"]]
)
def test_accumadam_with_flags_that_do_not_fit(words):
    with pytest.raises(SettingsError, match="--accumadam"):
        run("bench", words)
