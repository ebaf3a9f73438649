"""The early line, the report and the metrics of one run tell the same."""

import os
import re

import pytest

from hf_decentral.features.report.final_report import format_report
from hf_decentral.features.report.job_clock import JobTimes
from hf_decentral.features.report.summary import RunSummary, compute_run_metrics
from hf_decentral.plugin import lifecycle
from hf_decentral.sync.handlers.tally import TrainingTotals
from hf_decentral.sync.transport.link_test import LinkBandwidth
from tests.features.auto.links import long_steps, only_gossip
from tests.features.report.loops import Loop, listen
from tests.processes import run


def report_ddp(other_wait):
    times = JobTimes(computing=9.5, waiting=0.3, exchange=0.2)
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
    with long_steps(), only_gossip("complete", "stream(4, 2)"):
        log, loop = listen(), Loop(topology="auto")
        loop.train(30, pause=0.01)
    return loop.figures(), "\n".join(record.getMessage() for record in log.buffer)


@pytest.mark.processes
def test_the_early_line_counts_all_machines_bytes_after_a_choice():
    (metrics, text), _ = run(2, _train_with_auto)
    assert "plain DDP would take at least 20 s for its bytes" in text, text
    [printed] = re.findall(r"at least (\S+) times as fast as plain DDP", text)
    assert float(printed) <= metrics["sync_speedup"] < float(printed) + 0.1
