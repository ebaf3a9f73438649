"""When a run advises ``method=auto``, and what a streamed run reports of its costs."""

import os
import re
import time

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from hf_decentral.features.report import job_clock
from hf_decentral.features.report.advice import advise_on_link
from hf_decentral.features.report.final_report import format_early_line, format_report
from hf_decentral.features.report.further_steps import GossipMethod
from hf_decentral.features.report.job_clock import JobClock, JobTimes
from hf_decentral.features.report.summary import RunSummary, compute_run_metrics
from hf_decentral.job.planner.step_ratios import (
    Training,
    estimate_gossip_ratio,
    estimate_stream_ratio,
)
from hf_decentral.plugin import lifecycle
from hf_decentral.sync.handlers.tally import Traffic, TrainingTotals
from hf_decentral.sync.transport.link_test import LinkBandwidth
from tests.features.auto.links import long_steps, only_gossip
from tests.features.report.loops import Loop, listen
from tests.processes import OUR_LAUNCHER, run
from tests.trainer import runs


def summarize(transfer, waited, slowest=1.0, end=0.0, **more):
    """Return 11 steps that compute for 1 s, and whose 8 MB take the link ``transfer`` seconds."""
    job = JobTimes(computing=11.0, waiting=11 * waited, last_wait=end)
    totals = [[TrainingTotals(11, 10 + 10 * waited, 10 * waited, 8e7, 8e7, 1.0)]] * 2
    link, names = LinkBandwidth(64e6 / transfer, False), {0: "a", 1: "b"}
    return RunSummary("machine", totals, {0: 1.0, 1: slowest}, names, link, times=job, **more)


def report(*args, **more):
    summary = summarize(*args, **more)
    return format_report(summary, compute_run_metrics(summary))


def advise(transfer, waited, can_take_auto=True, **more):
    """Return the advice of the report, after checking that the two earlier lines agree with it."""
    summary = summarize(transfer, waited, can_take_auto=can_take_auto, auto_overrides=["topology"], **more)
    step = JobTimes(computing=1.0, waiting=waited)
    advice = format_report(summary, compute_run_metrics(summary)).partition("  advice")[2].strip()
    assert format_early_line(summary, [step] * 3).endswith(f"{advice}.")
    if "slowest" not in more:  # after one step, the other machines' times are not known
        assert bool(advise_on_link(summary, step)) == ("auto" in advice and waited >= 1)
    return advice


def test_auto_is_advised_by_the_measured_waits_and_without_a_factor():
    assert advise(4, 3) == (
        "waiting took 75% of the time; this run's bytes fill the link, so try `decentral_method: auto` in "
        "place of topology, or measure each method with `hf-decentral compare`"
    )


def test_auto_is_advised_only_where_the_steps_wait_for_the_link():
    assert not advise(1.15, 0.15) and "auto" in advise(1.4, 0.4)
    assert "round trips" in advise(2, 15)
    assert "b computes for longer" in advise(4, 15, slowest=16)
    assert "auto" not in advise(4, 3, can_take_auto=False)


def test_the_advice_of_a_streamed_run_names_its_real_cause():
    text = report(0.8, 0.0, end=11.0, stream_late_seconds=0.0)
    assert "the end took 50% of the time" in text and "log less" not in text
    assert "delivers the stream late" in report(0.8, 1.0, stream_late_seconds=1.0)
    assert "round trips" in report(0.8, 1.0, stream_late_seconds=0.0)
    assert "advice" not in report(0.8, 0.0, stream_late_seconds=0.0)


def test_the_early_line_names_the_cure_for_a_read_in_each_step():
    steps = [JobTimes(computing=1.0, evaluation=1.0)] * 3
    always = summarize(0.8, 0.0, job_steps=11, reads=[1.0] * 10)
    assert "use_local_weights()" in format_early_line(always, steps)
    twice = summarize(0.8, 0.0, job_steps=11, reads=[1.0] * 2)
    assert "use_local_weights()" not in format_early_line(twice, steps)


