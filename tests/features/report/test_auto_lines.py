"""The few lines of a run under ``method=auto``: its choice, and the time that it has saved."""

import os
import re
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from accelerate.utils import ProjectConfiguration
from transformers import TrainerCallback

from hf_decentral.features.report.auto_lines import describe_choice, name_method
from hf_decentral.features.report.run_report import FILE_NAME
from hf_decentral.sync.handlers.state import Choice, Machines, RunState
from hf_decentral.sync.transport.link_test import LinkBandwidth
from tests.features.auto.links import measured_link
from tests.features.report.loops import Loop, ScriptedRun, listen
from tests.processes import OUR_LAUNCHER, run
from tests.trainer import runs

STATE = RunState(
    Machines(hosts=(0, 1)), link=LinkBandwidth(53.2e6, False), optimizer_types=[torch.optim.AdamW]
)
INT4 = Choice("int4", 0.301, 1.0, 0.843, is_stock_timed=True)
STREAM = Choice("stream(25, 2)", 0.22, 1.27, 30.0, topology="complete")


def timed(averaging, step, stock, **more):
    return Choice(averaging, step, stock_seconds=stock, **{"is_stock_timed": True, **more})


def test_a_choice_takes_three_lines():
    assert describe_choice(INT4, STATE) == [
        "hf-decentral: 2 machines, 53 Mbit/s. Using 4-bit gradients with your AdamW.",
        "hf-decentral: A step takes about 300 ms. Without this package: about 840 ms.",
        "hf-decentral: The loss at each step should stay the same.",
    ]
    first, _, _ = describe_choice(INT4._replace(obstacle="several optimizers"), STATE)
    assert first.endswith(
        "your AdamW. Another method may be faster, but `auto` does not use it with several optimizers."
    )


