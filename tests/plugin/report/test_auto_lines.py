"""The few lines of a run under ``method=auto``: its choice, and the time that it has saved."""

import os
import re
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from accelerate.utils import ProjectConfiguration
from transformers import TrainerCallback

from hf_decentral.plugin.report.auto_lines import describe_choice, name_method
from hf_decentral.plugin.report.run_report import FILE_NAME
from hf_decentral.plugin.report.saving import describe_saving, estimate_saving
from hf_decentral.plugin.report.summary import RunSummary
from hf_decentral.sync.chooser.ranking import Choice
from hf_decentral.sync.handlers.job_clock import JobTimes
from hf_decentral.sync.handlers.state import Machines, RunState
from hf_decentral.sync.handlers.tally import TrainingTotals
from hf_decentral.sync.transport.link_test import LinkBandwidth
from tests.plugin.auto.links import measured_link
from tests.plugin.report.loops import Loop, listen
from tests.processes import OUR_LAUNCHER, run
from tests.trainer import runs

STATE = RunState(
    Machines(hosts=(0, 1)), link=LinkBandwidth(53.2e6, False), optimizer_types=[torch.optim.AdamW]
)
INT4 = Choice("int4", 0.301, 1.0, 0.843, 0.22)
STREAM = Choice("stream(25, 2)", 0.22, 1.27, 30.0, 0.21)


def test_a_choice_takes_three_lines():
    assert describe_choice(INT4, STATE, 0.42) == [
        "hf-decentral: 2 machines, 53 Mbit/s. Using 4-bit gradients with your AdamW.",
        "hf-decentral: A step takes about 300 ms. Without this package: about 840 ms. "
        "On one machine: about 420 ms.",
        "hf-decentral: The loss at each step should stay the same.",
    ]
    first, _, _ = describe_choice(INT4._replace(obstacle="several optimizers"), STATE)
    assert first.endswith(
        "your AdamW. There is a faster method, but `auto` does not use it with several optimizers."
    )


@pytest.mark.parametrize(
    ("choice", "state", "words"),
    [
        (Choice("plain"), RunState(Machines(hosts=(0, 0))), "1 machine. Running the stock job, since there"),
        (Choice("plain", obstacle="sparse gradients"), STATE, "stock job, because of sparse gradients."),
        (Choice("plain", 0.2, 1.0, 0.2, 0.2), STATE, "stock job, since the link is fast enough."),
        (Choice("plain"), replace(STATE, link=LinkBandwidth(2e9, True)), "at least 2 Gbit/s. Running the"),
        (
            STREAM._replace(is_from_checkpoint=True),
            STATE,
            "gossip with your AdamW, as before the checkpoint.",
        ),
        (INT4._replace(is_from_checkpoint=True), replace(STATE, optimizer_types=[]), "gradients, as before"),
    ],
)
def test_the_stock_job_and_a_resumed_run_take_one_line(choice, state, words):
    [line] = describe_choice(choice, state)
    assert words in line


def test_exact_gradients_of_a_model_that_is_sharded_inside_machines_are_not_the_stock_job():
    first, _, _ = describe_choice(INT4._replace(averaging="plain"), STATE, is_sharded=True)
    assert first.endswith("uncompressed gradients with your AdamW, and sharding inside each machine.")


def test_further_steps_are_given_at_once_and_marked_if_assumed():
    planned = replace(STATE, planned_steps=1000)
    measured = "hf-decentral: For the same loss, add about 270 to your 1,000 steps (27 % more)."
    assert describe_choice(STREAM, planned, 0.42)[2] == measured
    assert "about 27 % more steps. That figure is assumed" in describe_choice(STREAM, STATE, 0.42, True)[2]
    assert "add" not in describe_choice(INT4._replace(step_ratio=1.03), planned, 0.42, True)[2]


def test_one_machine_is_named_if_it_reaches_the_loss_sooner():
    assert describe_choice(STREAM, STATE, 0.25)[2].endswith("One machine would reach the same loss sooner.")


def test_methods_are_named_by_their_bits():
    assert [name_method(name) for name in ("bf16", "int1", "split", "subbit-idle", "subbit(32)")] == [
        "16-bit gradients",
        "1-bit gradients",
        "about 1-bit gradients",
        "about 1-bit gradients",
        "gradients of less than 1 bit",
    ]


def summarize(waiting=100.0, **changes):
    """Return 1,000 steps that compute for 1 s each, on a link that carries 1 MB a second."""
    times = JobTimes.add_up()
    times.spent.update(computing=1000.0, waiting=waiting, start=20.0, evaluation=80.0)
    times.alone.update(computing=1900.0, evaluation=140.0)
    totals = [[TrainingTotals(1001, 1100.0, waiting, ddp_bytes=3e9, compute_seconds=1.0)]] * 2
    link = LinkBandwidth(8e6, False)
    summary = RunSummary("machine", totals, {0: 1.0, 1: 1.0}, {0: "a", 1: "b"}, link, times=times)
    return replace(summary, job_steps=1000, is_trainer=True, **{"compares_with_stock": True, **changes})


def say_saving(summary, choice, model_bytes):
    return describe_saving(summary, estimate_saving(summary, choice, model_bytes))


