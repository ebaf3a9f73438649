"""``hf-decentral demo`` with real launches, small; and the report of what it left."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path
from typing import Any

import psutil
import pytest

from hf_decentral.cli import demo, report
from hf_decentral.errors import DataError, LaunchError, SettingsError
from hf_decentral.tools.experiments.catalog import find_bundled_file
from hf_decentral.tools.experiments.compare import (
    add_time_to_baseline_loss,
    describe_methods_vs_baseline,
    time_to_loss,
)
from hf_decentral.tools.experiments.launchers import LocalLauncher
from hf_decentral.tools.experiments.report import MethodComparison
from hf_decentral.tools.experiments.results import FinishedRun, MethodRuns, read_last_step, read_run
from hf_decentral.tools.experiments.tables import build_comparison_table
from tests.warm import PYTHON

FOLDERS = ("allreduce", "allreduce_bf16", "allreduce_int4", "gossip", "alone")
NAMES = ("one machine", "DDP", "DDP with the bf16 hook", "4-bit compression", "gossip with AccumAdam")
KEYS = {
    "topology",
    "optim",
    "workers",
    "steps",
    "tokens",
    "val_loss",
    "step_seconds",
    "consensus_distance",
    "sent_bytes",
    "seconds_to_baseline_loss",
}


# The demo with a smaller model. Other tests here start the real one.
SMALL_DEMO = """
from hf_decentral.cli import main
from hf_decentral.tools.experiments.catalog import TASKS
TASKS["gpt2"].sizes["tiny-untuned"].flags.update(n_layer=1, n_embd=32, tokenizer="bpe:300", eval_contexts=16)
main()
"""


def words(verb: str, *more: str | Path) -> list[str]:
    return [PYTHON, "-m", "hf_decentral.cli", verb, *map(str, more)]


def run_cli(*more: str | Path) -> subprocess.CompletedProcess[str]:
    # Settings of the caller must not change what the demo shows.
    environment = {**os.environ, "COLUMNS": "200", "DECENTRAL_TOPOLOGY": "ring", "OMP_NUM_THREADS": "1"}
    command = [PYTHON, "-c", SMALL_DEMO, *map(str, more)]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=280)


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The output of a demo of 13 steps with 2 workers."""
    output = tmp_path_factory.mktemp("demo")
    size = ("--steps", "13", "--workers", "2")
    text = run_cli("demo", *size, "--output-dir", output, "--json", output / "demo.json")
    assert text.returncode == 0, text.stdout + text.stderr
    shaped = os.geteuid() == 0 and shutil.which("ip") and shutil.which("tc")
    assert "network of 100mbit" in text.stdout or (not shaped and "Times are computed" in text.stdout)
    table = [line.split("│") for line in text.stdout.splitlines() if line.startswith("│")]
    assert tuple(cells[1].strip() for cells in table) == NAMES
    verdict = json.loads((output / "demo.json").read_text())["verdict"]
    assert [text.stdout.count(sentence) for sentence in verdict] == [1] * len(verdict)
    is_disturbed = "No speedup is stated, since other processes" in text.stdout  # on a busy machine
    assert ("1.00" in [cells[3].strip() for cells in table]) != is_disturbed
    return output


