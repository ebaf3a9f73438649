"""Find why a run gains little over one machine, and say what to change."""

from __future__ import annotations

from statistics import median

from hf_decentral.plugin.report.fastest import WORTHWHILE
from hf_decentral.plugin.report.summary import RunSummary
from hf_decentral.sync.handlers.job_clock import JobTimes
from hf_decentral.sync.transport.script_totals import script_collectives
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.utils.log import format_seconds

_ONE_COMPUTER_NOTE = (
    "no speedup is estimated, because all machines have the same host name and no link slows them; "
    "try the job on separate machines"
)
_ACCUMULATE = "try more gradient accumulation"
# Each part's name in the report, and what to do if it costs the most.
_PARTS = {
    "computing": ("computing", ""),
    "waiting": ("waiting", f"steps are short against the round trips, so log less often or {_ACCUMULATE}"),
    "exchange": ("averaging", _ACCUMULATE),
    "collectives": ("the script's collectives", "gather metrics once a log line, and log less often"),
    "evaluation": ("evaluation", "evaluate less often"),
    "checkpoints": ("checkpoints", "save less often"),
    "start": ("the start", "a longer job gains more"),
    "last_wait": (
        "the end",
        "the machines wait for each other's weights only once, so a longer job gains more",
    ),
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
    shares = {_get_name_and_advice(part)[0]: times.spent[part] / sum(times.spent.values()) for part in _PARTS}
    return ", ".join(f"{name} {share:.0%}" for name, share in shares.items() if share > 0.005)


def explain_small_gain(times: JobTimes, waits: list[tuple[float, str]]) -> str:
    """Return the largest cause of a small gain, and what to change; nothing if the gain is worthwhile.

    Args:
        waits: the known causes of waiting, each as the seconds that it explains and the advice. The
            first is the slowest host, for which the script's collectives wait too.
    """
    if round(times.speedup, 2) >= WORTHWHILE:
        return ""
    shortfall = {part: WORTHWHILE * times.spent[part] - times.alone[part] for part in _PARTS}
    part = max(shortfall, key=shortfall.__getitem__)
    if part == "computing":
        return f"the other machines take over little of a step's work; {_ACCUMULATE}, or a faster machine"
    name, advice = _get_name_and_advice(part)
    causes = {"waiting": waits, "collectives": waits[:1]}.get(part)
    if causes and max(causes)[0] > times.spent[part] / 2:
        advice = max(causes)[1]
    return f"{name} took {times.spent[part] / sum(times.spent.values()):.0%} of the time; {advice}"


def _advise_on_averaged_passes(advice: str, passes: float) -> str:
    """Return other advice if a step averages several backward passes: more of them would only send more."""
    if round(passes) < 2:
        return advice
    cure = (
        f"each step averages its gradients {round(passes)} times, so run its passes inside "
        "accelerator.accumulate(model), or all but the last inside no_sync()"
    )
    return cure if _ACCUMULATE in advice else "; ".join(filter(None, (advice, cure)))


def advise_on_small_gain(summary: RunSummary, times: JobTimes, waits: list[tuple[float, str]]) -> str:
    """Return what to change if the run gains little over the reporting machine, or over the fastest."""
    local = summary.totals[0][0]
    passes = local.averaged_passes / max(1, local.steps - 1)
    if summary.is_one_computer:
        return _advise_on_averaged_passes(_ONE_COMPUTER_NOTE, passes)
    leaving_out = ""
    if not summary.compares_with_stock:
        leaving_out = summary.baselines.advise_leaving_out(times, summary.step_ratio)
    cause = explain_small_gain(times, waits)
    if not cause and summary.stream and times.speedup / summary.step_ratio < WORTHWHILE:
        cause = summary.stream.explain_further_steps()
    cause = _advise_on_averaged_passes(cause, passes)
    return "; ".join(filter(None, (cause, leaving_out)))


def advise_on_method(summary: RunSummary, times: JobTimes) -> str:
    """Return the advice to set ``method=auto``, if the run's traffic or further steps call for it."""
    link = summary.link
    local = summary.totals[0]
    if summary.offer is None or link is None or local[0].steps < 2 or not times.spent["computing"]:
        return ""
    sent = sum((t.sent_bytes - t.averaged_bytes) / (t.steps - 1) for t in local if t.steps > 1)
    transfer = 0.0 if link.is_lower_bound else 8 * sent / link.bits_per_second
    computing = local[0].compute_seconds
    # `times` may cover some steps or the whole job. This factor scales it to one step.
    to_one_step = computing / (times.spent["computing"] + times.spent["exchange"])
    # Both measures of waiting are too high: the totals include evaluations, and `times` the first step.
    waits = (local[0].waited_seconds or 0.0) / (local[0].steps - 1)
    step = computing + min(waits, to_one_step * (times.spent["waiting"] + times.spent["collectives"]))
    slowest = max(computing, *_get_actual_compute_seconds(summary).values())
    waited = max(0.0, step - slowest)
    # Another method would have the waits that this run's bytes do not explain too.
    for_link = min(waited, transfer) if transfer >= waited / 2 else 0.0
    if local[0].steps == 2:  # so early, buffers and overlap still hide what each later step will wait for
        for_link = max(for_link, transfer - slowest)
    busy = slowest - to_one_step * times.spent["exchange"]
    return summary.offer.describe_gain(busy, (slowest + for_link) * summary.step_ratio)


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


def list_wait_causes(summary: RunSummary, steps: int, has_faster_method: bool) -> list[tuple[float, str]]:
    """Return the seconds that the slowest machine and the link have added to ``steps``, with advice."""
    waits = []
    local_totals = summary.totals[0]
    computing = _get_actual_compute_seconds(summary)
    slowest = max(computing, key=computing.__getitem__)
    extra_seconds = computing[slowest] - local_totals[0].compute_seconds
    if summary.stream is not None:  # streamed gossip always fills the link, so its bytes explain no wait
        late = summary.stream.waited_seconds - extra_seconds
        waits.append((steps * late, f"the link delivers the stream late, so {_ACCUMULATE}"))
    elif summary.link is not None:
        sent = sum(t.sent_bytes - t.averaged_bytes for t in local_totals)
        seconds = 8 * sent / (local_totals[0].steps - 1) / summary.link.bits_per_second
        cure = f"{_ACCUMULATE} or fewer trained parameters"
        loss = read_launch_info().loss
        if has_faster_method:
            advice = "this run's bytes fill the link"
        elif loss:
            advice = f"packet loss of {100 * loss:.2g}% slows the link, so find another route, or {cure}"
        else:
            advice = f"this run's bytes fill the link, so {cure}"
        waits.append((steps * seconds, advice))
    if summary.equal_reason:
        cure = f"and the shares are equal because {summary.equal_reason}"
    else:
        cure = f"so {_ACCUMULATE}" if summary.follows_speeds else "so try balance=speed"
    return [(steps * extra_seconds, f"{summary.names[slowest]} computes for longer, {cure}"), *waits]


def _get_actual_compute_seconds(summary: RunSummary) -> dict[int, float]:
    return {
        unit: equal * summary.relative_loads.get(unit, 1) for unit, equal in summary.compute_seconds.items()
    }
