"""Hold the measurements of all machines, and compute a run's metrics from them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from statistics import fmean, median

from hf_decentral.features.report.gain import Gain
from hf_decentral.features.report.job_clock import JobTimes
from hf_decentral.sync.handlers.state import Shares
from hf_decentral.sync.handlers.tally import HostFaultCounts, TrainingTotals
from hf_decentral.sync.transport.link_test import LinkBandwidth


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
        is_automatic: whether the run is under ``method=auto``.
        can_take_auto: whether ``method=auto`` could give the run another method.
        auto_overrides: the names of the run's settings that would override that.
        stream_late_seconds: how long a mean step has waited for a stream's fragments; None without a stream.
        gain: the steps beside the stock job's; None if nothing is known of those.
        rival: the name of that stock job.
        step_ratio: the steps that the run's method needs for All-Reduce's loss, over All-Reduce's steps.
        is_ratio_assumed: whether that ratio was not measured for such a job.
        ratio_cause: why that ratio is higher than in a long run, if it is.
        is_trainer: whether the job is a Trainer's ``train()``.
        saved_padding: the part of the script's padded tokens that regrouping by length has saved.
        shares_count_tokens: whether ``shares`` and ``relative_loads`` count tokens instead of samples.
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
    is_automatic: bool = False
    can_take_auto: bool = False
    auto_overrides: Sequence[str] = ()
    stream_late_seconds: float | None = None
    gain: Gain | None = None
    rival: str = "plain DDP"
    step_ratio: float = 1.0
    is_ratio_assumed: bool = False
    ratio_cause: str = ""
    is_trainer: bool = False
    saved_padding: float = 0.0
    shares_count_tokens: bool = False
    reads: Sequence[float] = ()
    devices: str = ""
    first_passes: Sequence[tuple[float, float]] = ()


def compute_run_metrics(summary: RunSummary) -> dict[str, float]:
    """Return a run's metrics, such as time and bytes per step, where known."""
    all_processes = [totals for unit in summary.totals for totals in unit]
    processes = [totals for totals in all_processes if totals.steps > 1]  # the first step is not counted
    is_complete = summary.is_complete and len(processes) == len(all_processes)

    metrics: dict[str, float] = {} if summary.faults is None else asdict(summary.faults)
    metrics |= {f"share_{unit}": share for unit, share in summary.shares.items()}
    largest = max(all_processes, key=lambda totals: totals.transfer_bytes)
    if largest.transfer_bytes:
        metrics |= {"transfer_bytes": largest.transfer_bytes, "transfer_seconds": largest.transfer_seconds}
    if summary.link is not None:
        link_key = "link_mbit_min" if summary.link.is_lower_bound else "link_mbit"
        metrics[link_key] = summary.link.bits_per_second / 1e6

    if processes:
        metrics["step_seconds"] = fmean(t.seconds / (t.steps - 1) for t in processes)
    times = summary.times
    if processes and times is not None:
        for part in ("evaluation", "checkpoints", "collectives"):
            metrics[f"{part}_seconds"] = times[part]
    if processes and summary.gain is not None and summary.gain.speedup is not None:
        metrics["speedup"] = summary.gain.speedup

    if is_complete:
        units = len(summary.totals)
        metrics["bytes_per_step"] = sum(t.sent_bytes / (t.steps - 1) for t in processes) / units
        metrics["ddp_bytes_per_step"] = sum(t.ddp_bytes / (t.steps - 1) for t in processes) / units
        averaged_bytes = sum(t.averaged_bytes / (t.steps - 1) for t in processes) / units
        if averaged_bytes:
            metrics["averaged_bytes_per_step"] = averaged_bytes

    if processes and all(t.waited_seconds is not None for t in processes):
        metrics["wait_share"] = fmean(min(1.0, (t.waited_seconds or 0.0) / t.seconds) for t in processes)
    if "wait_share" in metrics and is_complete:
        seconds = summary.compute_seconds
        if len(seconds) > 1 and min(seconds.values()) > 0:
            metrics["slowest"] = max(seconds, key=seconds.__getitem__)
            metrics["slowest_factor"] = max(seconds.values()) / min(seconds.values())
    return metrics


def add_row_shares(run: RunSummary, rows: Sequence[dict[int, int]], units: Sequence[int]) -> RunSummary:
    """Add each unit's share of the samples to a summary, and scale its time to that of an equal share."""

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
    for worker, worker_seconds in shares.equal_share_seconds.items():
        unit = units[worker]
        if unit in summary.names and worker_seconds > 0:
            seconds[unit] = max(worker_seconds, seconds.get(unit, 0.0))
    full = sorted({units[worker] for worker in shares.single_pass_workers} & set(summary.names))
    seconds = seconds or dict(summary.compute_seconds)
    return replace(
        summary,
        compute_seconds=seconds,
        follows_speeds=not shares.has_fixed_speeds,
        units_with_full_memory=full,
    )


def summarize_row_shares_by_host(
    steps: Sequence[Mapping[int, int]], hosts: Sequence[int]
) -> tuple[dict[int, float], dict[int, float]]:
    """Return each host's part of the last step's rows, and its usual rows as a multiple of an equal share.

    Args:
        steps: each live worker's rows, for some steps.
        hosts: the host of each worker.
    """
    shares = defaultdict[int, float](float)
    loads = defaultdict[int, list[float]](list)
    full = max(reversed(steps), key=lambda rows: sum(rows.values()))  # an epoch's last step may be short
    for worker, count in full.items():
        shares[hosts[worker]] += count / sum(full.values())
    for rows in steps:
        for worker, count in rows.items():
            loads[hosts[worker]].append(count / fmean(rows.values()))
    return dict(shares), {host: median(own) for host, own in loads.items()}
