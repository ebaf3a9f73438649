"""``hf-decentral simulate`` as it is typed, with real runs of few steps."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from hf_decentral.cli import main
from hf_decentral.cli.simulate import SimulateCommand
from hf_decentral.tools.simulator import plots
from hf_decentral.tools.simulator.lockstep import LockstepSimulation
from hf_decentral.tools.simulator.sweep import SweepRunStore, run_sweep
from tests.warm import PYTHON, ROOT

Typed = Callable[..., tuple[int, str, str]]
SMALL = ("--dim", "5", "--steps", "6")
KEYS = {
    "problem",
    "algorithm",
    "topology",
    "workers",
    "seed",
    "steps",
    "skew",
    "lr",
    "averaging",
    "step_seconds",
    "loss",
    "optimum",
    "accuracy",
    "consensus_distance",
    "sent_bytes",
    "seconds",
    "points",
}


@pytest.fixture
def typed(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path) -> Typed:
    """Types ``hf-decentral simulate ...`` in a new folder: exit code, what was printed, messages."""
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.chdir(tmp_path)
    draw = plots.plot_runs

    def run(*words: str, pictures: bool = False) -> tuple[int, str, str]:
        monkeypatch.setattr(
            plots, "plot_runs", draw if pictures else lambda *run: []
        )  # most take longer than the runs
        monkeypatch.setattr(sys, "argv", ["hf-decentral", "simulate", *words])
        with pytest.raises(SystemExit) as ended:
            main()
        out, err = capsys.readouterr()
        return int(ended.value.code or 0), out, err

    return run


def result(file: str = "a.json") -> dict:
    def never(text: str) -> float:
        raise ValueError(text)

    content: dict = json.loads(Path(file).read_text(), parse_constant=never)
    return content


@pytest.mark.exhaustive
@pytest.mark.slow
def test_table_plots_and_json(typed: Typed):
    lists = ("--algorithms", "dpsgd,local_sgd", "--topology", "ring,aer", "--workers", "2,4", "--seeds", "2")
    code, out, _ = typed(
        *SMALL, *lists, "--lr", "0.2,local_sgd=0.1", "--json", "a.json", "--output-dir", "o", pictures=True
    )
    assert code == 0
    runs = result()["runs"]
    # dpsgd on two topologies, local SGD on its own one; two numbers of workers, two seeds.
    assert len(runs) == (2 + 1) * 2 * 2
    assert result()["refused"] == []
    for run in runs:
        assert run.keys() >= KEYS
        assert run["points"][0]["step"] == 0 and run["points"][-1]["step"] == run["steps"] == 6
        assert run["optimum"] < run["loss"] == run["points"][-1]["loss"] < run["points"][0]["loss"]
        assert run["sent_bytes"] > 0 and run["step_seconds"] > 0 and run["seconds"] is None
        assert run["lr"] == {"dpsgd": 0.2, "local_sgd": 0.1}[run["algorithm"]]
    assert {run["topology"] for run in runs} == {"ring", "aer", "every(4, complete)"}
    assert out.count("│ local_sgd") == 2 and out.count("│ dpsgd") == 4
    assert "±" in out and "could not run" not in out
    drawn = sorted(path.name for path in Path("o").glob("*.png"))
    assert drawn == ["consensus_bytes.png", "consensus_steps.png", "loss_bytes.png", "loss_steps.png"]
    assert all((Path("o") / name).read_bytes().startswith(b"\x89PNG") for name in drawn)


def test_settings_reach_the_runs(tmp_path: Path):
    def only(**changes: Any) -> dict[str, Any]:
        values = {"algorithms": "dpsgd", "workers": "4", "dim": 5, "steps": 6, **changes}
        (product,), _ = run_sweep(SimulateCommand(**values), SweepRunStore(tmp_path))
        return product

    plain = only()
    for changes, key in (
        ({"averaging": "int8"}, "sent_bytes"),
        ({"order": "awc"}, "consensus_distance"),
        ({"batch_size": 64}, "loss"),
        ({"skew": "0.1"}, "consensus_distance"),
        ({"lr": "0.01"}, "loss"),
        ({"seeds": "3,"}, "loss"),
        ({"topology": "complete"}, "consensus_distance"),
        ({"dim": 6}, "loss"),
    ):
        assert only(**changes)[key] != plain[key], changes
    assert only(algorithms="local_sgd", period=3)["topology"] == "every(3, complete)"
    assert [point["step"] for point in only(record=3)["points"]] == [0, 3, 6]


def test_a_clock_gives_times_and_its_plots(typed: Typed, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(plots, "X_AXES", [axis for axis in plots.X_AXES if axis.name == "time"])
    lists = ("--algorithms", "dpsgd", "--topology", "ring", "--workers", "4", "--skew", "iid,0.1")
    clock = ("--compute", "0.5", "--link", "1mbit", "--latency", "0.25", "--slow-worker", "3=2")
    code, out, _ = typed(*SMALL, *lists, *clock, "--json", "a.json", "--output-dir", "o", pictures=True)
    assert code == 0
    assert "virtual s" in out and "skew" in out
    runs = result()["runs"]
    assert [run["skew"] for run in runs] == [None, 0.1]
    for run in runs:
        # Six steps of which the slowest worker computes 1 s, and then a message that takes 0.25 s or more.
        assert 6 * 1.25 < run["seconds"] < 6 * 1.3
    assert Path("o/loss_time.png").is_file() and Path("o/consensus_time.png").is_file()


def test_workers_share_hosts(typed: Typed):
    """Inside a host nothing slows messages down, and aer averages inside hosts in every second round."""
    words = ("--algorithms", "dadam", "--topology", "aer", "--workers", "4,8", "--latency", "1")
    assert typed(*SMALL, *words, "--json", "a.json")[0] == 0
    apart = result()["runs"]
    assert typed(*SMALL, *words, "--hosts", "4,4", "--json", "a.json")[0] == 0
    (run,), (refused,) = result()["runs"], result()["refused"]
    assert run["workers"] == 8 and run["loss"] != apart[1]["loss"]
    # Three steps of 0.1 s, and three that wait for an average of all over the network, there and back.
    assert run["seconds"] == pytest.approx(3 * 0.1 + 3 * 2 * 1.0)
    assert refused["workers"] == 4 and "hosts='4,4'" in refused["reason"]


def test_workers_leave_and_come_and_pairs_need_no_global_step(typed: Typed):
    lists = ("--algorithms", "dpsgd,ad_psgd", "--workers", "4", "--json", "a.json")
    assert typed(*SMALL, *lists)[0] == 0
    whole = result()["runs"]
    assert [run["algorithm"] for run in whole] == ["dpsgd", "ad_psgd"]
    assert whole[0]["seconds"] is None and whole[1]["seconds"] > 0  # pairs have a clock in any case
    assert typed(*SMALL, *lists, "--deaths", "3=2", "--joins", "3=4")[0] == 0
    changed = result()["runs"]
    assert all(a["loss"] != b["loss"] for a, b in zip(whole, changed, strict=True))


def test_what_cannot_run_is_reported_and_does_not_stop_the_others(typed: Typed):
    lists = ("--algorithms", "dpsgd,dadam", "--workers", "4,8", "--seeds", "2", "--slow-worker", "5=2")
    code, out, _ = typed(*SMALL, *lists, "--json", "a.json")
    assert code == 0
    outcome = result()
    assert [(run["workers"], run["seed"]) for run in outcome["runs"]] == [(8, 0)] * 2 + [(8, 1)] * 2
    # Told once for all seeds.
    assert [(item["algorithm"], item["workers"], item["seed"]) for item in outcome["refused"]] == [
        ("dpsgd", 4, None),
        ("dadam", 4, None),
    ]
    assert all("workers below 4" in item["reason"] for item in outcome["refused"])
    assert "could not run" in out and "dpsgd, dadam" in out and "workers below 4" in out


def test_an_averaging_given_by_hand_is_shown_and_changes_no_algorithm(typed: Typed):
    names = ("--algorithms", "dpsgd,choco,slowmo,ad_psgd", "--workers", "4", "--averaging", "choco(int8)")
    code, out, _ = typed(*SMALL, *names, "--json", "a.json")
    assert code == 0
    assert "quadratic, averaging choco(int8), 6 steps" in out
    assert [run["algorithm"] for run in result()["runs"]] == ["dpsgd", "choco"]
    slowmo, pairs = result()["refused"]
    assert all(
        run["algorithm"] in run["reason"] and "choco(int8)" in run["reason"] for run in (slowmo, pairs)
    )


def test_muon_is_refused_where_nothing_is_a_matrix(typed: Typed):
    code, out, _ = typed(*SMALL, "--algorithms", "dpsgd,muon", "--seeds", "2", "--json", "a.json")
    assert code == 0 and "no hidden matrix" in out
    assert {run["algorithm"] for run in result()["runs"]} == {"dpsgd"}
    (refused,) = result()["refused"]
    assert (refused["algorithm"], refused["seed"]) == ("muon", None)


def test_a_run_that_diverges_is_reported_with_its_seed(typed: Typed):
    lists = ("--algorithms", "dpsgd,dadam", "--workers", "2", "--seeds", "1", "--lr", "0.01,dpsgd=1e30")
    code, out, _ = typed(*SMALL, *lists, "--json", "a.json")
    assert code == 0
    outcome = result()
    assert [run["algorithm"] for run in outcome["runs"]] == ["dadam"]
    assert [(item["algorithm"], item["seed"]) for item in outcome["refused"]] == [("dpsgd", 0)]
    assert "not finite" in out


def test_an_error_in_some_seeds_is_reported_beside_the_mean_of_the_others(typed: Typed):
    """Workers of seed 2 drift further apart than Moniqua's bound allows."""
    words = ("--algorithms", "moniqua", "--averaging", "moniqua(8, 0.9)", "--workers", "4", "--seeds", "3")
    code, out, _ = typed(*SMALL, *words, "--json", "a.json")
    assert code == 0 and "2 of 3" in out and "Give a larger bound" in " ".join(out.split())
    outcome = result()
    assert [run["seed"] for run in outcome["runs"]] == [0, 1]
    assert [item["seed"] for item in outcome["refused"]] == [2]


