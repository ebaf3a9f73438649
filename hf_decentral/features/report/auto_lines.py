"""Write the few lines in which a run under ``method=auto`` says what it has chosen, and what that saved."""

from __future__ import annotations

import math

from hf_decentral.features.report.gain import COMPARE, Gain, describe_step_ratio, is_stock_job
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.job.planner.ranking import SAME_LOSS_RATIO, TIE_RATIO
from hf_decentral.sync.codecs.gradients import formats
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.handlers.state import Choice, RunState
from hf_decentral.sync.transport.link_test import LinkBandwidth
from hf_decentral.utils.log import PREFIX, format_duration, format_seconds, format_with_unit


def name_method(averaging: str, topology: str = ALLREDUCE) -> str:
    """Return a name for a method that needs no knowledge of the settings."""
    if is_stream(averaging):
        return "streamed gossip"
    if topology != ALLREDUCE:
        return "gossip" if averaging == formats.PLAIN else f"gossip in {averaging}"
    if averaging == formats.PLAIN:
        return "uncompressed gradients"
    spec = formats.parse_format(averaging)
    bits = spec.row.bits or 16
    if spec.is_idle or spec.family == formats.SPLIT:
        return "about 1-bit gradients"
    return f"{bits:g}-bit gradients" if bits >= 1 else "gradients of less than 1 bit"


def describe_choice(
    choice: Choice,
    state: RunState,
    *,
    is_assumed: bool = False,
    is_sharded: bool = False,
    is_one_machine: bool = False,
    has_stock_job: bool = True,
    has_tried: bool = False,
) -> list[str]:
    """Return the lines that announce a run's first choice.

    Args:
        is_assumed: whether the choice's step ratio was not measured for such a job.
        is_sharded: whether the model is sharded inside each machine, where the stock job shards over all.
        is_one_machine: whether the run's hosts are the processes of one machine.
        has_stock_job: False if the script would run on one machine without this package.
        has_tried: whether the run has taken steps with other methods than the stock job's.
    """
    hosts = state.machines.num_hosts
    if is_one_machine:
        opening = f"{PREFIX} 1 machine with {hosts} processes"
    else:
        opening = f"{PREFIX} 1 machine" if hosts == 1 else f"{PREFIX} {hosts} machines"
    if state.devices:
        opening += f" ({state.devices})"
    if state.link is not None:
        opening += f", {_describe_link(state.link)}"

    if is_stock_job(choice, is_sharded):
        reason = _explain_stock_job(choice, state, has_tried)
        return [f"{opening}. Running the stock job, {reason}.", *_offer_gossip(choice)]
    optimizers = " and ".join(dict.fromkeys(kind.__name__ for kind in state.optimizer_types))
    method = name_method(choice.averaging, choice.topology)
    if optimizers:  # a resumed run may take up its choice before the optimizer is prepared
        method += f" with your {optimizers}"
    if state.script_hook:
        method += f", in place of {state.script_hook}"
    if is_sharded:
        method += ", and sharding inside each machine"
    if choice.is_from_checkpoint:
        return [f"{opening}. Using {method}, as before the checkpoint."]

    lines = [f"{opening}. Using {method}."]
    if choice.obstacle:
        lines[0] += f" Another method may be faster, but `auto` does not use it with {choice.obstacle}."
    if choice.step_seconds:
        lines.append(f"{PREFIX} {_describe_step(choice)} {_describe_stock_step(choice, has_stock_job)}")
    lines.append(f"{PREFIX} {_describe_loss(choice.step_ratio, state.planned_steps, is_assumed)}")
    return [*lines, *_offer_gossip(choice)]


def describe_change(
    earlier: Choice, choice: Choice, step: int, link: LinkBandwidth | None, is_assumed: bool, is_sharded: bool
) -> str:
    """Return the line for a run that has changed its method at ``step``."""
    method = name_method(choice.averaging, choice.topology)
    if is_stock_job(choice, is_sharded):
        method = "the stock job"
    elif method == name_method(earlier.averaging, earlier.topology):
        method += f" ({choice.topology if choice.averaging == earlier.averaging else choice.averaging})"
    when = f"Step {step:,}" if link is None else f"Step {step:,}, {_describe_link(link)}"
    line = f"{PREFIX} {when}. Changing to {method}."
    if choice.step_seconds:
        line += f" {_describe_step(choice)}"
    if choice.step_ratio > SAME_LOSS_RATIO:
        line += f" From here, the same loss takes {describe_step_ratio(choice.step_ratio, is_assumed)}."
    return line


