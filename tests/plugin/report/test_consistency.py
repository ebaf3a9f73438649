"""The early line, the report and the metrics of one run tell the same."""

import os
import re
from statistics import fmean

import pytest
import torch

from hf_decentral.plugin import lifecycle
from hf_decentral.plugin.report.figures import compute_run_metrics, estimate_stock_steps
from hf_decentral.plugin.report.final_report import format_report
from hf_decentral.plugin.report.saving import estimate_saving
from hf_decentral.plugin.report.summary import RunSummary
from hf_decentral.sync.handlers import job_clock
from hf_decentral.sync.handlers.job_clock import JobTimes
from hf_decentral.sync.handlers.tally import TrainingTotals
from hf_decentral.sync.transport.link_test import LinkBandwidth
from tests.plugin.report.loops import Loop, listen
from tests.processes import run


def report_ddp(other_wait):
    times = JobTimes.add_up()
    times.spent.update(computing=9.5, waiting=0.3, exchange=0.2)
    times.alone["computing"] = 19.0
    totals = [[TrainingTotals(11, 10.0, waited, 8e7, 8e7, 1.0)] for waited in (0.3, other_wait)]
    summary = RunSummary("machine", totals, {0: 1.0, 1: 1.0}, {0: "a", 1: "b"}, is_ddp=True, times=times)
    metrics = compute_run_metrics(summary)
    return format_report(summary, metrics), metrics["wait_share"]


def test_plain_ddp_is_not_told_of_encoding():
    assert "encoding" not in report_ddp(0.3)[0]


def test_the_mean_wait_is_named_where_the_first_workers_differs():
    text, share = report_ddp(3.9)
    assert share == pytest.approx(0.21) and "waiting 3%" in text and "workers wait for 21%" in text
    assert "workers wait" not in report_ddp(0.3)[0]


def _train_with_auto(rank):
    os.environ.update(GROUP_RANK=str(rank), LOCAL_RANK="0")
    lifecycle.measure_link_bandwidth = lambda *_: LinkBandwidth(32 * 256 * 256 / 20, False)  # 20 s for DDP
    log, loop = listen(), Loop(topology="auto")
    loop.train(20, pause=0.01)
    loop.figures()
    return "\n".join(record.getMessage() for record in log.buffer)


@pytest.mark.processes
def test_the_early_line_counts_all_machines_bytes_after_a_choice():
    text, _ = run(2, _train_with_auto)
    in_bf16 = re.findall(r"(\S+) s for DDP with bf16", text)
    assert list(map(float, in_bf16)) == pytest.approx([10, 10], rel=0.05), text


def test_one_machine_takes_as_long_in_the_report_as_in_the_last_line(monkeypatch):
    """Sorted by length, the last steps are much shorter than the mean; and the first one compiles."""
    now = [0.0]
    monkeypatch.setattr(job_clock, "read_clock_after_device_sync", lambda device: now[0])
    monkeypatch.setattr(job_clock, "_read_preempted_seconds", lambda: 0.0)
    clock = job_clock.JobClock(0.0, torch.device("cpu"), lambda: (0.0, 0.0))
    lengths = [1.2 - 0.025 * step for step in range(40)]
    for seconds in [60.0, *lengths]:
        now[0] += seconds
        clock.end_lap("backward")
        clock.end_step(2, (), has_chosen=False)
    totals = [[TrainingTotals(41, sum(lengths), 0.0, 1e6, 8e9, lengths[-4])] for _ in range(2)]
    summary = RunSummary(
        "machine",
        totals,
        {0: 1.0, 1: 1.0},
        {0: "a", 1: "b"},
        LinkBandwidth(1e8, False),
        times=clock.read_job_times(),
        mean_step=clock.read_mean_step(),
        job_steps=41,
        compares_with_stock=True,
    )
    steps = estimate_stock_steps(summary, compute_run_metrics(summary))
    step, _ = steps["DDP on one machine"]
    assert step == pytest.approx(2 * fmean(lengths))
    first_step = 60 + lengths[0]
    assert estimate_saving(summary, None, 0).alone == pytest.approx(first_step + 40 * step)