def test_nothing_that_could_run(typed: Typed):
    code, out, err = typed(*SMALL, "--workers", "2", "--slow-worker", "5=2", "--json", "a.json")
    assert code == 2
    assert "LaunchError" in err and "Traceback" not in err
    assert "workers below 2" in out
    assert result()["runs"] == [] and len(result()["refused"]) == 2


@pytest.mark.parametrize("flags", [("--seeds", "0"), ("--algorithms", "dadan"), ("--problem", "quadratics")])
def test_nonsense_is_refused_before_anything_is_made(typed: Typed, tmp_path: Path, flags: tuple[str, ...]):
    code, _, err = typed(*flags)
    assert code == 2
    assert flags[0] in err or "did you mean" in err.lower()
    assert "Traceback" not in err
    assert list(tmp_path.iterdir()) == []


def test_a_file_that_cannot_be_written_is_reported_before_the_runs(typed: Typed, tmp_path: Path):
    code, _, err = typed(*SMALL, "--json", str(tmp_path))
    assert code == 2 and "cannot be written" in err
    assert not list(tmp_path.glob("runs/simulate/runs/*"))


def test_stored_runs_are_not_repeated(typed: Typed):
    words = (*SMALL, "--algorithms", "dpsgd", "--workers", "2,4", "--json", "a.json", "--output-dir", "o")
    assert typed(*words)[0] == 0
    first = result()["runs"]
    results = {path.name: path.stat().st_mtime_ns for path in Path("o/runs").iterdir()}
    assert len(results) == 2 and all(name.endswith(".json") for name in results)

    assert typed(*words, "--resume")[0] == 0
    assert result()["runs"] == first  # also the seconds that a step took
    assert {path.name: path.stat().st_mtime_ns for path in Path("o/runs").iterdir()} == results

    # A longer list goes on from there; a damaged file counts for nothing.
    (damaged, whole) = sorted(Path("o/runs").iterdir())
    damaged.write_text('{"about"')
    assert typed(*words, "--resume", "--seeds", "2")[0] == 0
    assert len(result()["runs"]) == 4
    now = {path.name: path.stat().st_mtime_ns for path in Path("o/runs").iterdir()}
    assert (
        len(now) == 4
        and now[whole.name] == results[whole.name]
        and now[damaged.name] != results[damaged.name]
    )

    assert typed(*words)[0] == 0
    again = result()["runs"]
    assert [run["step_seconds"] for run in again] != [run["step_seconds"] for run in first]
    assert [run["loss"] for run in again] == [run["loss"] for run in first]


