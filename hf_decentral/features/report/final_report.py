"""Write the line on a run's first steps, and the report at its end."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from hf_decentral.features.report.advice import advise_on_overlap, advise_on_times, describe_parts
from hf_decentral.features.report.gain import COMPARE, describe_bound, describe_step_ratio
from hf_decentral.features.report.job_clock import JobTimes
from hf_decentral.features.report.summary import RunSummary
from hf_decentral.sync.handlers.tally import HostFaultCounts
from hf_decentral.sync.transport.link_test import LinkBandwidth
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.log import PREFIX, format_seconds, format_with_unit

# A figure below its limit here is too small to matter, so the report leaves it out.
_MIN_AVERAGING_SHARE = 0.05
_MIN_WAIT_SHARE_DIFFERENCE = 0.02
_MIN_TRANSFER_SECONDS = 1.0
_MIN_SAVED_PADDING = 0.005
_MIN_SLOWEST_FACTOR = 1.1
_FEW_READS = 4
_READ_LOCALLY = "If a worker's own weights will do, read them in `hf_decentral.use_local_weights()`"


def format_early_line(summary: RunSummary, steps: Sequence[JobTimes]) -> str:
    """Return the line that says where the time of a run's first steps has gone."""
    # The longest step is left out, since it may have compiled.
    usual_steps = sorted(steps, key=lambda step: step.total)[:-1]
    times = JobTimes.add_up(usual_steps)
    seconds = times.total / len(usual_steps)
    clauses = [f"a step takes {format_seconds(seconds)} ({describe_parts(times)})"]
    if summary.gain is not None:
        stock_step = summary.gain.stock_seconds / (summary.job_steps - 1)
        if replace(summary.gain, seconds=seconds, stock_seconds=stock_step).speedup is not None:
            clauses.append(f"{summary.rival} would take at least {format_seconds(stock_step)} for its bytes")
    if _reads_in_most_steps(summary, summary.job_steps):
        clauses.append(f"most steps also read the workers' mean. {_READ_LOCALLY}")
    else:
        clauses.append(advise_on_times(summary, times, len(usual_steps)))
    return f"{PREFIX} {'; '.join(filter(None, clauses))}."


def format_report(summary: RunSummary, metrics: Mapping[str, float]) -> str:
    """Return the text of the end-of-run report: where time and bytes went, and any known gain.

    A row that would tell nothing is left out, so that the others are read.
    """
    steps = max(summary.job_steps, *(totals.steps for unit in summary.totals for totals in unit))
    if "step_seconds" not in metrics:
        return f"{PREFIX} one step is too few for a report."
    pace = f"{steps} steps, {format_seconds(metrics['step_seconds'])} each{summary.note}"

    headline = pace
    rows = {}
    advice = ""
    times = summary.times
    if times is not None:
        job = "train()" if summary.is_trainer else "training"
        headline = f"{job} took {format_seconds(times.total)}"
        rows["time"] = f"{pace}; {describe_parts(times)}{_describe_mean_wait(times, metrics)}"
        advice = advise_on_times(summary, times, steps)
    elif "wait_share" in metrics:
        rows["waiting"] = f"{metrics['wait_share']:.0%} of the time"

    shares = _describe_batch_shares(summary)
    slowest = _describe_slowest_host(summary, metrics)
    rows |= {
        "gain": _describe_gain(summary),
        "loss": _describe_further_steps(summary),
        "padding": _describe_padding(summary.saved_padding),
        "sent": _describe_sent_bytes(summary, metrics),
        "of which": _describe_model_averaging_traffic(summary, metrics),
        "reads": _describe_reads(summary, steps, metrics["step_seconds"]),
        "start": _describe_initial_transfer(metrics),
        "link": _describe_link_bandwidth(summary.link),
        "shares" if shares else "slowest": "; ".join(
            filter(None, (shares, slowest, _explain_why_shares_are_unbalanced(summary, metrics)))
        ),
        "files": "; ".join(summary.differences.get("script", ())),
        "data": "; ".join(summary.differences.get("data", ())),
        "settings": "; ".join(summary.differences.get("arguments", ())),
        "faults": _describe_host_failures(summary.faults),
        "device": summary.devices,
        "overlap": advise_on_overlap(summary, metrics.get("bytes_per_step", 0.0)),
        "advice": advice,
    }
    lines = [f"  {name:<9} {text}" for name, text in rows.items() if text]
    return "\n".join([f"{PREFIX} {headline}.", *lines])


def _describe_mean_wait(times: JobTimes, metrics: Mapping[str, float]) -> str:
    """Return a clause on the metric ``wait_share``, if the reporting worker's share of waiting differs."""
    local = times["waiting"] / times.total
    if abs(metrics.get("wait_share", local) - local) < _MIN_WAIT_SHARE_DIFFERENCE:
        return ""
    return f" on the first worker; on average, workers wait for {metrics['wait_share']:.0%} of a step"


def _describe_gain(summary: RunSummary) -> str:
    """Return the gain that follows from bytes, and how to measure the rest. ``auto`` has its own line."""
    if summary.unit != "machine" or summary.is_automatic:
        return ""
    bound = "" if summary.gain is None else describe_bound(summary.gain, summary.rival)
    if not bound:
        return f"not measured; {COMPARE} times each method and one machine"
    return f"the steps were {bound}, by its bytes; {COMPARE} times it and one machine"


