"""Write the few lines in which a run under ``method=auto`` says what it has chosen."""

from __future__ import annotations

import math

from hf_decentral.sync.chooser.ranking import SAME_LOSS_RATIO, WORTH_MORE_STEPS, Choice
from hf_decentral.sync.codecs.gradients import formats
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.handlers.state import RunState
from hf_decentral.utils.log import PREFIX, format_seconds, format_with_unit

CLEARLY_SOONER = 1.1  # both times are estimated from a few steps


def name_method(averaging: str) -> str:
    """Return a name for a gradient format or a stream that needs no knowledge of the settings."""
    if is_stream(averaging):
        return "streamed gossip"
    if averaging == formats.PLAIN:
        return "uncompressed gradients"
    spec = formats.parse_format(averaging)
    bits = spec.row.bits or 16
    if spec.is_idle or spec.family == formats.SPLIT:
        return "about 1-bit gradients"
    return f"{bits:g}-bit gradients" if bits >= 1 else "gradients of less than 1 bit"


def is_stock_job(choice: Choice, is_sharded: bool) -> bool:
    """Return whether a run with this choice trains as it would without this package."""
    return choice.averaging == formats.PLAIN and not is_sharded


def describe_choice(
    choice: Choice,
    state: RunState,
    alone_seconds: float = 0.0,
    is_assumed: bool = False,
    is_sharded: bool = False,
) -> list[str]:
    """Return the lines that announce a choice.

    Args:
        alone_seconds: a step of the same global batch on one machine; 0 if it is unknown.
        is_assumed: whether the choice's step ratio was not measured for such a job.
        is_sharded: whether the model is sharded inside each machine, where the stock job shards over all.
    """
    machines = state.machines.num_hosts
    opening = f"{PREFIX} 1 machine" if machines == 1 else f"{PREFIX} {machines} machines"
    if state.devices:
        opening += f" ({state.devices})"
    if state.link is not None:
        bandwidth = format_with_unit(_round(state.link.bits_per_second), "bit/s")
        opening += f", at least {bandwidth}" if state.link.is_lower_bound else f", {bandwidth}"

    if is_stock_job(choice, is_sharded):
        return [
            f"{opening}. Running the stock job{_explain_stock_job(choice, machines, state.script_hook)}.",
            *_offer_gossip(choice),
        ]
    optimizers = " and ".join(dict.fromkeys(kind.__name__ for kind in state.optimizer_types))
    method = name_method(choice.averaging)
    if optimizers:  # a resumed run may take up its choice before the optimizer is prepared
        method += f" with your {optimizers}"
    if state.script_hook:
        method += f", in place of {state.script_hook}"
    if is_sharded:
        method += ", and sharding inside each machine"
    if choice.is_from_checkpoint:
        return [f"{opening}. Using {method}, as before the checkpoint."]
    first = f"{opening}. Using {method}."
    if choice.obstacle:
        first += f" There is a faster method, but `auto` does not use it with {choice.obstacle}."
    if not choice.step_seconds:
        return [first]

    times = (
        f"A step takes about {format_seconds(_round(choice.step_seconds))}. "
        f"Without this package: about {format_seconds(_round(choice.stock_seconds))}."
    )
    loss = _describe_loss(choice.step_ratio, state.planned_steps, is_assumed)
    if alone_seconds:
        times += f" On one machine: about {format_seconds(_round(alone_seconds))}."
        if CLEARLY_SOONER * alone_seconds <= choice.step_seconds * choice.step_ratio:
            loss += " One machine would reach the same loss sooner."
    return [first, f"{PREFIX} {times}", f"{PREFIX} {loss}", *_offer_gossip(choice)]


def _offer_gossip(choice: Choice) -> list[str]:
    """Return the line for a job that gossip would make much faster, if there is one."""
    if choice.gossip_gain < WORTH_MORE_STEPS or choice.is_from_checkpoint:
        return []
    return [
        f"{PREFIX} `decentral_method: gossip` could reach the same loss about {_round(choice.gossip_gain):g} "
        f"times as soon. `auto` does not take gossip here, since {choice.gossip_doubt}."
    ]


def _explain_stock_job(choice: Choice, machines: int, script_hook: str) -> str:
    if machines == 1:
        return ", since there is no link to save time on"
    if script_hook and choice.step_seconds:
        return f", since no method is faster than {script_hook}"
    if choice.obstacle:
        return f", because of {choice.obstacle}"
    return ", as before the checkpoint" if choice.is_from_checkpoint else ", since the link is fast enough"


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
    """Return an estimate with the two digits that it can claim."""
    return float(f"{value:.2g}")
