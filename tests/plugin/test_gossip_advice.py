"""The format that the early line and the report suggest to a gossip run."""

import os
from dataclasses import replace

import pytest
import torch

from hf_decentral.handlers.job_clock import JobTimes
from hf_decentral.handlers.tally import TrainingTotals
from hf_decentral.plugin.figures import RunSummary, compute_run_metrics, format_early_line, format_report
from hf_decentral.plugin.gossip_advice import SmallerFormat
from hf_decentral.transport.link_test import LinkBandwidth
from tests.plugin.test_report import Loop
from tests.processes import run

INT4 = SmallerFormat("int4", "plain", "its memory", sent_bytes=1e6)


def suggest(transfer, waited, smaller=INT4, slowest=1.0):
    """Return the suggestion for steps that compute for 1 s and send 8 MB."""
    times = JobTimes.add_up()
    times.spent.update(computing=11.0, waiting=11 * waited)
    times.alone["computing"] = 44.0
    totals = [[TrainingTotals(11, 10 + 10 * waited, 10 * waited, 8e7, 8e7, 1.0)]] * 2
    link, names = LinkBandwidth(64e6 / transfer, False), {0: "a", 1: "b"}
    run = RunSummary(
        "machine", totals, {0: 1.0, 1: slowest}, names, link, times=times, smaller_format=smaller
    )
    report = format_report(run, compute_run_metrics(run))
    text = report.partition("  faster")[2].strip()
    assert format_early_line(run, [times] * 2).partition("waits for the link: ")[2][:-1] == text
    assert not (text and "allreduce" in report)
    return text


def test_a_format_is_suggested_only_for_the_time_that_the_link_costs():
    assert "--averaging int4, a step would take about 1 s instead of 2 s, with its memory" in suggest(2, 1)
    assert "2 s instead of 16 s" in suggest(16, 15)
    assert "3 s instead of 4 s" in suggest(4, 3, slowest=3)
    assert not suggest(2, 1, slowest=2) and not suggest(1.05, 0.05)
    assert not suggest(0.5, 0.5) and suggest(0.5, 0.5, replace(INT4, overlap=0))
    assert not suggest(2, 1, replace(INT4, sent_bytes=9e6))


def test_coding_counts_against_the_saving_and_draws_no_random_numbers():
    before = torch.get_rng_state()
    assert not suggest(2, 1, replace(INT4, coded_numel=1e12, like=torch.empty(0)))
    assert torch.equal(torch.get_rng_state(), before)


def _find_formats(rank):
    os.environ.update(GROUP_RANK=str(rank // 2), LOCAL_RANK=str(rank % 2))

    def train(topology, averaging="plain"):
        loop = Loop(topology=topology, averaging=averaging)
        loop.train(5)
        loop.figures()
        return loop.plugin.report._smaller

    cases = [("every(2, complete)",), ("every(2, complete)", "int4"), ("then(ring, 2, allreduce)",)]
    return [train(*case) for case in cases]


@pytest.mark.processes
def test_a_run_knows_the_bytes_and_memory_of_its_smaller_format():
    smaller, smallest, switched = run(3, _find_formats)[0]
    assert (smaller.name, smaller.overlap, smallest, switched) == ("int4", 0.5, None, None)
    assert smaller.sent_bytes == 256 * 256 * 17 / 32 and smaller.memory.startswith("4.4 extra copies")