@pytest.mark.exhaustive
@pytest.mark.processes
def test_all_runs_are_reported_with_the_same_keys(finished: Path):
    runs = json.loads((finished / "demo.json").read_text())["runs"]
    assert runs[3]["topology"] not in ("allreduce", "auto")  # it has chosen by the speed of these cores
    assert [(run["topology"], run["averaging"]) for run in (*runs[:3], runs[4])] == [
        ("allreduce", "plain"),
        ("allreduce", "bf16"),
        ("allreduce", "int4"),
        ("allreduce", "plain"),
    ]
    assert [run["optim"] for run in runs] == ["adamw", "adamw", "adamw", "accumadamw", "adamw"]
    assert [run["workers"] for run in runs] == [2, 2, 2, 2, 1]
    assert [run["sent_bytes"] > 0 for run in runs] == [True, True, True, True, False]
    assert runs[1]["sent_bytes"] == runs[0]["sent_bytes"] / 2
    for run in runs:
        assert run.keys() >= KEYS
        assert run["steps"] == 13
        assert run["val_loss"] > 0
        assert run["tokens"] == 13 * 32 * 64
    assert [run["settings"]["step_scale"] for run in runs] == [None] * 5
    own = {"topology", "averaging", "optim", "horizon", "output_dir"}
    settings = [{k: v for k, v in run["settings"].items() if k not in own} for run in runs]
    assert settings[0] == settings[1] == settings[2] == settings[3]
    assert 0 < runs[0]["seconds_to_baseline_loss"] <= runs[0]["seconds"]
    assert settings[4] == settings[0] | {"batch_size": 32, "hosts": settings[4]["hosts"]}
    assert 0 < runs[4]["seconds_to_one_machine_loss"] <= runs[4]["seconds"]
    assert [run["consensus_distance"] for run in runs[:3]] == [0, 0, 0]
    assert runs[3]["consensus_distance"] > 0
    assert runs[0]["waited_seconds"] is None  # not measured
    for run, folder in zip(runs, FOLDERS, strict=True):
        saved = json.loads((finished / folder / "summary.json").read_text())
        assert run.get("measured_seconds", run["seconds"]) == saved["seconds"]
        assert all(run[key] == saved[key] for key in saved.keys() - {"format_version"} if "second" not in key)


def run(label: str, losses: list[float], **summary: Any) -> FinishedRun:
    """A run that was validated every 10 seconds."""
    metrics = [{"seconds": 10.0 * k, "tokens": k, "val_loss": loss} for k, loss in enumerate(losses, 1)]
    return FinishedRun(label, {**metrics[-1], **summary}, metrics)


@pytest.mark.parametrize(
    ("loss", "seconds"), [(6.0, 10.0), (5.0, 10.0), (4.5, 15.0), (4.0, 20.0), (3.75, 35.0), (3.0, None)]
)
def test_when_a_loss_was_reached(loss: float, seconds: float | None):
    times, losses = [10.0, 20.0, 30.0, 40.0], [5.0, 4.0, 4.0, 3.5]
    assert time_to_loss(times, losses, loss) == seconds


def test_the_verdict_compares_finished_runs():
    runs = [
        run("base", [6.0, 5.0, 4.0], steps=3),
        run("late", [7.0, 6.0, 5.0, 4.0]),
        run("worse", [6.0, 5.0, 4.2]),
        run("level", [5.0, 4.0003]),
        run("better", [3.9, 3.5, 3.0], steps=9),
    ]
    methods = [MethodRuns([each]) for each in runs]
    add_time_to_baseline_loss(methods)
    assert [run.summary["seconds_to_baseline_loss"] for run in runs] == [30.0, 40.0, None, None, 10.0]
    assert describe_methods_vs_baseline(methods) == [
        "better ends 25.0 % below base's loss in the same time, with 9 steps instead of 3",
        "level ends level with base (+0.01 % in loss) in 20 s instead of 30 s",
        "late ends level with base (+0.00 % in loss) in 40 s instead of 30 s",
        "worse ends 5.0 % above base's loss in the same time",
    ]
    assert describe_methods_vs_baseline(methods[:1]) == []
    assert [column._cells[1].plain for column in build_comparison_table(methods).columns] == [
        *("  against the baseline", "", "level", "+5.0 %", "level", "-25.0 %")
    ]