def _describe_further_steps(summary: RunSummary) -> str:
    if summary.step_ratio == 1:
        return summary.ratio_cause
    steps = describe_step_ratio(summary.step_ratio, summary.is_ratio_assumed)
    return "; ".join(filter(None, (f"expect All-Reduce's loss after {steps}", summary.ratio_cause)))


def _describe_padding(saved_share: float) -> str:
    if saved_share < _MIN_SAVED_PADDING:
        return ""
    return f"regrouping by length saved {saved_share:.0%} of the padded tokens"


def _describe_sent_bytes(summary: RunSummary, metrics: Mapping[str, float]) -> str:
    if "bytes_per_step" not in metrics:
        return ""
    sent = metrics["bytes_per_step"]
    ddp = metrics["ddp_bytes_per_step"]
    text = f"{format_with_unit(sent, 'B')} per {summary.unit} and step"
    if summary.chosen_format:
        text += f" in {summary.chosen_format}"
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
    if averaged <= _MIN_AVERAGING_SHARE * metrics.get("bytes_per_step", 0.0):
        return ""
    what = "all replicas, as for evaluations and checkpoints"
    if summary.stream_late_seconds is not None:
        what = "what the stream does not cover: buffers, an EMA, or weights that the script writes"
    return f"{format_with_unit(averaged, 'B')} to average {what}"


def _reads_in_most_steps(summary: RunSummary, steps: int) -> bool:
    return len(summary.reads) > max(steps / 2, _FEW_READS)


def _describe_reads(summary: RunSummary, steps: int, step_seconds: float) -> str:
    """Return what it has cost to give evaluations and saves the workers' mean."""
    seconds = sum(summary.reads)
    is_in_most_steps = _reads_in_most_steps(summary, steps)
    if not is_in_most_steps and seconds < max(
        _MIN_TRANSFER_SECONDS, _MIN_AVERAGING_SHARE * steps * step_seconds
    ):
        return ""
    text = f"{format_seconds(seconds)} to get the workers' mean, at {len(summary.reads)} of the {steps} steps"
    if is_in_most_steps:
        text += f". {_READ_LOCALLY}"
    return text


def _describe_initial_transfer(metrics: Mapping[str, float]) -> str:
    if metrics.get("transfer_seconds", 0.0) < _MIN_TRANSFER_SECONDS:
        return ""
    size = format_with_unit(metrics["transfer_bytes"], "B")
    return f"{size} in {format_seconds(metrics['transfer_seconds'])}, to give all workers the same state"


def _describe_link_bandwidth(link: LinkBandwidth | None) -> str:
    # A known round-trip time means that our launcher has printed the links' speeds, so they are not repeated.
    if link is None or read_launch_info().round_trip:
        return ""
    bandwidth = format_with_unit(link.bits_per_second, "bit/s")
    if link.is_lower_bound:
        bandwidth = f"at least {bandwidth}"
    return f"{bandwidth}, as last measured"


def _describe_slowest_host(summary: RunSummary, metrics: Mapping[str, float]) -> str:
    if metrics.get("slowest_factor", 1) < _MIN_SLOWEST_FACTOR:
        return ""
    name = summary.names[int(metrics["slowest"])]
    text = f"{name} computes {metrics['slowest_factor']:.1f} times as long as the fastest"
    if summary.follows_speeds:
        return f"{text} for an equal share"
    return f"{text} for a sample" if summary.shares else text


def _describe_batch_shares(summary: RunSummary) -> str:
    if not summary.shares:
        return f"equal, because {summary.equal_reason}" if summary.equal_reason else ""
    if set(summary.relative_loads.values()) == {1}:
        return ""
    text = " : ".join(f"{share:.0%}" for share in summary.shares.values())
    names = " : ".join(summary.names.get(unit, f"{summary.unit} {unit}") for unit in summary.shares)
    return f"{text} of the {'tokens' if summary.shares_count_tokens else 'samples'}, for {names}"


def _explain_why_shares_are_unbalanced(summary: RunSummary, metrics: Mapping[str, float]) -> str:
    if not summary.shares or metrics.get("slowest_factor", 1) < _MIN_SLOWEST_FACTOR:
        return ""
    slowest = int(metrics["slowest"])
    if not summary.follows_speeds:
        is_overloaded = summary.relative_loads.get(slowest, 1) > 1
        return "it has too many samples, so try balance=speed" if is_overloaded else ""
    full = [summary.names[unit] for unit in summary.units_with_full_memory if unit != slowest]
    if full:
        cure = "try a smaller batch size with more gradient accumulation"
        return f"no memory for a second pass on {', '.join(full)}, so {cure}"
    are_shares_equal = set(summary.relative_loads.values()) == {1}
    return "no faster split than equal shares was found" if are_shares_equal else ""


def _describe_host_failures(faults: HostFaultCounts | None) -> str:
    if faults is None:
        return ""
    events = {
        "lost machine": faults.lost_hosts,
        "join": faults.joined_hosts,
        "reconnection": faults.reconnections,
    }
    counts = [
        f"{count} {name}s" if count > 1 else f"{count} {name}" for name, count in events.items() if count
    ]
    if not counts:
        return "none"
    return f"survived {', '.join(counts)}; paused for {format_seconds(faults.paused_seconds)}"
