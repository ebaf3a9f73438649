"""Say how many times as fast as one machine a run is, and what to change if it gains little."""

from __future__ import annotations

from hf_decentral.plugin.report.fastest import WORTHWHILE, Baselines
from hf_decentral.sync.handlers.job_clock import JobTimes
from hf_decentral.sync.handlers.token_totals import TokenTotals
from hf_decentral.sync.transport.script_totals import script_collectives
from hf_decentral.utils.launched import read_launch_info

_STEPS_TO_LEARN_COSTS = 8
_ACCUMULATE = "try more gradient accumulation"
LATE_STREAM_ADVICE = f"the link delivers the stream late, so {_ACCUMULATE}"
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


def describe_step_ratio(ratio: float, is_assumed: bool) -> str:
    """Return a phrase such as "1.2 times the steps"."""
    return f"an assumed {ratio:g} times the steps" if is_assumed else f"{ratio:g} times the steps"


def describe_gain(
    times: JobTimes,
    baselines: Baselines,
    step_ratio: float = 1.0,
    end_share: float = 0.0,
    is_best_stock: bool = False,
    is_assumed: bool = False,
) -> str:
    """Return the gains over the fastest machine and over the reporting one, in that order.

    Args:
        step_ratio: how many times as many steps the run's method needs for the same loss.
        end_share: a wait that is still to come at the end of the run, as a share of ``times``.
        is_best_stock: whether the fastest machine alone is known to beat the stock job on all machines.
        is_assumed: whether the step ratio is assumed.
    """
    gains = [(baselines.own_name, times.speedup)]
    if baselines.faster_name:
        gains.insert(0, (baselines.faster_name, baselines.compute_gain_over_fastest(times)))
    compared = [f"{gain:.2f} times as fast as {name} alone" for name, gain in gains]
    if is_best_stock:
        compared[0] += " (the best stock choice)"
    text = f"about {' and '.join(compared)}"
    if step_ratio == 1:
        return text
    adjusted = " and ".join(f"{gain / step_ratio / (1 + end_share):.2f}" for _, gain in gains)
    text += f", or {adjusted} to the same loss with {describe_step_ratio(step_ratio, is_assumed)}"
    if end_share:
        text += " and the wait at the end"
    return text


def describe_padding(times: JobTimes | None, baselines: Baselines, tokens: TokenTotals) -> str:
    """Return what regrouping has saved, and the gain's two factors; nothing if it has saved no padding."""
    if tokens.saved_share < 0.005:
        return ""
    text = f"regrouping by length saved {tokens.saved_share:.0%} of the padded tokens"
    if times is None:
        return text
    padding = baselines.compute_padding_gain(times)
    return (
        f"{text}; the gain is {padding:.2f} from that, times {times.speedup / padding:.2f} from more machines"
    )


def describe_doubt(has_timed_waits: bool, tokens: TokenTotals) -> str:
    """Return why the gain of several machines is not known, or is only rough."""
    if not has_timed_waits:
        return "unknown, because this run's waits cannot be timed; time the script alone to compare"
    if 0 < tokens.steps < _STEPS_TO_LEARN_COSTS:
        return "rough, because these steps are too few to learn what samples of each length cost"
    return ""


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


def advise_on_averaged_passes(advice: str, passes: float) -> str:
    """Return other advice if a step averages several backward passes: more of them would only send more."""
    if round(passes) < 2:
        return advice
    cure = (
        f"each step averages its gradients {round(passes)} times, so run its passes inside "
        "accelerator.accumulate(model), or all but the last inside no_sync()"
    )
    return cure if _ACCUMULATE in advice else "; ".join(filter(None, (advice, cure)))


def advise_on_full_link() -> str:
    """Return the advice for a run that waits for its own bytes."""
    cure = f"{_ACCUMULATE} or fewer trained parameters"
    loss = read_launch_info().loss
    if loss:
        return f"packet loss of {100 * loss:.2g}% slows the link, so find another route, or {cure}"
    return f"this run's bytes fill the link, so {cure}"
