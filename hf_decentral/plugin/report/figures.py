"""Compute a run's metrics from its summary, and estimate the stock job's step."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict
from statistics import fmean

from hf_decentral.plugin.report import stock
from hf_decentral.plugin.report.summary import RunSummary
from hf_decentral.sync.handlers.tally import TrainingTotals
from hf_decentral.sync.transport.link_test import LinkBandwidth
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.network import estimate_tcp_rate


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
        metrics["speedup"] = times.speedup
        metrics["speedup_over_fastest"] = summary.baselines.compute_gain_over_fastest(times)
        if summary.tokens.saved_share:
            metrics["speedup_from_padding"] = summary.baselines.compute_padding_gain(times)
        for part in ("evaluation", "checkpoints", "collectives"):
            metrics[f"{part}_seconds"] = times.spent[part]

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
        if summary.link is not None and not summary.is_ddp:
            busy = max(map(_compute_busy_seconds, processes))
            shortest, longest = _estimate_ddp_step_time(summary, summary.link, busy, metrics)
            metrics["ddp_step_seconds_min"] = shortest
            metrics["ddp_step_seconds_max"] = longest
    return metrics


def _compute_busy_seconds(totals: TrainingTotals) -> float:
    return max(0.0, totals.seconds - (totals.waited_seconds or 0.0)) / (totals.steps - 1)


def get_one_connection_bandwidth(link: LinkBandwidth) -> LinkBandwidth:
    """Return the part of a link's bandwidth that a single TCP connection gets."""
    bandwidth = read_launch_info().one_connection
    return LinkBandwidth(bandwidth, False) if 0 < bandwidth < link.bits_per_second else link


def _estimate_ddp_step_time(
    summary: RunSummary,
    link: LinkBandwidth,
    busy: float,
    metrics: Mapping[str, float],
    traffic_factor: float = 1.0,
) -> tuple[float, float]:
    """Estimate lower and upper bounds for the time that a step would take with plain DDP on this link.

    The lower bound is the planner's step, in which the transfer overlaps with backward. The upper bound has
    no overlap, and adds this run's other waiting: latency, uneven steps, evaluations and checkpoints.
    DDP has one connection. The launcher's test of it may end before the first lost packet, so the upper bound
    also takes the bandwidth that TCP keeps at the measured loss.

    Args:
        busy: the seconds of a step without waiting, on the slowest process.
        traffic_factor: the bytes of another stock job, as a multiple of DDP's.
    """
    info = read_launch_info()
    one_connection = get_one_connection_bandwidth(link)
    tcp_bandwidth = min(one_connection.bits_per_second, estimate_tcp_rate(info.round_trip, info.loss))
    if summary.faults or summary.shares:
        # The totals of an elastic run cover only this machine, and those of a balanced run unequal shares.
        busy = max([busy, *summary.compute_seconds.values()])
    busy /= 1 - summary.tokens.saved_time_share  # DDP also computes the padding that this run saves
    bits = 8 * traffic_factor * metrics["ddp_bytes_per_step"]
    transfer = bits / one_connection.bits_per_second
    run_transfer = 8 * metrics["bytes_per_step"] / link.bits_per_second
    if link.is_lower_bound:  # the link may be so fast that this run's extra bytes cost nothing
        run_transfer = min(run_transfer, transfer)
    longest = max(busy, metrics["step_seconds"] - run_transfer) + bits / tcp_bandwidth
    if one_connection.is_lower_bound:
        return busy, longest
    # A job that sends half as much fills the same buckets, as if its link were twice as fast.
    shortest = stock.predict_even_step(
        metrics["ddp_bytes_per_step"],
        len(summary.totals),
        busy,
        one_connection.bits_per_second / traffic_factor,
    )
    return min(shortest, longest), longest


def estimate_stock_steps(
    summary: RunSummary,
    metrics: Mapping[str, float],
    get_busy_seconds: Callable[[TrainingTotals], float] = _compute_busy_seconds,
) -> stock.StockSteps:
    """Estimate the stock job's step for the same global batch, on the fastest machine and on all."""
    if summary.link is None or summary.mean_step is None or "ddp_step_seconds_min" not in metrics:
        return {}
    if summary.is_one_computer:
        return {}
    job = summary.stock_job
    alone = summary.baselines.estimate_seconds_alone(summary.mean_step)
    busy = max(get_busy_seconds(totals) for unit in summary.totals for totals in unit)
    bf16_factor = 2 / summary.weight_itemsize
    shortest, _ = _estimate_ddp_step_time(summary, summary.link, busy, metrics, bf16_factor)
    _, longest = _estimate_ddp_step_time(
        summary, summary.link, busy, metrics, bf16_factor * job.relative_traffic
    )
    return {
        f"{job.library} on {summary.baselines.faster_name or 'one machine'}": (alone, alone),
        f"{job.fastest_method_name} on all machines": (shortest, longest),
    }


def is_stock_job_the_baseline(summary: RunSummary, stock_steps: stock.StockSteps) -> bool:
    """Return whether the report first compares the run with the stock job, and not with one machine."""
    return summary.compares_with_stock or stock.can_all_machines_win(stock_steps)
