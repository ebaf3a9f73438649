"""Hold the measurements of all machines, from which a run's report is computed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from hf_decentral.job.planner.job import Job
from hf_decentral.job.planner.stream import estimate_catch_up_seconds
from hf_decentral.job.planner.stream_costs import derive_conditions
from hf_decentral.plugin.report.auto_advice import AutoOffer
from hf_decentral.plugin.report.fastest import Baselines
from hf_decentral.sync.chooser.step_ratios import estimate_stream_ratio
from hf_decentral.sync.handlers.job_clock import JobTimes
from hf_decentral.sync.handlers.state import Shares, StockJob
from hf_decentral.sync.handlers.tally import HostFaultCounts, TrainingTotals
from hf_decentral.sync.handlers.token_totals import TokenTotals
from hf_decentral.sync.transport.link_test import LinkBandwidth


@dataclass(frozen=True)
class StreamCosts:
    """The costs of a run's streamed gossip. It keeps no model alive.

    Attributes:
        waited_seconds: how long a mean step has waited for the other machines' fragments.
    """

    job: Job
    period: int
    waited_seconds: float = 0.0

    @property
    def catch_up_seconds(self) -> float:
        """Each step's share of the expected wait at the end of the run."""
        return estimate_catch_up_seconds(derive_conditions(self.job), self.job.steps)

    def explain_further_steps(self) -> str:
        """Return the advice for a run whose steps are fast enough, but too many."""
        in_long_run = estimate_stream_ratio(self.job.training._replace(steps=0), self.period)
        if estimate_stream_ratio(self.job.training, self.period) <= in_long_run:
            return ""
        return (
            "the further steps take most of the gain; "
            f"the link carries one bit of each weight in {self.period} steps, so a longer job gains more"
        )