def test_help_teaches(typed: Typed):
    code, out, _ = typed("--help")
    assert code == 0
    for word in ("--skew iid,0.1", "--resume", "exponential(0.05, 0.05)", "accumadam", "quadratic"):
        assert word in out


def interrupt_once(workers: int, step: int) -> None:
    """Press Ctrl-C in this step of the next run with so many workers."""
    take_step = LockstepSimulation.step

    def press(simulation: LockstepSimulation) -> None:
        if (simulation.setup.workers, simulation.done) == (workers, step):
            LockstepSimulation.step = take_step
            os.kill(os.getpid(), signal.SIGINT)
        take_step(simulation)

    LockstepSimulation.step = press


def test_a_run_resumes_from_its_checkpoint(typed: Typed, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(
        LockstepSimulation, "step", LockstepSimulation.step
    )  # restored also if the test fails
    lists = ("--algorithms", "accumadam", "--workers", "4", "--compute", "exponential(0.05, 0.05)")
    words = (*lists, "--steps", "10", "--record", "5", "--dim", "5", "--json", "a.json")
    assert typed(*words, "--output-dir", "whole")[0] == 0
    unbroken = result()["runs"][0]["points"]

    interrupt_once(workers=4, step=2)
    code, _, err = typed(*words, "--output-dir", "broken")
    assert code == 130 and "--resume" in err
    (checkpoint,) = Path("broken/runs").iterdir()
    assert checkpoint.suffix == ".checkpoint"
    assert typed(*words, "--output-dir", "broken", "--resume")[0] == 0
    assert result()["runs"][0]["points"] == unbroken
    (saved,) = Path("broken/runs").iterdir()
    assert saved.suffix == ".json"

    # It is read to go on, and only then.
    saved.unlink()
    checkpoint.write_text("damaged")
    code, _, err = typed(*words, "--output-dir", "broken", "--resume")
    assert code == 2 and "CheckpointError" in err and "Traceback" not in err
    assert typed(*words, "--output-dir", "broken")[0] == 0
    assert result()["runs"][0]["points"] == unbroken


@pytest.mark.processes
def test_ctrl_c_and_the_same_again(typed: Typed, tmp_path: Path):
    """A process of its own is interrupted in the second of three runs."""
    words = (*SMALL, "--algorithms", "dpsgd", "--workers", "2,4,8", "--json", "a.json", "--output-dir", "o")
    program = "from tests.cli.test_simulate import *; interrupt_once(workers=4, step=2); main()"
    process = subprocess.run(
        [PYTHON, "-c", program, "simulate", *words, "--resume"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert process.returncode == 130, process.stderr
    assert "--resume" in process.stderr and "Traceback" not in process.stderr
    runs = tmp_path / "o" / "runs"
    results = {path.name: path.stat().st_mtime_ns for path in runs.glob("*.json")}
    assert len(results) == 1
    assert not (tmp_path / "a.json").exists()

    code, _, err = typed(*words, "--resume")
    assert code == 0, err
    outcome = json.loads((tmp_path / "a.json").read_text())["runs"]
    assert [run["workers"] for run in outcome] == [2, 4, 8]
    now = {path.name: path.stat().st_mtime_ns for path in runs.iterdir()}
    assert now.keys() >= results.keys() and len(now) == 3
    assert all(now[name] == results[name] for name in results)


def test_an_oversized_run_is_rejected_early(typed: Typed):
    """Also where the problem alone would take minutes to draw; what fits is told."""
    code, out, _ = typed("--dim", "100000000000", "--workers", "1000", "--steps", "2", "--json", "a.json")
    assert code == 2
    assert "parameters would" in " ".join(out.split()) or "would fit" in " ".join(out.split())
