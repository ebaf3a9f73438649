"""Turn the tallies of a run's hosts into the figures and the lines of its report."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from statistics import fmean

from hf_decentral.plugin.report import stock
from hf_decentral.plugin.report.fastest import NOTICEABLE, WORTHWHILE, Baselines
from hf_decentral.plugin.report.gain import (
    advise_on_averaged_passes,
    advise_on_full_link,
    advise_on_late_stream,
    describe_doubt,
    describe_gain,
    describe_padding,
    describe_parts,
    explain_small_gain,
)
from hf_decentral.plugin.report.gossip_advice import GossipOffer, describe_bf16_saving, is_link_the_cause
from hf_decentral.plugin.report.stream_gain import StreamCosts
from hf_decentral.sync.handlers.job_clock import JobTimes
from hf_decentral.sync.handlers.state import Shares, StockJob
from hf_decentral.sync.handlers.tally import HostFaultCounts, TrainingTotals
from hf_decentral.sync.handlers.token_totals import TokenTotals
from hf_decentral.sync.transport.link_test import LinkBandwidth
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.log import PREFIX, format_seconds, format_with_unit
from hf_decentral.utils.network import estimate_tcp_rate

KEY_PREFIX = "sync_"
_WORTH_A_LINE = 0.05  # of the bytes sent
_SAME_SHARE = 0.02  # of the time
_LONG_TRANSFER = 1.0  # seconds
_ONE_COMPUTER = (
    "no speedup is estimated, because all machines have the same host name and no link slows them; "
    "try the job on separate machines"
)
_HOW_TO_MEASURE = (
    "To measure it, run the script without this package and with its usual optimizer, and compare the losses"
)


@dataclass(frozen=True)
class RunSummary:
    """The measurements of all hosts at the end of a run, from which its report is computed.

    Attributes:
        unit: what the report compares: "machine", or "worker" in a run on one machine.
        totals: the steps, seconds and bytes of each process that has reported, grouped by host or worker.
        compute_seconds: the time of a step without waiting, by host or worker index.
        names: the display names, by host or worker index.
        note: a remark on which hosts the figures cover, if not all.
        is_ddp: whether the run itself is plain DDP.
        is_complete: whether every process has reported; otherwise sums and comparisons are left out.
        shares: the share of the last step's samples that each host or worker computed, if they were balanced.
        equal_reason: why they were not, although the settings ask for it.
        loads: the usual rows of each one's workers, as a multiple of an equal share.
        differences: how the machines differ, as in the ``RunState``.
        follows_speeds: whether the shares came from measured speeds.
        memory_full: the hosts or workers whose memory held no second pass.
        chosen_format: the gradient format that the run chose, or took from a checkpoint.
        times: the whole job's, on the machine that reports; None on one host, or if waits were not timed.
        job_steps: the steps that ``times`` covers; the totals start again when a run chooses its topology.
        offer: the gossip to suggest if the run waits for its link.
        stream: the costs of the run's own streamed gossip.
        gossips: whether the workers exchange weights.
        has_auto_topology: whether the run chooses by itself how they do.
        can_halve: whether it is fault-tolerant gossip that could send bf16 instead.
        has_smaller_format: False if no gradient format would send fewer bytes of this model.
        step_ratio: the steps that its method needs for All-Reduce's loss, over All-Reduce's.
        own: the machine that reports.
        processes: each machine's number of processes, if they differ.
        speeds: each machine's rows in a unit of time, if the balancer has timed its workers.
        pass_share: the passes' share of the reporting machine's computing alone.
        is_trainer: whether the job is a Trainer's ``train()``.
        tokens: the padded tokens of the steps, if their samples differ in length.
        shares_tokens: whether ``shares`` and ``loads`` count tokens.
        compares_with_stock: whether the reader has a stock job for these machines, and not for one of them.
        weight_width: the bytes of a trained weight, in which ``totals`` count DDP's traffic.
        recent: the times of the last steps.
        is_one_computer: whether the machines are only launchers on one computer, without an emulated link.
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
    loads: Mapping[int, float] = field(default_factory=dict)
    differences: Mapping[str, Sequence[str]] = field(default_factory=dict)
    follows_speeds: bool = False
    memory_full: Sequence[int] = ()
    chosen_format: str = ""
    times: JobTimes | None = None
    job_steps: int = 0
    offer: GossipOffer | None = None
    stream: StreamCosts | None = None
    gossips: bool = False
    has_auto_topology: bool = False
    can_halve: bool = False
    has_smaller_format: bool = True
    step_ratio: float = 1.0
    own: int = 0
    processes: Mapping[int, int] = field(default_factory=dict)
    speeds: Mapping[int, float] = field(default_factory=dict)
    pass_share: float = 1.0
    is_trainer: bool = False
    tokens: TokenTotals = field(default_factory=TokenTotals)
    shares_tokens: bool = False
    compares_with_stock: bool = False
    stock_job: StockJob = field(default_factory=StockJob)
    weight_width: int = 4
    recent: Sequence[JobTimes] = ()
    is_one_computer: bool = False

    @property
    def baselines(self) -> Baselines:
        """The machines that the run is compared with."""
        timed = {
            unit: unit_seconds for unit, unit_seconds in self.compute_seconds.items() if unit_seconds > 0
        }
        speeds = self.speeds or {
            unit: self.processes.get(unit, 1) / unit_seconds for unit, unit_seconds in timed.items()
        }
        return Baselines(self.names, speeds, self.own, self.pass_share, self.tokens.saved_time_share)


