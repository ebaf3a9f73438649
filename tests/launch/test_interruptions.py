"""A run that is interrupted anywhere, and resumed, ends as the undisturbed run does.

``INTERRUPTIONS=300`` draws that many cases, as ``make soak`` does.
"""

import json
import math
import os
import random
import shutil
import signal
from pathlib import Path
from typing import NamedTuple

import pytest

from hf_decentral.job.checkpoint.folder import is_checkpoint_complete
from tests.launch.interrupted import train_undisturbed
from tests.launch.rescue import paste_resume_line
from tests.launch.rig import Machines, needs_namespaces
from tests.processes import run

pytestmark = [needs_namespaces, pytest.mark.processes]
DRAWS = int(os.environ.get("INTERRUPTIONS", 2))
BY_EPOCH = {"eval_strategy": "epoch", "save_strategy": "epoch"}
BY_STEP = {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2}
BEST = {"load_best_model_at_end": True, "metric_for_best_model": "loss"}
MIXED = BY_STEP | {"eval_strategy": "epoch", "save_steps": 3, "metric_for_best_model": "loss"}


class Case(NamedTuple):
    """A script, and its interruption at the fraction ``when`` of the moments of one kind."""

    settings: dict
    moment: str
    when: float
    cause: str = "lost machine"
    victim: int = 1
    resume: str = "printed line"
    outputs: tuple = ("out",)
    stops_early: bool = False
    trainer: str = "Pausing"
    dropout: float = 0.1
    has_earlier_run: bool = False


def draw_case(seed):
    draw = random.Random(seed)
    cause = draw.choice(["signal", "lost machine", "killed launcher"])
    outputs = draw.choice([("out",), ("out",), ("out", "out"), ("out", "out2")])
    schedules = [BY_EPOCH | BEST, BY_STEP | BEST, MIXED]
    schedules += [BY_STEP | {"save_strategy": "no"}, BY_STEP | BEST | {"save_strategy": "best"}]
    settings = draw.choice([*schedules, BY_STEP | BEST | {"save_steps": 4}]) | {
        "max_steps": draw.choice([6, 7, 9]),
        "gradient_accumulation_steps": draw.choice([1, 2]),
        "save_total_limit": draw.choice([None, 1, 2]),
        "greater_is_better": draw.random() < 0.5,  # then the first evaluation is the best
    }
    modes = [{"averaging": "bf16"}, {"topology": "ring", "averaging": "plain"}]
    modes += [{"averaging": "int4"}] * (cause == "signal")  # a lost machine takes its residuals along
    modes += [{"averaging": "plain"}]
    return Case(
        settings | draw.choice(modes),
        draw.choice(["step", "evaluation", "save", "last", "between"]),
        draw.random(),
        cause,
        draw.randrange(2),
        draw.choice(["printed line", "auto"]),
        outputs,
        "metric_for_best_model" in settings and draw.random() < 0.5,
    )


def draw_case_with_habits(seed):
    """Add what scripts and users do besides: the default format, a save of their own, a used folder."""
    case, draw = draw_case(seed), random.Random(f"habits {seed}")
    if "topology" not in case.settings and draw.random() < 0.4:
        case = case._replace(settings=case.settings | {"averaging": "auto"})
    return case._replace(trainer=draw.choice(["Pausing", "SavingHead"]), has_earlier_run=draw.random() < 0.5)


def interrupt(two, case, launchers):
    victim = launchers[case.victim]
    victim.expect("paused")
    if case.cause == "signal":
        victim.process.send_signal(signal.SIGTERM)
        victim.expect("waiting for the workers to save")
    else:
        two.kill(case.victim) if case.cause == "lost machine" else victim.process.kill()
        launchers[1 - case.victim].end()
    next(two.folders[case.victim].glob("pause-*")).unlink()
    for launcher in launchers:
        launcher.end()
    two.wait_until_empty()


def write_script(two, script):
    path = f"import sys; sys.path.append({str(Path(__file__).parents[2])!r})"
    two.write("train.py", f"{path}\nfrom tests.launch.interrupted import main\nmain({script!r})")


def take_journal(folder):
    entries = [json.loads(line) for line in (folder / "journal.jsonl").read_text().splitlines()]
    (folder / "journal.jsonl").unlink()
    return entries


def check_first_resumed_step(case, before, after):
    """Assert that the interrupted call repeats no step that was saved, or that had to be."""
    call = before[-1][0]
    last = {event: step for number, event, step in before if number == call}
    if "end" in last:
        return
    needs_script = case.trainer == "Swapping" or (case.trainer == "SavingHead" and "save" in last)
    saves_last_step = case.cause == "signal" or not (needs_script or "topology" in case.settings)
    began = next(step for number, event, step in after if (number, event) == (call, "begin"))
    assert last.get("step" if saves_last_step else "save", 0) <= began <= last.get("step", 0) + 1, case


def check_results(case, results, expected):
    if case.settings.get("averaging") != "auto":
        assert results == expected
        return
    # Its choice depends on measured times, and a lost machine takes its residuals along.
    for own, other in zip(results, expected, strict=True):
        assert own["best"] == other["best"]
        assert dict(own["evaluations"]) == pytest.approx(dict(other["evaluations"]), rel=0.02)
        assert math.dist(own["weights"], other["weights"]) < 0.25 * other["distance"]


def forget_earlier_run_if_alone(two):
    """Delete the earlier run if the new one has saved nothing, since ``auto`` would rightly take it."""
    saved = [path for own in two.folders for path in own.glob("out/checkpoint-*")]
    if all(path.name == "checkpoint-12" for path in saved if is_checkpoint_complete(path)):
        for path in saved:
            shutil.rmtree(path)


