"""Write the startup message: how the workers synchronize, and which optimizers a loop has."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch.optim import Optimizer

from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import AUTO, SyncStrategy
from hf_decentral.optimizers import SHORT, describe_rule, describe_window
from hf_decentral.sync.codecs.gradients.formats import AUTO_FORMAT, PLAIN
from hf_decentral.sync.replicas.parameters import get_optimizer_class_name
from hf_decentral.utils.log import PREFIX, describe_workers, join_lines

_SETTINGS_IN_FIRST_LINE = ("topology", "averaging", "lighthouse", "slot", "slots")


def describe_run(
    settings: Settings,
    workers: int,
    processes: int,
    hosts: int,
    sharding: str = "",
    nodes: Sequence[Sequence[int]] = (),
    is_one_machine: bool = False,
) -> str:
    """Return the first lines of the startup message: the run's workers and hosts, and how they synchronize.

    Args:
        sharding: the name of the library, such as ``FSDP``, that shards one model over all processes.
        nodes: the ranks of each node, if each is one worker.
        is_one_machine: whether the hosts are only the processes of one machine.
    """
    who = describe_workers(workers, processes, nodes)
    if workers == 1:
        return format_start_line(f"{who} trains alone", settings)
    how = describe_strategy(settings.strategy, hosts > 1)
    if sharding:
        how = f"are synchronized by {sharding} alone, with no quantization or gossip"
    machines = "1 machine" if hosts == 1 or is_one_machine else f"{hosts} machines"
    return format_start_line(f"{who} on {machines} {how}", settings)


def format_start_line(sentence: str, settings: Settings) -> str:
    """Return ``sentence`` as a run's first log line, with the package name and non-default settings added."""
    changed = ", ".join(_list_non_default_settings(settings))
    return join_lines(f"{PREFIX} {sentence}.", f"Settings: {changed}." if changed else "")


def describe_loop_optimizer(optimizer: Optimizer) -> str:
    """Return an optimizer's name, with the window and the horizon of each kind of group that has them."""
    groups = (group for group in optimizer.param_groups if "accum" in group and "horizon" in group)
    windows = dict.fromkeys(f"{describe_window(group)} and {_describe_horizon(group)}" for group in groups)
    name = get_optimizer_class_name(optimizer)
    return f"{name} with the window {', or '.join(windows)}" if windows else name


def _describe_horizon(group: dict[str, Any]) -> str:
    """Return an AccumAdam's horizon as a setting, with an explanation if it is not the paper's rule."""
    return describe_rule(group) if group["horizon"] == SHORT else f"horizon={group['horizon']}"


def describe_strategy(strategy: SyncStrategy, several_hosts: bool) -> str:
    """Return a phrase for how the workers synchronize, such as ``"gossip on ring"``."""
    if not strategy.uses_gossip:
        return _describe_all_reduce(strategy, several_hosts)
    gossip = f"gossip on {strategy.gossip_topology}"
    if strategy.gossip_topology == AUTO:
        gossip = "choose how to gossip from their link and step time"
    elif strategy.has_auto_topology:
        gossip += f" (the run chooses a topology for {AUTO})"
    if strategy.gossip_averaging != PLAIN:
        gossip += f" with {strategy.gossip_averaging} averaging"
    if strategy.switch_step is None:
        return gossip
    return f"{gossip} for {strategy.switch_step} steps, then {_describe_all_reduce(strategy, several_hosts)}"


def _describe_all_reduce(strategy: SyncStrategy, several_hosts: bool) -> str:
    plain = "average gradients by plain All-Reduce"
    name = strategy.gradient_format
    if name == AUTO_FORMAT:
        chosen = f"use gradient compression, in the format that {name} chooses"
        return chosen if several_hosts else plain
    if strategy.quantizes_gradients and several_hosts:
        return f"use gradient compression, in {name} between machines"
    if strategy.quantizes_gradients:
        return f"{plain}; nothing is quantized, since {name} applies between machines"
    return plain if name == PLAIN else f"average gradients by All-Reduce in {name}"


def _list_non_default_settings(settings: Settings) -> list[str]:
    """Return ``name=value`` for each non-default setting that the run's first log line would not show."""
    changes = []
    for name, source in settings.sources:
        value = getattr(settings, name)
        is_given = source != "default" and not source.startswith("algorithm ")
        if is_given and name not in _SETTINGS_IN_FIRST_LINE and value != getattr(Settings, name):
            text = ",".join(map(str, value)) if isinstance(value, tuple) else str(value)
            if isinstance(value, float):
                text = text.removesuffix(".0")
            changes.append(f"{name}={text}")
    return changes