def add_row_shares(run: RunSummary, rows: Sequence[dict[int, int]], units: Sequence[int]) -> RunSummary:
    """Add each host's share of the rows to a summary, and scale its time to that of an equal share."""
    from hf_decentral.job.balance.shares import summarize_row_shares_by_host  # only a balanced run loads it

    shares, loads = summarize_row_shares_by_host(rows, units)
    seconds = {
        unit: unit_seconds / loads.get(unit, 1.0) for unit, unit_seconds in run.compute_seconds.items()
    }
    is_ddp = run.is_ddp and set(loads.values()) == {1.0}
    return replace(run, shares=shares, loads=loads, compute_seconds=seconds, is_ddp=is_ddp)


def add_measured_speeds(summary: RunSummary, shares: Shares, units: Sequence[int]) -> RunSummary:
    """Compare the hosts by the balancer's times, if it took any: unlike a time per row, they count passes."""
    if shares.equal_share_seconds is None:
        return summary
    seconds: dict[int, float] = {}
    speeds: dict[int, float] = {}
    for worker, worker_seconds in shares.equal_share_seconds.items():
        if (unit := units[worker]) in summary.names and worker_seconds > 0:
            seconds[unit] = max(worker_seconds, seconds.get(unit, 0.0))
            speeds[unit] = speeds.get(unit, 0.0) + 1 / worker_seconds
    full = sorted({units[worker] for worker in shares.single_pass_workers} & set(summary.names))
    seconds = seconds or dict(summary.compute_seconds)
    return replace(
        summary,
        compute_seconds=seconds,
        speeds=speeds,
        follows_speeds=not shares.has_fixed_speeds,
        memory_full=full,
    )