def check_law(case, folder, monkeypatch):
    """Assert the law, and return what the interrupted and the resumed launcher have printed."""
    settings = {"topology": "allreduce", "averaging": "bf16"} | case.settings
    script = case._asdict() | {"settings": settings, "searches": case.resume == "get_last_checkpoint"}
    expected, moments = run(2, train_undisturbed, str(folder), script)[case.victim]
    moment = case.moment if moments[case.moment] else "step"
    if case.resume == "auto" and not case.has_earlier_run:
        monkeypatch.setenv("HF_DECENTRAL_RESUME", "auto")
    with Machines(folder) as two:
        write_script(two, script)
        for rank, own in enumerate(two.folders if case.has_earlier_run else ()):
            shutil.copytree(folder / str(rank) / "earlier", own / "out")
        (two.folders[case.victim] / f"pause-{moment}-{1 + int(case.when * moments[moment])}").touch()
        interrupt(two, case, launchers := two.launch_all("train.py"))
        host = 0 if case.cause == "signal" else 1 - case.victim
        before = take_journal(two.folders[host])
        if case.resume == "auto":
            forget_earlier_run_if_alone(two)
            monkeypatch.setenv("HF_DECENTRAL_RESUME", "auto")
        if case.resume == "printed line" and "\n    HF_DECENTRAL_RESUME=" in launchers[host].output:
            resumed = paste_resume_line(two, host, launchers[host])
        else:
            resumed = two.launch_all("train.py")
        print(case, launchers[host].output, sep="\n")  # shown after a failure
        assert [launcher.end() for launcher in resumed] == [0, 0], resumed[0].output
        print(resumed[0].output)
        check_first_resumed_step(case, before, take_journal(two.folders[host]))
        for own in two.folders:
            check_results(case, json.loads((own / "results.json").read_text()), expected)
    return launchers[host].output + resumed[0].output


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(DRAWS))
def test_a_drawn_interruption(seed, tmp_path, monkeypatch):
    check_law(draw_case_with_habits(seed), tmp_path, monkeypatch)


@pytest.mark.python313
@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(1 + DRAWS // 10))
def test_a_drawn_loss_of_the_majority(seed, tmp_path, monkeypatch):
    """Of two machines under --elastic, the second cannot train without the first."""
    case = draw_case(seed)
    settings = case.settings | {"topology": "allreduce", "averaging": "bf16", "load_best_model_at_end": False}
    case = case._replace(settings=settings, outputs=("out",), dropout=0.0)  # joining seeds a machine again
    moment = "evaluation" if case.moment in ("evaluation", "between") else "step"
    monkeypatch.setenv("HF_DECENTRAL_RESUME", "auto")

    def train():
        launchers = two.launch_all("--elastic train.py")
        assert [launcher.end() for launcher in launchers] == [0, 0], f"{case}\n{launchers[0].output}"
        (result,) = json.loads((two.folders[0] / "results.json").read_text())
        return result["weights"], result["evaluations"]

    with Machines(tmp_path) as two:
        write_script(two, case._asdict() | {"searches": False})
        expected, count = train(), json.loads((two.folders[0] / "moments.json").read_text())[moment]
        for own in two.folders:
            shutil.rmtree(own / "out")
        (pause := two.folders[0] / f"pause-{moment}-{1 + int(case.when * count)}").touch()
        first, second = two.launch_all("--elastic train.py")
        first.expect("paused")
        two.kill(0)
        second.expect("Waiting for the first machine|train_runtime")
        two.kill(1)
        pause.unlink()
        assert train() == expected, case


KNOWN = {
    "a signal comes between the best evaluation and the next save": (draw_case(14), "Loading the checkpoint"),
    "the last evaluation finds the best model": (
        Case(BY_EPOCH | BEST | {"save_total_limit": 1}, "evaluation", 0.99, trainer="Communicating"),
        "Step 6, the last complete one",
    ),
    "two folds share a folder": (
        Case(BY_STEP | {"save_total_limit": 1}, "step", 0.95, outputs=("out", "out")),
        "Loading the checkpoint out/checkpoint-4",
    ),
    "other weights are swapped in": (
        Case(BY_STEP, "evaluation", 0.5, trainer="Swapping"),
        "such as a moving average. The last checkpoint is out/checkpoint-2",
    ),
    "a subclass saves a layer, and has not saved yet": (
        Case(
            BY_STEP | {"save_steps": 4},
            "step",
            0.5,
            trainer="SavingHead",
            has_earlier_run=True,
            resume="auto",
        ),
        "without the script's _save_checkpoint and on_save",
    ),
    "a subclass's file is missing from the last step": (
        Case(BY_STEP | BEST, "step", 0.7, victim=0, trainer="SavingHead"),
        "only the script can write its head.pt. All else of that step is in out/partial-checkpoint-3",
    ),
    "a subclass has skipped the last step's save": (
        Case(BY_STEP | {"averaging": "auto"}, "step", 0.5, trainer="Skipping"),
        "Step 2, the last complete one, is saved",
    ),
    "the machines find different last checkpoints": (
        # Under plain DDP the first machine finishes its save, without the other's random state.
        Case(BY_STEP | {"averaging": "plain"}, "save", 0.5, resume="get_last_checkpoint"),
        "checkpoint-4 from alpha to beta",
    ),
}


@pytest.mark.ci_cells("a signal comes*")
@pytest.mark.parametrize("name", KNOWN)
def test_an_interruption_when(name, tmp_path, monkeypatch):
    case, line = KNOWN[name]
    assert line in check_law(case, tmp_path, monkeypatch)
