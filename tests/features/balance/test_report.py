"""The report names the slower host, also if a second pass made the faster one finish last."""

from hf_decentral.features.report.final_report import format_report
from hf_decentral.features.report.summary import (
    RunSummary,
    add_measured_speeds,
    add_row_shares,
    compute_run_metrics,
)
from hf_decentral.sync.handlers.state import Shares
from hf_decentral.sync.handlers.tally import TrainingTotals


def test_hosts_are_compared_at_equal_shares():
    shares, totals = Shares(), TrainingTotals(11, 10.0, 4.0, 1e6, 1e7)
    shares.equal_share_seconds = {0: 0.8, 1: 1.2}
    for rows, full in (([9, 7], []), ([7, 9], []), ([8, 8], [0]), ([8, 8], [1])):
        shares.single_pass_workers = full
        run = RunSummary("machine", [[totals]] * 2, {0: 1.6, 1: 1.2}, {0: "fast", 1: "slow"})
        run = add_measured_speeds(add_row_shares(run, [dict(enumerate(rows))], [0, 1]), shares, [0, 1])
        text = format_report(run, compute_run_metrics(run))
        assert "slow computes 1.5" in text and "balance=speed" not in text
        assert ("memory" in text) == (full == [0])