def compute_run_metrics(summary: RunSummary) -> dict[str, float]:
    """Return a run's metrics for experiment trackers, such as time and bytes per step, where known."""
    processes = [totals for unit in summary.totals for totals in unit if totals.steps > 1]
    figures: dict[str, float] = {} if summary.faults is None else asdict(summary.faults)
    figures |= {f"share_{unit}": share for unit, share in summary.shares.items()}
    largest = max((t for unit in summary.totals for t in unit), key=lambda t: t.transfer_bytes)
    if largest.transfer_bytes:
        figures |= {"transfer_bytes": largest.transfer_bytes, "transfer_seconds": largest.transfer_seconds}
    if summary.link is not None:
        figures["link_mbit_min" if summary.link.is_lower_bound else "link_mbit"] = (
            summary.link.bits_per_second / 1e6
        )
    if processes:
        figures["step_seconds"] = fmean(t.seconds / (t.steps - 1) for t in processes)
    if processes and summary.times is not None:
        figures["speedup"] = summary.times.speedup
        figures["speedup_over_fastest"] = summary.baselines.compute_gain_over_fastest(summary.times)
        if summary.tokens.saved_share:
            figures["speedup_from_padding"] = summary.baselines.compute_padding_gain(summary.times)
        for part in ("evaluation", "checkpoints", "collectives"):
            figures[f"{part}_seconds"] = summary.times.spent[part]
    is_complete = summary.is_complete and len(processes) == sum(map(len, summary.totals))
    if is_complete:
        figures["bytes_per_step"] = sum(t.sent_bytes / (t.steps - 1) for t in processes) / len(summary.totals)
        figures["ddp_bytes_per_step"] = sum(t.ddp_bytes / (t.steps - 1) for t in processes) / len(
            summary.totals
        )
        if averaged := sum(t.averaged_bytes / (t.steps - 1) for t in processes) / len(summary.totals):
            figures["averaged_bytes_per_step"] = averaged
    if processes and all(t.waited_seconds is not None for t in processes):
        figures["wait_share"] = fmean(min(1.0, (t.waited_seconds or 0.0) / t.seconds) for t in processes)
    if "wait_share" in figures and is_complete:
        figures |= _find_slowest_host(summary.compute_seconds)
        if summary.link is not None and not summary.is_ddp:
            bounds = _estimate_ddp_step_time(
                summary, summary.link, max(map(_compute_busy_seconds, processes)), figures
            )
            figures["ddp_step_seconds_min"], figures["ddp_step_seconds_max"] = bounds
    return {KEY_PREFIX + name: value for name, value in figures.items()}


def _compute_busy_seconds(totals: TrainingTotals) -> float:
    return max(0.0, totals.seconds - (totals.waited_seconds or 0.0)) / (totals.steps - 1)


def _find_slowest_host(seconds: Mapping[int, float]) -> dict[str, float]:
    if len(seconds) < 2 or min(seconds.values()) <= 0:
        return {}
    slowest = max(seconds, key=seconds.__getitem__)
    return {"slowest": slowest, "slowest_factor": seconds[slowest] / min(seconds.values())}


def get_one_connection_bandwidth(link: LinkBandwidth) -> LinkBandwidth:
    """Return the share of a link's bandwidth that traffic gets if it is not striped."""
    one = read_launch_info().one_connection
    return LinkBandwidth(one, False) if 0 < one < link.bits_per_second else link


def _estimate_ddp_step_time(
    summary: RunSummary, link: LinkBandwidth, busy: float, metrics: Mapping[str, float], traffic: float = 1.0
) -> tuple[float, float]:
    """Estimate lower and upper bounds for the time that a step would take with plain DDP on this link.

    The lower bound is the planner's step, in which the transfer overlaps with backward. The upper bound has
    no overlap, and adds this run's other waiting: latency, uneven steps, evaluations and checkpoints.
    DDP has one connection. The launcher's test of it may end before the first lost packet, so the upper bound
    also takes the bandwidth that TCP keeps at the measured loss.

    Args:
        busy: the seconds of a step without waiting, on the slowest process.
        traffic: a factor on DDP's bytes, for another stock job.
    """
    info = read_launch_info()
    one = get_one_connection_bandwidth(link)
    tcp_bandwidth = min(one.bits_per_second, estimate_tcp_rate(info.round_trip, info.loss))
    if summary.faults or summary.shares:  # the totals are only this host's, or not those of equal shares
        busy = max([busy, *summary.compute_seconds.values()])
    busy /= 1 - summary.tokens.saved_time_share  # DDP computes all padding
    bits = 8 * traffic * metrics["ddp_bytes_per_step"]
    transfer = bits / one.bits_per_second
    own_transfer = 8 * metrics["bytes_per_step"] / link.bits_per_second
    if link.is_lower_bound:  # on a faster link, bytes beyond DDP's may have cost nothing
        own_transfer = min(own_transfer, transfer)
    longest = max(busy, metrics["step_seconds"] - own_transfer) + bits / tcp_bandwidth
    if one.is_lower_bound:
        return busy, longest
    # A job that sends half as much fills the same buckets, as if its link were twice as fast.
    shortest = stock.predict_even_step(
        metrics["ddp_bytes_per_step"], len(summary.totals), busy, one.bits_per_second / traffic
    )
    return min(shortest, longest), longest