@pytest.mark.exhaustive
@pytest.mark.processes
def test_the_picture_is_one(finished: Path):
    assert (finished / "demo.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.exhaustive
@pytest.mark.processes
def test_the_models_load(finished: Path):
    from transformers import GPT2LMHeadModel

    for topology in FOLDERS:
        assert GPT2LMHeadModel.from_pretrained(finished / topology / "model").num_parameters() > 0


@pytest.mark.exhaustive
@pytest.mark.processes
def test_report_reads_the_same_runs(finished: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    folders = [finished / topology for topology in FOLDERS]
    report.ReportCommand(folders, png=tmp_path / "a.png").run()
    output = capsys.readouterr().out
    assert all(word in output for word in (*FOLDERS, "learning rate", "validation loss"))
    report.ReportCommand([finished], json=tmp_path / "a.json").run()
    assert json.loads((tmp_path / "a.json").read_text()) == json.loads((finished / "demo.json").read_text())
    assert (tmp_path / "a.png").stat().st_size > 5000


@pytest.mark.exhaustive
@pytest.mark.processes
def test_a_run_that_fails_is_reported_with_its_own_words(tmp_path: Path):
    before = tmp_path / "allreduce" / "checkpoints" / "step_00000001"
    before.mkdir(parents=True)
    (before / "decentral.json").write_text("{}")  # which the script will not write over
    output = run_cli("demo", "--steps", "2", "--workers", "2", "--output-dir", tmp_path)
    assert output.returncode == 2
    assert "CheckpointError" in output.stderr
    assert "hf-decentral doctor" in output.stderr
    assert "Traceback" not in output.stderr


@pytest.mark.exhaustive
@pytest.mark.processes
def test_ctrl_c_leaves_no_process_behind(tmp_path: Path):
    more = ("--steps", "100000", "--workers", "2", "--output-dir", str(tmp_path))
    process = subprocess.Popen(
        words("demo", *more),
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    started: list[psutil.Process] = []
    until = time.monotonic() + 200
    while time.monotonic() < until and process.poll() is None:
        started = psutil.Process(process.pid).children(recursive=True)
        if (tmp_path / "allreduce" / "metrics.jsonl").is_file() and len(started) >= 2:
            break
        time.sleep(0.2)
    assert len(started) >= 2, "the workers did not start"
    process.send_signal(signal.SIGINT)
    output = process.communicate(timeout=60)[1]
    assert process.returncode == 130
    assert "Traceback" not in output
    assert psutil.wait_procs(started, timeout=10)[1] == []


def test_nonsense_is_refused(tmp_path: Path):
    for flag in ("steps", "seconds", "workers", "seed"):
        with pytest.raises(SettingsError, match=f"--{flag}"):
            demo.DemoCommand(**{flag: -1}, output_dir=tmp_path / "never").run()
    assert not (tmp_path / "never").exists()


def test_the_demo_gives_equal_time_unless_steps_are_named(monkeypatch: pytest.MonkeyPatch):
    flags = []
    monkeypatch.setattr(
        demo.ExperimentRunner, "run", lambda self: flags.append(self.experiment.list_jobs()[0].flags)
    )
    for given in ({}, {"seconds": 7}, {"steps": 6}):
        demo.DemoCommand(**given).run()
    assert [each.get("max_seconds") for each in flags] == [demo.DEFAULT_SECONDS, 7, None]


@pytest.mark.parametrize(("workers", "batch", "note"), [(2, 32, "one CPU core"), (6, 48, "share the cores")])
def test_all_runs_have_one_global_batch_and_shared_cores_are_named(workers, batch, note, monkeypatch, capsys):
    jobs = []
    monkeypatch.setattr(demo, "list_cores", lambda: [0, 1])
    monkeypatch.setattr(demo.ExperimentRunner, "run", lambda self: jobs.extend(self.experiment.list_jobs()))
    demo.DemoCommand(workers=workers).run()
    assert [int(job.flags["global_batch_size"]) for job in jobs] == [batch] * 5
    assert note in capsys.readouterr().out


def list_demo_flags(monkeypatch, estimated_times=False, **given):
    runners = []
    monkeypatch.setattr(demo.ExperimentRunner, "run", lambda self: runners.append(self))
    demo.DemoCommand(**given).run()
    return [job.flags for job in runners[0].experiment.list_jobs(estimated_times)]


@pytest.mark.parametrize(
    ("given", "horizon"), [({}, "short"), ({"workers": 4}, "short"), ({"steps": 10_000}, "short")]
)
def test_gossip_has_the_defaults_of_optim_accumadam(given, horizon, monkeypatch):
    alone, gossip = list_demo_flags(monkeypatch, variants="alone,gossip", **given)
    assert (gossip["topology"], gossip["accum"], gossip["horizon"]) == ("auto", 4, horizon)
    assert not gossip.keys() & {"averaging", "delay", "order", "step_scale"}
    assert gossip["lr"] == alone["lr"]


def test_a_link_that_cannot_be_emulated_still_gets_streamed_gossip(monkeypatch):
    gossip, aer = list_demo_flags(monkeypatch, estimated_times=True, variants="gossip,aer")
    assert (gossip["topology"], gossip["averaging"]) == ("complete", "stream(10, 2)")
    assert (aer["topology"], aer["averaging"]) == ("aer", "plain")


@pytest.mark.processes
def test_gossip_is_streamed_on_a_slow_link(tmp_path: Path):
    output = run_cli("demo", "--variants=gossip", "--steps=14", "--link=200kbit", "--output-dir", tmp_path)
    assert output.returncode == 0, output.stdout + output.stderr
    gossip = read_run(tmp_path / "gossip")
    assert gossip.get("averaging").startswith("stream(")
    assert "accum=4 and horizon=short" in (tmp_path / "gossip" / "log.txt").read_text()
    # So short a run validates after each step, for which all weights catch up in 2 bits and their scales.
    *_, before, last = map(json.loads, (tmp_path / "gossip" / "metrics.jsonl").read_text().splitlines())
    assert 2 < 8 * (last["sent_bytes"] - before["sent_bytes"]) / gossip.get("parameters") < 3


@pytest.mark.exhaustive
@pytest.mark.processes
def test_a_compared_run_does_not_advise_another_method(tmp_path: Path):
    flags = ("--variants=allreduce", "--workers=2", "--steps=6", "--link=1mbit")
    output = run_cli("demo", *flags, "--output-dir", tmp_path)
    assert output.returncode == 0, output.stdout + output.stderr
    log = (tmp_path / "allreduce" / "log.txt").read_text()
    assert "training took" in log and "decentral_method" not in log


def test_the_runs_are_announced_and_their_bars_are_named_as_in_the_table(monkeypatch, capsys):
    runners = []
    monkeypatch.setattr(demo.ExperimentRunner, "run", lambda self: runners.append(self))
    demo.DemoCommand().run()
    (runner,) = runners
    titles = [runner._get_progress_title(job) for job in runner.experiment.list_jobs()]
    assert sorted(titles) == sorted(NAMES)
    assert "5 runs follow" in capsys.readouterr().out


def test_files_are_found_in_a_clone_and_their_lack_is_reported():
    assert find_bundled_file("scripts", "pretrain_gpt2.py").is_file()
    with pytest.raises(LaunchError, match="does not exist"):
        find_bundled_file("scripts", "no_such_script.py")


def test_settings_of_the_caller_do_not_reach_the_runs(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("DECENTRAL_TOPOLOGY", "ring")
    words = LocalLauncher(2).build_command(["script.py"])
    assert "--unset=DECENTRAL_TOPOLOGY" in words


def test_a_folder_without_a_run(tmp_path: Path):
    with pytest.raises(DataError, match="holds no finished run"):
        read_run(tmp_path)
    (tmp_path / "summary.json").write_text('{"topology": "aer", "optim"')
    with pytest.raises(DataError, match="holds no finished run"):
        read_run(tmp_path)


def test_a_line_half_written_is_no_step(tmp_path: Path):
    assert read_last_step(tmp_path) == 0
    (tmp_path / "metrics.jsonl").write_text('{"step": 5}\n{"ste')
    assert read_last_step(tmp_path) == 0
    (tmp_path / "metrics.jsonl").write_text('{"step": 5}\n')
    assert read_last_step(tmp_path) == 5


def test_a_picture_that_cannot_be_written(tmp_path: Path):
    comparison = MethodComparison([MethodRuns([run("x", [2.0])])], [], [])
    with pytest.raises(SettingsError, match="cannot be written"):
        comparison.plot(tmp_path / "a.nosuchkind")