def test_a_short_stream_is_told_why_it_needs_more_steps():
    stream = GossipMethod("complete", "stream(25, 2)", Training())
    assert stream.estimate_ratio(11) == estimate_stream_ratio(Training(steps=11), 25)
    assert "one bit of each weight in 25 steps, so a longer job" in stream.explain_ratio(11)
    assert not stream.explain_ratio(100_000) and not GossipMethod("aer", "plain", Training()).explain_ratio(
        11
    )
    text = report(0.8, 0.0, step_ratio=1.3, ratio_cause="a cause")
    assert "loss      expect All-Reduce's loss after 1.3 times the steps; a cause" in text


def test_a_wait_after_the_last_step_belongs_to_the_end(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(job_clock, "read_clock_after_device_sync", lambda _: now[0])
    clock = JobClock(0.0, torch.device("cpu"), lambda: (now[0], 0.0))
    now[0] = 1.0
    clock.end_lap()
    clock.end_step(False)
    now[0] = 8.0
    spent = clock.read_job_times()
    assert (spent["waiting"], spent["last_wait"]) == (1, 7)


def _train_on_a_slow_link(rank, folder):
    os.environ.update(OUR_LAUNCHER, GROUP_RANK=str(rank), LOCAL_RANK="0")
    lifecycle.measure_link_bandwidth = lambda *_: LinkBandwidth(100, False)  # loopback is too fast
    # Each step seems to wait for a minute, and its bytes take that link longer.
    minutes = [0]
    register_optimizer_step_pre_hook(lambda *_: minutes.append(minutes[-1] + 1))
    job_clock.read_clock_after_device_sync = lambda _: time.perf_counter() + 60 * minutes[-1]
    Traffic.read_waited_seconds = lambda _: 60.0 * minutes[-1]
    log, said = listen(), []
    for topology, averaging in (("allreduce", "int4"), ("complete", "plain")):
        runs.shallow_trainer(folder, topology=topology, averaging=averaging, max_steps=3).train()
        said.append("\n".join(record.getMessage() for record in log.buffer))
        log.buffer.clear()
    for topology, averaging, steps in (("allreduce", "int4", 2), ("complete", "stream(2, 2)", 16)):
        loop = Loop(topology=topology, averaging=averaging)
        loop.train(steps, pause=0.01)
        loop.figures()
        said.append("\n".join(record.getMessage() for record in log.buffer))
        log.buffer.clear()
    lifecycle.measure_link_bandwidth = lambda *_: LinkBandwidth(1e4, False)
    with long_steps(), only_gossip("complete", "stream(60, 2)"):
        runs.shallow_trainer(folder, topology="auto", optim="accumadam", max_steps=20).train()
    return [*said, "\n".join(record.getMessage() for record in log.buffer)]


@pytest.mark.processes
def test_runs_advise_in_their_first_steps_and_a_streamed_one_counts_its_steps(tmp_path):
    (reduced, gossiped, loop, streamed, automatic), others = run(2, _train_on_a_slow_link, str(tmp_path))
    advice = r"a step has waited for \d+% .* try `decentral_method: auto` in place of topology and averaging"
    for text in (reduced, gossiped, loop):
        assert len(re.findall(advice, text)) == 1, text
    assert "decentral_method" not in streamed + "".join(others)
    ratio = estimate_gossip_ratio(Training(has_accumadam=False))
    assert f"loss after an assumed {ratio:g} times the steps" in gossiped
    ratio = estimate_stream_ratio(Training(steps=16, has_accumadam=False), 2)
    assert f"loss after an assumed {ratio:g} times the steps" in streamed, streamed
    assert "20 steps, " in automatic and "incomplete" not in automatic
    assert not re.search("as soon|alone|stock choice", reduced + gossiped + loop + streamed)
    [period] = re.findall(r"auto: complete, stream\((\d+)", automatic)
    ratio = estimate_stream_ratio(Training(steps=20), int(period))
    assert f"Expect about {ratio:.2f} times the steps" in automatic, automatic
    assert f"loss after an assumed {ratio:g} times the steps" in automatic, automatic