def _estimate_stock_steps(
    summary: RunSummary,
    metrics: Mapping[str, float],
    read_busy: Callable[[TrainingTotals], float] = _compute_busy_seconds,
) -> stock.StockSteps:
    """Estimate the stock job's step for the same global batch, on the fastest machine and on all."""
    if summary.link is None or summary.times is None or "ddp_step_seconds_min" not in metrics:
        return {}
    if summary.is_one_computer:
        return {}
    job = summary.stock_job
    local = summary.totals[0][0]
    usual = JobTimes.add_up(*(summary.recent or [summary.times]))
    fastest = summary.baselines.compute_gain_over_fastest(usual) * sum(usual.spent.values())
    growth = fastest / (usual.spent["computing"] + usual.spent["exchange"])
    alone = read_busy(local) + (growth - 1) * local.compute_seconds  # checkpoints take as long as here
    busy = max(read_busy(totals) for unit in summary.totals for totals in unit)
    halved = 2 / summary.weight_width
    shortest, _ = _estimate_ddp_step_time(summary, summary.link, busy, metrics, halved)
    _, longest = _estimate_ddp_step_time(summary, summary.link, busy, metrics, halved * job.most_traffic)
    return {
        f"{job.library} on {summary.baselines.faster_name or 'one machine'}": (alone, alone),
        f"{job.on_all_machines} on all machines": (shortest, longest),
    }


def format_early_line(summary: RunSummary, steps: Sequence[JobTimes]) -> str:
    """Compare some steps with one machine or the stock job, except the longest, which may have compiled."""
    usual = sorted(steps, key=lambda step: sum(step.spent.values()))[:-1]
    times = JobTimes.add_up(*usual)
    seconds = sum(times.spent.values()) / len(usual)
    end_share = summary.stream.catch_up_seconds / seconds if summary.stream else 0.0
    choices = _estimate_usual_stock_steps(replace(summary, recent=usual), seconds)
    if _leads_with_stock_job(summary, choices):
        gain = stock.describe_gain_over_stock(seconds, choices, summary.step_ratio, end_share)
        if not summary.compares_with_stock:
            gain += f"; this run is {describe_gain(times, summary.baselines)}"
        elif choices:
            gain += f"; {stock.describe_stock_steps(choices)}"
    else:
        gain = describe_gain(times, summary.baselines, summary.step_ratio, end_share, bool(choices))
        gain = f"{format_seconds(seconds)}, {gain}"
    faster = _describe_faster_method(summary, times)
    advice = _advise(summary, times, _list_waits(summary, len(usual), bool(faster)))
    line = f"{PREFIX} for the same global batch, a step takes {gain}{f'; {advice}' if advice else ''}"
    line = f"{line.removesuffix('.')}."  # a command ends in dots
    return f"{line} The steps wait for the link, and {faster}." if faster else line


def _leads_with_stock_job(summary: RunSummary, choices: stock.StockSteps) -> bool:
    """Return whether the first gain is over the stock job's estimated step, and not over a machine alone."""
    return summary.compares_with_stock or stock.can_all_machines_win(choices)


def _estimate_usual_stock_steps(summary: RunSummary, seconds: float) -> stock.StockSteps:
    """Estimate the stock job beside a usual step. The run's totals would also count its warm-up."""
    known = {name.removeprefix(KEY_PREFIX): value for name, value in compute_run_metrics(summary).items()}
    known["step_seconds"] = seconds
    return _estimate_stock_steps(summary, known, lambda totals: totals.compute_seconds)


def _advise(summary: RunSummary, times: JobTimes, waits: list[tuple[float, str]]) -> str:
    """Return what to change if the run gains little over the reporting machine, or over the fastest."""
    local = summary.totals[0][0]
    passes = local.averaged_passes / max(1, local.steps - 1)
    if summary.is_one_computer:
        return advise_on_averaged_passes(_ONE_COMPUTER, passes)
    leaving_out = ""
    if not summary.compares_with_stock:
        leaving_out = summary.baselines.advise_leaving_out(times, summary.step_ratio)
    cause = explain_small_gain(times, waits)
    if not cause and summary.stream and times.speedup / summary.step_ratio < WORTHWHILE:
        cause = summary.stream.explain_further_steps()
    cause = advise_on_averaged_passes(cause, passes)
    return "; ".join(filter(None, (cause, leaving_out)))


