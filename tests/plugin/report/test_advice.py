"""When a run advises ``method=auto``, and what a streamed run reports of its costs."""

import os
import re
from dataclasses import replace

import pytest
import torch

from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.planning import choose_automatic
from hf_decentral.plugin import lifecycle
from hf_decentral.plugin.report.auto_advice import AutoOffer
from hf_decentral.plugin.report.early_line import format_early_line
from hf_decentral.plugin.report.figures import compute_run_metrics
from hf_decentral.plugin.report.final_report import format_report
from hf_decentral.plugin.report.summary import RunSummary, StreamCosts
from hf_decentral.plugin.running_job import add_step_time
from hf_decentral.sync.chooser.step_ratios import (
    Training,
    estimate_gossip_ratio,
    estimate_stream_ratio,
)
from hf_decentral.sync.handlers import job_clock
from hf_decentral.sync.handlers.job_clock import JobClock, JobTimes
from hf_decentral.sync.handlers.tally import TrainingTotals
from hf_decentral.sync.transport.link_test import LinkBandwidth
from tests.job.planner.clusters import cluster
from tests.plugin.report.loops import Loop, listen
from tests.processes import OUR_LAUNCHER, run
from tests.trainer import runs


def make_offer(transfer, steps=0, averaging="plain"):
    """Return the offer for a model of 8 MB that takes so many seconds to send."""
    profile = cluster(2, link=f"{64 / transfer}mbit", parameter_bytes=8e6)
    return AutoOffer(Job.from_profile(profile, steps=steps), averaging, ("topology",))


def describe(transfer, waited, slowest=1.0, end=0.0, **more):
    """Return the early line and the report of steps that compute for 1 s, 2 s alone, and send 8 MB."""
    times = JobTimes.add_up()
    times.spent.update(computing=1.0, waiting=waited)
    times.alone["computing"] = 2.0
    job = JobTimes.add_up(*[times] * 11)
    job.spent["last_wait"] = end
    totals = [[TrainingTotals(11, 10 + 10 * waited, 10 * waited, 8e7, 8e7, 1.0)]] * 2
    link, names = LinkBandwidth(64e6 / transfer, False), {0: "a", 1: "b"}
    summary = RunSummary("machine", totals, {0: 1.0, 1: slowest}, names, link, times=job, **more)
    return format_early_line(summary, [times] * 2), format_report(summary, compute_run_metrics(summary))


def advise(transfer, waited, averaging="plain", **more):
    early, report = describe(transfer, waited, offer=make_offer(transfer, averaging=averaging), **more)
    text = report.partition("  faster")[2].strip()
    assert early.partition("\nhf-decentral: ")[2][:-1] == text
    return text


def test_auto_is_advised_with_the_gain_that_the_planner_gives_it():
    row = choose_automatic(add_step_time(make_offer(4).job, 1.0))
    text = advise(4, 3)
    assert f"the same loss about {4 / row.loss_adjusted_step_seconds:.1f} times as soon" in text
    assert text.endswith("Set `decentral_method: auto` (or DECENTRAL_METHOD=auto), drop topology, and resume")
    assert "with streamed gossip and an assumed" in advise(1600, 1599)


def test_auto_is_advised_only_where_it_is_clearly_sooner():
    assert not advise(1.15, 0.15)
    assert advise(0.1, 0.0, "", step_ratio=1.45)  # gossip's further steps
    assert not advise(2, 15)  # the link is not the cause
    assert not advise(4, 15, slowest=16)
    assert not advise(4, 3, "auto") and advise(1600, 1599, "auto")
    assert not advise(1600, 1599, "stream(25, 2)")


def report_stream(waited=0.0, end=0.0, steps=0, waited_seconds=0.0, transfer=0.8):
    """Describe a stream whose period's messages take 250 s."""
    job = replace(make_offer(64, steps).job, stream_figures={"payload_bytes": 250e6 / 8})
    stream, ratio = StreamCosts(job, 25, waited_seconds), estimate_stream_ratio(job.training, 25)
    return describe(transfer, waited, end=end, stream=stream, step_ratio=ratio)


def test_a_streamed_gain_counts_the_further_steps_and_the_end():
    early, report = report_stream(end=2.75, steps=1000, transfer=8)
    ratio = estimate_stream_ratio(Training(steps=1000), 25)
    words = f"or {1.6 / ratio:.2f} to the same loss with {ratio:g} times the steps"
    assert f"{words} and the wait at the end." in early and f"{words}." in report
    # On a faster link, the stock job takes at least 1.06 s on all machines.
    early, _ = report_stream(end=2.75, steps=1000)
    assert f"or {0.8 * 1.06 / ratio:.2f} to " in early and "the steps and the wait at the end" in early


def test_the_advice_of_a_streamed_run_names_its_real_cause():
    report = report_stream(end=11.0)[1]
    assert "the end took 50% of the time" in report and "log less" not in report
    assert "delivers the stream late" in report_stream(1.0, waited_seconds=1.0)[1]
    assert "round trips" in report_stream(1.0)[1]
    assert "one bit of each weight in 25 steps, so a longer job" in report_stream(steps=11)[1]
    assert "advice" not in report_stream()[1]


def test_a_wait_after_the_last_step_belongs_to_the_end(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(job_clock, "read_clock_after_device_sync", lambda _: now[0])
    clock = JobClock(0.0, torch.device("cpu"), lambda: (now[0], 0.0))
    now[0] = 1.0
    clock.end_lap()
    clock.end_step(2, (), False)
    now[0] = 8.0
    spent = clock.read_job_times().spent
    assert (spent["waiting"], spent["last_wait"]) == (1, 7)


def _train_on_a_slow_link(rank, folder):
    os.environ.update(OUR_LAUNCHER, GROUP_RANK=str(rank), LOCAL_RANK="0")
    lifecycle.measure_link_bandwidth = lambda *_: LinkBandwidth(1e4, False)  # loopback is too fast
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
    runs.shallow_trainer(folder, topology="auto", optim="accumadam", max_steps=20).train()
    return [*said, "\n".join(record.getMessage() for record in log.buffer)]


@pytest.mark.processes
def test_runs_advise_in_their_first_steps_and_a_streamed_one_counts_its_steps(tmp_path):
    (reduced, gossiped, loop, streamed, automatic), others = run(2, _train_on_a_slow_link, str(tmp_path))
    advice = "DECENTRAL_METHOD=auto), drop topology and averaging, and resume"
    assert f"{advice}.\n" in reduced and f"{advice}.\n" in gossiped
    assert "streamed gossip" in reduced and "streamed gossip" not in loop  # auto never takes it in a loop
    ratio = estimate_gossip_ratio(Training(has_accumadam=False))
    assert f"same loss with an assumed {ratio:g} times the steps" in gossiped
    ratio = estimate_stream_ratio(Training(steps=16, has_accumadam=False), 2)
    assert streamed.count(f"to the same loss with an assumed {ratio:g} times the steps") == 2, streamed
    [period] = re.findall(r"auto: complete, stream\((\d+)", automatic)
    ratio = estimate_stream_ratio(Training(steps=20), int(period))
    assert f"Expect about {ratio:.2f} times the steps" in automatic
    assert f"with an assumed {ratio:g} times the steps and the wait at the end" in automatic, automatic
    assert (
        automatic.count(f"with an assumed {ratio:g} times the steps") == 2 and "incomplete" not in automatic
    )
    assert "20 steps, " in automatic
    assert "DECENTRAL_METHOD" not in "".join(others)
