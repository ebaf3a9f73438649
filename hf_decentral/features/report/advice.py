"""Find where a run's time goes, and say what to change. No advice promises a gain."""

from __future__ import annotations

from statistics import median

from hf_decentral.features.report.gain import COMPARE
from hf_decentral.features.report.job_clock import JobTimes
from hf_decentral.features.report.summary import RunSummary
from hf_decentral.sync.transport.script_totals import script_collectives
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.log import format_seconds

_NOTABLE_SHARE = 0.2  # a smaller part of the time gets no advice
_ACCUMULATE = "try more gradient accumulation"
# Each part's name in the report, and what to do if it costs the most.
_PARTS = {
    "computing": ("computing", ""),
    "waiting": ("waiting", f"steps are short against the round trips, so log less often or {_ACCUMULATE}"),
    "exchange": ("averaging", _ACCUMULATE),
    "collectives": ("the script's collectives", "gather metrics once a log line, and log less often"),
    "evaluation": ("evaluation", "evaluate less often"),
    "checkpoints": ("checkpoints", "save less often"),
    "start": ("the start", "a longer job hardly notices it"),
    "last_wait": ("the end", "the machines wait for each other's weights only once in a job"),
}
_DISPATCH = (
    "sending batches",
    "worker 0 reads the data for all, so set dispatch_batches to false in the Trainer's accelerator_config "
    "or in Accelerate's DataLoaderConfiguration",
)


def _get_name_and_advice(part: str) -> tuple[str, str]:
    is_dispatch = script_collectives.dispatch_seconds > script_collectives.seconds / 2
    return _DISPATCH if part == "collectives" and is_dispatch else _PARTS[part]


def describe_parts(times: JobTimes) -> str:
    """List the parts that took a noticeable share of the time."""
    shares = {_get_name_and_advice(part)[0]: times[part] / times.total for part in _PARTS}
    return ", ".join(f"{name} {share:.0%}" for name, share in shares.items() if share > 0.005)


def explain_largest_part(times: JobTimes, waits: list[tuple[float, str]]) -> str:
    """Return the largest part of the time beside computing, and what to change; nothing if it is small.

    Args:
        waits: the known causes of waiting, each as the seconds that it explains and the advice. The
            first is the slowest host, for which the script's collectives wait too.
    """
    part = max((part for part in _PARTS if part != "computing"), key=times.__getitem__)
    if times[part] < _NOTABLE_SHARE * times.total:
        return ""
    name, advice = _get_name_and_advice(part)
    causes = {"waiting": waits, "collectives": waits[:1]}.get(part)
    if causes and max(causes)[0] > times[part] / 2:
        advice = max(causes)[1]
    return f"{name} took {times[part] / times.total:.0%} of the time; {advice}"


def _advise_on_averaged_passes(advice: str, passes: float) -> str:
    """Return other advice if a step averages several backward passes: more of them would only send more."""
    if round(passes) < 2:
        return advice
    cure = (
        f"each step averages its gradients {round(passes)} times, so run its passes inside "
        "accelerator.accumulate(model), or all but the last inside no_sync()"
    )
    return cure if _ACCUMULATE in advice else "; ".join(filter(None, (advice, cure)))


def advise_on_times(summary: RunSummary, times: JobTimes, steps: int) -> str:
    """Return what to change if ``steps`` with these times spend much on anything but computing."""
    local = summary.totals[0][0]
    passes = local.averaged_passes / max(1, local.steps - 1)
    advice = explain_largest_part(times, _list_wait_causes(summary, steps))
    return _advise_on_averaged_passes(advice, passes)


def advise_on_link(summary: RunSummary, step: JobTimes) -> str:
    """Return the advice to try ``method=auto``, if a step has mostly waited and its bytes explain that."""
    if not summary.can_take_auto or summary.link is None or summary.link.is_lower_bound:
        return ""
    waited = step["waiting"]
    if waited < step.total / 2 or _compute_transfer_seconds(summary) < waited / 2:
        return ""
    return f"a step has waited for {waited / step.total:.0%} of its time; {_advise_on_full_link(summary)}"


def advise_on_overlap(summary: RunSummary, bytes_per_step: float) -> str:
    """Return a warning if the steps seem to wait for gossip's exchange before they begin to compute.

    A forward pass takes about half as long as its backward pass, so one that takes longer has waited.
    """
    if not summary.first_passes or summary.link is None:
        return ""
    before_backward, backward = map(median, zip(*summary.first_passes, strict=True))
    transfer = 8 * bytes_per_step / summary.link.bits_per_second
    if transfer < backward / 2 or before_backward < max(backward, transfer):
        return ""
    return (
        f"the exchange takes about {format_seconds(transfer)}, and seems to end before a step computes. "
        "If the script calls torch.cuda.synchronize(), call torch.cuda.current_stream().synchronize() instead"
    )


def _list_wait_causes(summary: RunSummary, steps: int) -> list[tuple[float, str]]:
    """Return the seconds that each known cause has added to ``steps``, with advice."""
    waits = []
    loads = summary.relative_loads
    computing = {unit: equal * loads.get(unit, 1) for unit, equal in summary.compute_seconds.items()}
    slowest = max(computing, key=computing.__getitem__)
    extra_seconds = computing[slowest] - summary.totals[0][0].compute_seconds
    if summary.stream_late_seconds is not None:  # a stream always fills the link, so bytes explain no wait
        late = summary.stream_late_seconds - extra_seconds
        waits.append((steps * late, f"the link delivers the stream late, so {_ACCUMULATE}"))
    elif summary.link is not None:
        waits.append((steps * _compute_transfer_seconds(summary), _advise_on_full_link(summary)))
    if summary.faults is not None:
        waits.append((summary.faults.paused_seconds, "most of it was the pause for lost or joining machines"))
    if summary.equal_reason:
        cure = f"and the shares are equal because {summary.equal_reason}"
    else:
        cure = f"so {_ACCUMULATE}" if summary.follows_speeds else "so try balance=speed"
    return [(steps * extra_seconds, f"{summary.names[slowest]} computes for longer, {cure}"), *waits]


def _compute_transfer_seconds(summary: RunSummary) -> float:
    """Return the time in which the link carries what the reporting machine sends in a step."""
    if summary.link is None:
        return 0.0
    sent = sum((t.sent_bytes - t.averaged_bytes) / (t.steps - 1) for t in summary.totals[0] if t.steps > 1)
    return 8 * sent / summary.link.bits_per_second


def _advise_on_full_link(summary: RunSummary) -> str:
    cure = f"{_ACCUMULATE} or fewer trained parameters"
    if summary.can_take_auto:
        overrides = " and ".join(summary.auto_overrides)
        in_place = f" in place of {overrides}" if overrides else ""
        cure = f"try `decentral_method: auto`{in_place}, or measure each method with {COMPARE}"
    loss = read_launch_info().loss
    if loss:
        return f"packet loss of {100 * loss:.2g}% slows the link, so find another route, or {cure}"
    return f"this run's bytes fill the link, so {cure}"