def format_report(summary: RunSummary, metrics: Mapping[str, float]) -> str:
    """Return the text of the end-of-run report: the run's gain, and where time and bytes went.

    A row that would tell nothing is left out, so that the others are read.
    """
    known = {name.removeprefix(KEY_PREFIX): value for name, value in metrics.items()}
    steps = max(summary.job_steps, *(totals.steps for unit in summary.totals for totals in unit))
    if "step_seconds" not in known:
        return f"{PREFIX} one step is too few for a report."
    head = pace = f"{steps} steps, {format_seconds(known['step_seconds'])} each{summary.note}"
    rows = {}
    advice = ""
    faster = ""
    choices = _estimate_stock_steps(summary, known)
    if (times := summary.times) is not None:
        faster = _describe_faster_method(summary, times)
        head = f"{'train()' if summary.is_trainer else 'training'} took "
        head += format_seconds(sum(times.spent.values()))
        if _leads_with_stock_job(summary, choices):
            step = stock.describe_gain_over_stock(known["step_seconds"], choices, summary.step_ratio)
            head += f"; a step takes {step}"
        else:
            gain = describe_gain(times, summary.baselines, summary.step_ratio, is_best_stock=bool(choices))
            head += f"{' as plain DDP' * summary.is_ddp}, {gain}"
        rows = {"time": f"{pace}; {describe_parts(times)}{_describe_mean_wait(times, known)}"}
        pause = known.get("paused_seconds", 0.0), "most of it was the pause for lost or joining machines"
        advice = _advise(summary, times, [*_list_waits(summary, steps, bool(faster)), pause])
    elif "wait_share" in known:
        rows = {"waiting": f"{known['wait_share']:.0%} of the time"}
    shares = _describe_batch_shares(summary)
    slowest = _describe_slowest_host(summary, known)
    rows |= _describe_comparison(summary, known, choices)
    rows |= {
        "of which": _describe_model_averaging_traffic(summary, known),
        "start": _describe_transfers(known),
        "link": _describe_link_bandwidth(summary.link),
        "shares" if shares else "slowest": "; ".join(
            filter(None, (shares, slowest, _explain_batch_shares(summary, known)))
        ),
        "files": "; ".join(summary.differences.get("script", ())),
        "data": "; ".join(summary.differences.get("data", ())),
        "settings": "; ".join(summary.differences.get("arguments", ())),
        "faults": _describe_host_failures(summary.faults),
        "advice": advice,
        "faster": faster,
    }
    return "\n".join([f"{PREFIX} {head}.", *(f"  {name:<9} {text}" for name, text in rows.items() if text)])


def _describe_mean_wait(times: JobTimes, metrics: Mapping[str, float]) -> str:
    """Return a clause on the metric ``wait_share``, if the reporting worker's share of waiting differs."""
    local = times.spent["waiting"] / sum(times.spent.values())
    if abs(metrics.get("wait_share", local) - local) < _SAME_SHARE:
        return ""
    return f" on the first worker; on average, workers wait for {metrics['wait_share']:.0%} of a step"


def _describe_comparison(
    summary: RunSummary, metrics: Mapping[str, float], choices: stock.StockSteps
) -> dict[str, str]:
    """Return the rows that explain the gain, which differ with what the run is compared with."""
    sent = _describe_sent_bytes(summary, metrics)
    if summary.compares_with_stock and summary.unit == "machine":
        return {
            "stock": f"{stock.describe_stock_steps(choices)}. {_HOW_TO_MEASURE}" if choices else "",
            "padding": describe_padding(None, summary.baselines, summary.tokens),
            "sent": sent if choices or summary.is_one_computer else sent + _describe_ddp_step(metrics),
        }
    gains = [describe_doubt("wait_share" in metrics, summary.tokens) if summary.unit == "machine" else ""]
    if summary.times is not None and stock.can_all_machines_win(choices):
        gains.insert(0, f"the whole job is {describe_gain(summary.times, summary.baselines)}")
    return {
        "gain": "; ".join(filter(None, gains)),
        "padding": describe_padding(summary.times, summary.baselines, summary.tokens),
        "sent": sent + _describe_ddp_step(metrics),
    }