@dataclass(frozen=True)
class RunSummary:
    """The measurements of all hosts at the end of a run, from which its report is computed.

    The report compares "units": the machines, or the workers if there is only one machine. The mappings
    below have an entry for each unit, by its index.

    Attributes:
        unit: "machine" or "worker".
        totals: the steps, seconds and bytes of each process that has reported, grouped by unit.
        compute_seconds: each unit's time for a step, without waiting.
        names: each unit's name in the report.
        note: a remark on which machines the figures cover, if not all.
        is_ddp: whether the run itself is plain DDP.
        is_complete: whether every process has reported; otherwise sums and comparisons are left out.
        shares: each unit's share of the last step's samples, if the batch was balanced by speed.
        equal_reason: why the shares were equal, although the settings ask for balancing.
        relative_loads: the usual samples of each unit's workers, as a multiple of an equal share.
        differences: how the machines' code, data and arguments differ.
        follows_speeds: whether the shares came from measured speeds.
        units_with_full_memory: the units whose memory had no room for a second pass.
        chosen_format: the gradient format that the run chose, or took from a checkpoint.
        times: the job's times on the reporting machine; None on one machine, or if waits were not timed.
        job_steps: the steps that ``times`` covers. The totals are reset when a run chooses its topology.
        offer: what ``method=auto`` would choose from, if the run could take that.
        stream: the costs of the run's streamed gossip, if it uses that.
        step_ratio: the steps that the run's method needs for All-Reduce's loss, over All-Reduce's steps.
        is_ratio_assumed: whether that ratio was not measured for such a job.
        reporting_unit: the unit that prints the report.
        processes: each unit's number of processes.
        speeds: each unit's samples in a fixed time, if the balancer has timed its workers.
        pass_share: the share of forward and backward in a step of the reporting machine, if it ran alone.
        is_trainer: whether the job is a Trainer's ``train()``.
        tokens: the padded tokens of the steps, if their samples differ in length.
        shares_count_tokens: whether ``shares`` and ``relative_loads`` count tokens instead of samples.
        compares_with_stock: whether the baseline is the stock job on these machines, and not one machine.
        weight_itemsize: the bytes of one trained parameter, with which ``totals`` count DDP's traffic.
        mean_step: the part of ``times`` for one step after the first.
        is_one_computer: whether the machines are only launchers on one computer, without an emulated link.
        reads: the reporting process's wait for the workers' mean, after each step at which it read the model.
        devices: the kinds of device that have trained, such as "NVIDIA H200".
        first_passes: those of ``JobClock``, if NCCL sends plain gossip during them.
    """

    unit: str
    totals: Sequence[Sequence[TrainingTotals]]
    compute_seconds: Mapping[int, float]
    names: Mapping[int, str]
    link: LinkBandwidth | None = None
    faults: HostFaultCounts | None = None
    note: str = ""
    is_ddp: bool = False
    is_complete: bool = True
    shares: Mapping[int, float] = field(default_factory=dict)
    equal_reason: str = ""
    relative_loads: Mapping[int, float] = field(default_factory=dict)
    differences: Mapping[str, Sequence[str]] = field(default_factory=dict)
    follows_speeds: bool = False
    units_with_full_memory: Sequence[int] = ()
    chosen_format: str = ""
    times: JobTimes | None = None
    job_steps: int = 0
    offer: AutoOffer | None = None
    stream: StreamCosts | None = None
    step_ratio: float = 1.0
    is_ratio_assumed: bool = False
    reporting_unit: int = 0
    processes: Mapping[int, int] = field(default_factory=dict)
    speeds: Mapping[int, float] = field(default_factory=dict)
    pass_share: float = 1.0
    is_trainer: bool = False
    tokens: TokenTotals = field(default_factory=TokenTotals)
    shares_count_tokens: bool = False
    compares_with_stock: bool = False
    stock_job: StockJob = field(default_factory=StockJob)
    weight_itemsize: int = 4
    mean_step: JobTimes | None = None
    is_one_computer: bool = False
    reads: Sequence[float] = ()
    devices: str = ""
    first_passes: Sequence[tuple[float, float]] = ()

    @property
    def baselines(self) -> Baselines:
        """The single machines that the run is compared with."""
        speeds = self.speeds
        if not speeds:
            speeds = {
                unit: self.processes.get(unit, 1) / seconds
                for unit, seconds in self.compute_seconds.items()
                if seconds > 0
            }
        return Baselines(
            self.names, speeds, self.reporting_unit, self.pass_share, self.tokens.saved_time_share
        )


def add_row_shares(run: RunSummary, rows: Sequence[dict[int, int]], units: Sequence[int]) -> RunSummary:
    """Add each unit's share of the samples to a summary, and scale its time to that of an equal share."""
    from hf_decentral.job.balance.shares import summarize_row_shares_by_host  # only a balanced run loads it

    shares, loads = summarize_row_shares_by_host(rows, units)
    seconds = {
        unit: unit_seconds / loads.get(unit, 1.0) for unit, unit_seconds in run.compute_seconds.items()
    }
    is_ddp = run.is_ddp and set(loads.values()) == {1.0}
    return replace(run, shares=shares, relative_loads=loads, compute_seconds=seconds, is_ddp=is_ddp)


def add_measured_speeds(summary: RunSummary, shares: Shares, units: Sequence[int]) -> RunSummary:
    """Add the balancer's times, if it took any. Unlike a time per sample, they count each pass's overhead."""
    if shares.equal_share_seconds is None:
        return summary
    seconds: dict[int, float] = {}
    speeds: dict[int, float] = {}
    for worker, worker_seconds in shares.equal_share_seconds.items():
        unit = units[worker]
        if unit in summary.names and worker_seconds > 0:
            seconds[unit] = max(worker_seconds, seconds.get(unit, 0.0))
            speeds[unit] = speeds.get(unit, 0.0) + 1 / worker_seconds
    full = sorted({units[worker] for worker in shares.single_pass_workers} & set(summary.names))
    seconds = seconds or dict(summary.compute_seconds)
    return replace(
        summary,
        compute_seconds=seconds,
        speeds=speeds,
        follows_speeds=not shares.has_fixed_speeds,
        units_with_full_memory=full,
    )