def describe_saving(gain: Gain, has_stock_job: bool) -> str:
    """Return the sentences on the time that a run has saved."""
    rival = "the stock job" if has_stock_job else "plain DDP"
    spent = gain.seconds
    took = f"steps took {format_duration(spent)}"
    if gain.speedup is None:
        return f"The {took}. The time saved is not known: {COMPARE} times {rival} and one machine."

    other = gain.stock_seconds_to_loss
    amount = "at least" if gain.is_bound else "about"
    if other > TIE_RATIO * spent:
        verdict = f"Saved {amount} {format_duration(other - spent)}"
    elif spent > TIE_RATIO * other:
        verdict = f"Lost about {format_duration(spent - other)}"
    else:
        verdict = "Saved no time"
    text = f"{verdict}: the {took}, and {rival} would take {amount} {format_duration(other)}"
    if round(gain.step_ratio, 2) > 1:
        steps = describe_step_ratio(gain.step_ratio, gain.is_ratio_assumed)
        text += f" to the same loss (this run needs {steps})"
    # Without a stock job, the user's alternative is one machine, which may be faster than both.
    return f"{text}." if has_stock_job else f"{text}. {COMPARE} also times one machine."


def _describe_link(link: LinkBandwidth) -> str:
    bandwidth = format_with_unit(_round(link.bits_per_second), "bit/s")
    return f"at least {bandwidth}" if link.is_lower_bound else bandwidth


def _describe_step(choice: Choice) -> str:
    return f"A step takes about {format_seconds(_round(choice.step_seconds))}."


def _describe_stock_step(choice: Choice, has_stock_job: bool) -> str:
    gain = Gain(choice.step_seconds, choice.stock_seconds, not choice.is_stock_timed, choice.step_ratio)
    if gain.speedup is None:
        return f"{COMPARE} measures what that gains."
    rival = "Without this package" if has_stock_job else "With plain DDP"
    amount = "at least" if gain.is_bound else "about"
    return f"{rival}: {amount} {format_seconds(_round(choice.stock_seconds))}."


def _offer_gossip(choice: Choice) -> list[str]:
    """Return the line for a job that gossip may make faster, if ``auto`` may not take it."""
    if not choice.gossip_doubt or choice.is_from_checkpoint:
        return []
    return [
        f"{PREFIX} `decentral_method: gossip` may be faster, which {COMPARE} can measure. "
        f"`auto` does not take gossip here, since {choice.gossip_doubt}."
    ]


def _explain_stock_job(choice: Choice, state: RunState, has_tried: bool) -> str:
    if state.machines.num_hosts == 1:
        return "since there is no link to save time on"
    if state.script_hook and choice.step_seconds:
        return f"since no method is faster than {state.script_hook}"
    if choice.obstacle:
        return f"because of {choice.obstacle}"
    if choice.is_from_checkpoint:
        return "as before the checkpoint"
    return "since no other method has saved time" if has_tried else "since the link is fast enough"


def _describe_loss(ratio: float, planned_steps: int, is_assumed: bool) -> str:
    if ratio == 1:
        return "The loss at each step should stay the same."
    if ratio <= SAME_LOSS_RATIO:
        return "The loss at each step should stay about the same."
    further = f"{100 * (ratio - 1):.0f} %"
    if planned_steps:
        steps = math.ceil(round((ratio - 1) * planned_steps, 6))
        advice = f"For the same loss, add about {steps:,} to your {planned_steps:,} steps ({further} more)."
    else:
        advice = f"For the same loss, train for about {further} more steps."
    return f"{advice} That figure is assumed, not measured for such a job." if is_assumed else advice


def _round(value: float) -> float:
    """Return a measurement with the two digits that it can claim."""
    return float(f"{value:.2g}")