def _describe_sent_bytes(summary: RunSummary, metrics: Mapping[str, float]) -> str:
    if "bytes_per_step" not in metrics:
        return ""
    sent = metrics["bytes_per_step"]
    ddp = metrics["ddp_bytes_per_step"]
    text = f"{format_with_unit(sent, 'B')} per {summary.unit} and step"
    text += f" in {summary.chosen_format}" * bool(summary.chosen_format)
    if summary.is_ddp:
        return f"{text} (this run is plain DDP)"
    if not (sent and ddp):
        return f"{text}; DDP sends {format_with_unit(ddp, 'B')}"
    if 0.95 < ddp / sent < 1.05:
        return f"{text}; DDP sends as much"
    ratio = f"{ddp / sent:.1f} times as much" if ddp > sent else f"only {ddp / sent:.0%} of that"
    return f"{text}; DDP sends {ratio}"


def _describe_model_averaging_traffic(summary: RunSummary, metrics: Mapping[str, float]) -> str:
    averaged = metrics.get("averaged_bytes_per_step", 0.0)
    if averaged <= _WORTH_A_LINE * metrics.get("bytes_per_step", 0.0):
        return ""
    what = "all replicas, as for evaluations and checkpoints"
    if summary.stream is not None:
        what = "what the stream does not cover: buffers, an EMA, or weights that the script writes"
    return f"{format_with_unit(averaged, 'B')} to average {what}"


def _describe_transfers(metrics: Mapping[str, float]) -> str:
    if metrics.get("transfer_seconds", 0.0) < _LONG_TRANSFER:
        return ""
    size = format_with_unit(metrics["transfer_bytes"], "B")
    return f"{size} in {format_seconds(metrics['transfer_seconds'])}, to give all workers the same state"


def _describe_link_bandwidth(link: LinkBandwidth | None) -> str:
    if link is None or read_launch_info().round_trip:  # the launcher's table has shown the links
        return ""
    bandwidth = format_with_unit(link.bits_per_second, "bit/s")
    return f"{'at least ' * link.is_lower_bound}{bandwidth}, measured before training"


def _describe_slowest_host(summary: RunSummary, metrics: Mapping[str, float]) -> str:
    if metrics.get("slowest_factor", 1) < NOTICEABLE:
        return ""
    name = summary.names[int(metrics["slowest"])]
    work = " for an equal share" if summary.follows_speeds else " for a sample" * bool(summary.shares)
    return f"{name} computes {metrics['slowest_factor']:.1f} times as long as the fastest{work}"


def _describe_batch_shares(summary: RunSummary) -> str:
    if not summary.shares:
        return summary.equal_reason and f"equal, because {summary.equal_reason}"
    if set(summary.loads.values()) == {1}:
        return ""
    text = " : ".join(f"{share:.0%}" for share in summary.shares.values())
    names = " : ".join(summary.names.get(unit, f"{summary.unit} {unit}") for unit in summary.shares)
    return f"{text} of the {'tokens' if summary.shares_tokens else 'samples'}, for {names}"


def _explain_batch_shares(summary: RunSummary, metrics: Mapping[str, float]) -> str:
    if not summary.shares or metrics.get("slowest_factor", 1) < NOTICEABLE:
        return ""
    slowest = int(metrics["slowest"])
    if not summary.follows_speeds:
        return "it has too many samples, so try balance=speed" * (summary.loads.get(slowest, 1) > 1)
    cure = "try a smaller batch size with more gradient accumulation"
    if full := [summary.names[unit] for unit in summary.memory_full if unit != slowest]:
        return f"no memory for a second pass on {', '.join(full)}, so {cure}"
    return "no faster split than equal shares was found" * (set(summary.loads.values()) == {1})