@pytest.mark.parametrize(
    ("choice", "state", "words"),
    [
        (Choice("plain"), RunState(Machines(hosts=(0, 0))), "1 machine. Running the stock job, since there"),
        (Choice("plain", obstacle="sparse gradients"), STATE, "stock job, because of sparse gradients."),
        (Choice("plain", 0.2, 1.0, 0.2), STATE, "stock job, since the link is fast enough."),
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
    assert describe_choice(STREAM, planned)[2] == measured
    assert (
        "about 27 % more steps. That figure is assumed" in describe_choice(STREAM, STATE, is_assumed=True)[2]
    )
    assert "add" not in describe_choice(INT4._replace(step_ratio=1.03), planned, is_assumed=True)[2]


def test_a_stock_step_that_was_not_timed_is_a_bound_or_left_out():
    assert describe_choice(STREAM, STATE)[1].endswith("220 ms. Without this package: at least 30 s.")
    assert describe_choice(STREAM, STATE, has_stock_job=False)[1].endswith("With plain DDP: at least 30 s.")
    for stock_seconds in (0.0, 0.28):  # the further steps take the gain of the second
        line = describe_choice(STREAM._replace(stock_seconds=stock_seconds), STATE)[1]
        assert line.endswith("220 ms. `hf-decentral compare` measures what that gains.")


def test_plain_gossip_is_not_the_stock_job():
    first, _, loss = describe_choice(timed("plain", 0.2, 0.5, topology="aer", step_ratio=1.2), STATE)
    assert first.endswith("Using gossip with your AdamW.") and "20 % more steps" in loss
    assert name_method("bf16", "aer") == "gossip in bf16"


def test_gossip_that_auto_may_not_take_is_offered_without_a_factor():
    assert describe_choice(INT4._replace(gossip_doubt="a callback may prune"), STATE)[-1] == (
        "hf-decentral: `decentral_method: gossip` may be faster, which `hf-decentral compare` can measure. "
        "`auto` does not take gossip here, since a callback may prune."
    )


def test_methods_are_named_by_their_bits():
    assert [name_method(name) for name in ("bf16", "int1", "split", "subbit-idle", "subbit(32)")] == [
        "16-bit gradients",
        "1-bit gradients",
        "about 1-bit gradients",
        "about 1-bit gradients",
        "gradients of less than 1 bit",
    ]


@pytest.fixture
def job(monkeypatch):
    """A run under ``auto`` after its first step, which has compiled for long."""
    job = ScriptedRun(monkeypatch, method="auto")
    job.set_link(sending_seconds=4)
    job.take_steps(1, 500.0)
    return job


def take_steps(job, choice, count, seconds):
    job.state.choice = choice
    job.take_steps(count, seconds)


def finish(job):
    """Return the run's speedup, and its last line."""
    job.lines.clear()
    speedup = job.report.finish().get("sync_speedup")
    [line] = job.lines or [""]
    return speedup, line.removeprefix("hf-decentral: ").removesuffix(" Device: CPU.")


def test_the_saving_counts_the_trial_and_leaves_out_evaluations(job):
    take_steps(job, None, 4, 3.0)
    take_steps(job, timed("int8", 2.0, 3.0, is_final=False), 4, 2.0)
    assert not job.lines
    take_steps(job, timed("int4", 1.0, 3.0), 20, 1.0)
    assert len(job.lines) == 3
    with job.report.time_part("evaluation"):
        job.now += 100
    assert finish(job) == (
        pytest.approx(28 * 3 / 40),
        "Saved about 44 s: the steps took 40 s, and the stock job would take about 84 s.",
    )


def test_the_saving_counts_further_steps_and_the_reads_of_the_mean_and_admits_a_loss(job):
    take_steps(job, timed("plain", 1.0, 3.0, topology="aer", step_ratio=2.0), 20, 1.0)
    job.handler.tally.count_read(20.0)
    speedup, line = finish(job)
    assert speedup == pytest.approx(30 / 40) and line.startswith("Lost about 10 s: the steps took 40 s")
    assert line.endswith("about 30 s to the same loss (this run needs 2 times the steps).")


def test_a_tie_saves_no_time(job):
    take_steps(job, timed("int8", 1.0, 1.02), 20, 1.0)
    assert finish(job)[1].startswith("Saved no time")


def test_each_change_prints_one_line_and_the_saving_adds_up(job):
    take_steps(job, timed("plain", 1.0, 1.0), 10, 1.2)
    assert len(job.lines) == 1 and "Running the stock job" in job.lines.pop()
    job.report.record_global_step(1011)  # it has resumed at step 1,000
    job.set_link(sending_seconds=0.2)
    take_steps(job, timed("plain", 1.0, 1.0, is_final=False), 2, 4.0)
    take_steps(job, timed("split", 2.0, 5.0), 3, 2.0)
    take_steps(job, timed("split", 2.0, 6.0), 2, 2.0)
    take_steps(job, timed("subbit-idle", 2.0, 6.0), 1, 2.0)
    take_steps(job, timed("plain", 1.0, 6.0, topology="aer", step_ratio=1.2), 2, 1.0)
    take_steps(job, timed("plain", 1.0, 1.0), 6, 1.0)
    assert [line.removeprefix("hf-decentral: ") for line in job.lines] == [
        "Step 1,014, 40 Mbit/s. Changing to about 1-bit gradients. A step takes about 2 s.",
        "Step 1,019, 40 Mbit/s. Changing to about 1-bit gradients (subbit-idle). A step takes about 2 s.",
        "Step 1,020, 40 Mbit/s. Changing to gossip. A step takes about 1 s. "
        "From here, the same loss takes an assumed 1.2 times the steps.",
        "Step 1,022, 40 Mbit/s. Changing to the stock job. A step takes about 1 s.",
    ]
    speedup, line = finish(job)
    assert speedup == pytest.approx((12 + 5 * 5 + 3 * 6 + 2 * 6 / 1.2 + 6) / 40)
    assert line.startswith("Saved about 31 s: the steps took 40 s")


def test_one_part_that_is_a_bound_makes_the_saving_one(job):
    take_steps(job, timed("int4", 1.0, 2.0), 10, 1.0)
    take_steps(job, timed("split", 1.0, 6.0, is_stock_timed=False), 10, 1.0)
    assert finish(job) == (
        pytest.approx(4),
        "Saved at least 60 s: the steps took 20 s, and the stock job would take at least 80 s.",
    )


@pytest.mark.parametrize("stock_seconds", [0.0, 0.5])
def test_without_a_timed_step_or_a_bound_that_shows_a_gain_none_is_stated(job, stock_seconds):
    take_steps(job, timed("int4", 1.0, stock_seconds, is_stock_timed=False), 20, 1.0)
    speedup, line = finish(job)
    assert speedup is None and line.startswith("The steps took 20 s. The time saved is not known: `hf-dec")


def test_a_run_that_ends_in_its_first_trial_says_so(job):
    job.state.chosen_formats = ["int8"]
    take_steps(job, timed("int4", 1.0, 3.0, is_final=False), 5, 1.0)
    assert not job.lines
    assert finish(job) == (
        None,
        "The run ended on 8-bit gradients, before `auto` had finished trying methods.",
    )


def test_the_steps_of_an_unfinished_later_trial_gain_nothing(job):
    take_steps(job, timed("int4", 1.0, 3.0), 10, 1.0)
    take_steps(job, timed("int4", 1.0, 3.0, is_final=False), 5, 1.0)
    speedup, line = finish(job)
    assert speedup == pytest.approx(2) and re.match("Saved at least 15 s.* finished trying methods.", line)


def test_a_run_that_has_kept_the_stock_job_ends_without_a_line(job):
    job.state.chosen_formats = ["int8"]
    take_steps(job, None, 3, 1.1)
    job.state.chosen_formats = ["plain"]
    take_steps(job, timed("plain", 1.0, 1.0), 20, 1.0)
    assert job.lines[0].endswith("Running the stock job, since no other method has saved time.")
    assert finish(job) == (1, "")


def test_a_new_handler_counts_its_bytes_from_zero(job):
    take_steps(job, timed("int4", 1.0, 3.0), 5, 1.0)
    job.report.record.follow_handler(job.handler)
    job.sent_bytes = 0.0
    job.take_steps(5, 1.0)
    assert job.report.finish()["sync_bytes_per_step"] == 900


@pytest.mark.parametrize(
    ("hosts", "opening"), [(None, "1 machine with 2 processes (CPU)"), ("1,1", "2 machines (CPU)")]
)
def test_the_processes_of_one_machine_are_not_called_machines(monkeypatch, tmp_path, hosts, opening):
    job = ScriptedRun(monkeypatch, places=[("a", 0)] * 2, method="auto", hosts=hosts)
    job.report.output_dir = str(tmp_path)
    job.state.link = LinkBandwidth(2e9, True)
    take_steps(job, timed("int4", 1.0, 2.0), 11, 1.0)
    assert job.lines[0].startswith(f"hf-decentral: {opening}, at least 2 Gbit/s. Using 4-bit")
    speedup, line = finish(job)
    assert speedup == pytest.approx(2) and line.startswith("Saved about 10 s")
    details = (tmp_path / FILE_NAME).read_text()
    assert ("2 workers on 1 machine" in details) == ("per worker" in details) == (hosts is None)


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
            loop.train(12)
        record(name, loop.figures())
    return said, metrics


class Stop(TrainerCallback):
    tolerates_gossip = True

    def on_step_end(self, args, state, control, **kwargs):
        control.should_training_stop = state.global_step == 16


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
        assert method in choice and "Without this package: " in times
        assert re.match(r"hf-decentral: Saved (about|at least) .* the stock job would take", end)
        assert metrics[name]["sync_speedup"] > 1
        details = Path(end.partition("Details: ")[2]).read_text()
        assert "2 workers on 2 machines" in details and "\n  time      16 steps" in details
    assert re.search(r"add about \d+ to your 1,000 steps .* is assumed", loss) and "in int4" not in details

    assert "plain DDP would take" in said["unwritable"][-1] and "not be written" in said["unwritable"][-1]
    assert "Details" not in said["absent"][-1] and not (tmp_path / "absent").exists()