def test_the_saving_counts_the_steps_and_both_starts():
    choice = Choice("int4", 1.1, 1.0, 3.4, 1.0)
    # The stock job waits for 2.4 s in each step, and for 120 s at its start.
    assert say_saving(summarize(), choice, 120_000_000) == (
        "hf-decentral: Saved about 40 min: training took 20 min with its start, "
        "and the stock job would take about 60 min."
    )
    assert estimate_saving(summarize(), choice, 120_000_000).speedup == pytest.approx(60 / 20)
    assert "take about 59 min" in say_saving(summarize(reads=[60.0]), choice, 120_000_000)
    slower = summarize(compute_seconds={0: 1.0, 1: 1.6})
    assert "take about 70 min" in say_saving(slower, choice, 120_000_000)
    for untimed in (Choice("int4", is_from_checkpoint=True), None):
        assert "Saved about 4" in say_saving(summarize(), untimed, 0)  # 3 MB take 3 s in each step


def test_the_scripts_own_collectives_count_in_both_jobs():
    summary = summarize()
    summary.times.spent["collectives"] = 3000.0
    line = say_saving(summary, Choice("int4", 4.1, 1.0, 6.4, 4.0), 120_000_000)
    assert "Saved about 40 min: training took 70 min" in line and "about 110 min" in line


def test_the_saving_counts_further_steps_and_admits_a_loss():
    choice = Choice("stream(25, 2)", 1.1, 2.0, 1.6, 1.0)
    line = say_saving(summarize(step_ratio=2.0, is_ratio_assumed=True), choice, 0)
    assert "Lost about 6.0 min" in line
    assert line.endswith("14 min to the same loss (this run needs an assumed 2 times the steps).")
    assert "Saved no time" in say_saving(summarize(waiting=580.0, step_ratio=1.04), choice, 0)


def test_the_saving_names_a_long_start_of_the_stock_job_and_a_faster_machine_alone():
    choice = Choice("int4", 1.1, 1.0, 3.4, 1.0)
    line = say_saving(summarize(), choice, 1_200_000_000)
    assert line.endswith("78 min, of which 20 min to send the model at its start.")
    line = say_saving(summarize(waiting=1500.0), choice, 0)
    assert "Saved about" in line and line.endswith("One machine would be sooner than both, at about 34 min.")


def test_a_script_for_one_machine_is_compared_with_one_machine():
    line = say_saving(summarize(compares_with_stock=False), INT4, 120_000_000)
    assert "Saved about 14 min" in line and line.endswith("one machine would take about 34 min.")


def _train_under_auto(rank, folder):
    os.environ.update(GROUP_RANK=str(rank), LOCAL_RANK="0")
    log = listen()
    said = {}
    metrics = {}

    def record(name, figures):
        said[name] = [record.getMessage() for record in log.buffer if "hf-decentral:" in record.getMessage()]
        metrics[name] = figures
        log.buffer.clear()

    for name, sending_steps in (("fast", 0.001), ("slow", 1), ("stream", 1000)):
        with measured_link(sending_steps):
            trainer = runs.shallow_trainer(folder / name, method="auto", max_steps=1000, callbacks=[Stop()])
            record(name, trainer.train().metrics)
        logged = [entry["averaging"] for entry in trainer.state.log_history if "averaging" in entry]
        assert logged == [trainer.plugin.handler.state.choice.averaging]
    os.environ.update(OUR_LAUNCHER)
    for name in ("unwritable", "absent"):
        with measured_link(3):
            loop = Loop(ProjectConfiguration(project_dir=folder / name), method="auto")
            loop.train(7)
        record(name, loop.figures())
    return said, metrics


class Stop(TrainerCallback):
    tolerates_gossip = True

    def on_step_end(self, args, state, control, **kwargs):
        control.should_training_stop = state.global_step == 8


@pytest.mark.processes
def test_a_run_prints_its_choice_and_its_saving_and_writes_the_rest_to_a_file(tmp_path):
    (tmp_path / "unwritable" / FILE_NAME).mkdir(parents=True)
    (said, metrics), (others, _) = run(2, _train_under_auto, tmp_path)
    assert not any(others.values())
    assert all("sync_step_seconds" in figures for figures in metrics.values())

    [line] = said["fast"]
    assert metrics["fast"]["sync_speedup"] == 1
    assert "Running the stock job" in line and not (tmp_path / "fast" / FILE_NAME).exists()
    for name, method in (
        ("slow", "gradients with your AdamW"),
        ("stream", "streamed gossip with your AdamW"),
    ):
        choice, times, loss, end = said[name]
        assert method in choice and "On one machine: about" in times
        assert re.match(r"hf-decentral: Saved about .* the stock job would take", end)
        assert metrics[name]["sync_speedup"] > 1  # as the line says, although one machine may be faster
        details = Path(end.partition("Details: ")[2]).read_text()
        assert "2 workers on 2 machines" in details and "\n  time      8 steps" in details
    assert re.search(r"add about \d+ to your 1,000 steps .* is assumed", loss) and "in int4" not in details

    assert "one machine would take" in said["unwritable"][-1] and "not be written" in said["unwritable"][-1]
    assert "Details" not in said["absent"][-1] and not (tmp_path / "absent").exists()