def _describe_host_failures(faults: HostFaultCounts | None) -> str:
    if faults is None:
        return ""
    events = {
        "lost machine": faults.lost_hosts,
        "join": faults.joined_hosts,
        "reconnection": faults.reconnections,
    }
    named = [f"{n} {name}{'s' * (n > 1)}" for name, n in events.items() if n]
    return (
        f"survived {', '.join(named)}; paused for {format_seconds(faults.paused_seconds)}"
        if named
        else "none"
    )


def _describe_ddp_step(metrics: Mapping[str, float]) -> str:
    """Return a clause on DDP's step, unless its range includes this run's step and so tells nothing."""
    if "ddp_step_seconds_min" not in metrics:
        return ""
    shortest = metrics["ddp_step_seconds_min"]
    longest = metrics["ddp_step_seconds_max"]
    if shortest / NOTICEABLE <= metrics["step_seconds"] <= longest * NOTICEABLE:
        return ""
    return f", and would take {stock.format_seconds_range(shortest, longest)} a step"


def _describe_faster_method(summary: RunSummary, times: JobTimes) -> str:
    """Return the advice to take another method, if the steps wait for their link and that would help."""
    link = summary.link
    local = summary.totals[0]
    if link is None or link.is_lower_bound or local[0].steps < 2 or not times.spent["computing"]:
        return ""
    sent = sum((t.sent_bytes - t.averaged_bytes) / (t.steps - 1) for t in local if t.steps > 1)
    transfer = 8 * sent / link.bits_per_second
    computing = local[0].compute_seconds
    # In units of this machine's computing, since the times may be those of some steps or of the job.
    unit = computing / (times.spent["computing"] + times.spent["exchange"])
    # The totals include the waits of evaluations, and the job's times those of the first step.
    waits = (local[0].waited_seconds or 0.0) / (local[0].steps - 1)
    step = computing + min(waits, unit * (times.spent["waiting"] + times.spent["collectives"]))
    slowest = max(computing, *_get_compute_seconds(summary).values())
    if summary.can_halve:
        return describe_bf16_saving(transfer, slowest, step - slowest)
    if summary.offer is None or not is_link_the_cause(transfer, slowest, step - slowest):
        return ""
    over_fastest = summary.baselines.compute_gain_over_fastest(times) / times.speedup
    alone = unit * times.alone["computing"] * over_fastest
    gain = alone / step / summary.step_ratio
    if gain >= WORTHWHILE and not summary.gossips:  # All-Reduce's loss is the more certain one
        return ""
    return summary.offer.describe_gain(slowest - unit * times.spent["exchange"], alone, gain)


def _get_compute_seconds(summary: RunSummary) -> dict[int, float]:
    return {unit: equal * summary.loads.get(unit, 1) for unit, equal in summary.compute_seconds.items()}


def _list_waits(summary: RunSummary, steps: int, has_faster_method: bool) -> list[tuple[float, str]]:
    """Return how long the slowest host and the link can have held up so many steps, each with its advice."""
    waits = []
    local_totals = summary.totals[0]
    computing = _get_compute_seconds(summary)
    slowest = max(computing, key=computing.__getitem__)
    behind = computing[slowest] - local_totals[0].compute_seconds
    if summary.stream is not None:  # it is meant to fill the link, so its bytes explain no wait
        late = summary.stream.waited_seconds - behind
        waits.append((steps * late, advise_on_late_stream(summary.has_auto_topology)))
    elif summary.link is not None:
        sent = sum(t.sent_bytes - t.averaged_bytes for t in local_totals)
        seconds = 8 * sent / (local_totals[0].steps - 1) / summary.link.bits_per_second
        is_compressed = sent < sum(t.ddp_bytes for t in local_totals) / 3
        advice = advise_on_full_link(is_compressed, summary.has_smaller_format)
        waits.append((steps * seconds, "this run's bytes fill the link" if has_faster_method else advice))
    if summary.equal_reason:
        cure = f"and the shares are equal because {summary.equal_reason}"
    else:
        cure = "so try more gradient accumulation" if summary.follows_speeds else "so try balance=speed"
    return [(steps * behind, f"{summary.names[slowest]} computes for longer, {cure}"), *waits]
