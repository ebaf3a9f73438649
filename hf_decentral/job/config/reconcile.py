"""Reconcile settings that depend on each other.

A weaker source may set what a stronger one makes needless: a launch file's topology yields to an algorithm on
the command line. Settings that conflict within one source are an error. One that is dropped gets a warning.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hf_decentral.errors import SettingsError, out_of_range_error, unsupported_period_error
from hf_decentral.job.config.settings import Settings, import_algorithms_module
from hf_decentral.job.config.strategy import ALLREDUCE, AUTO, SyncStrategy, is_auto_topology
from hf_decentral.sync.codecs.gradients.formats import (
    check_all_reduce_averaging,
    check_gossip_averaging,
    is_gradient_format,
    is_gradient_only,
)
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.gossip.averaging.rules import parse_per_parameter_rules
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.network import LIGHTHOUSE_COMM_TIMEOUT, split_host_port


def resolve_interdependent_settings(
    values: dict[str, Any], sources: dict[str, str], precedence: Mapping[str, int], is_gossip_averaging: bool
) -> None:
    """Adjust settings that depend on each other, in place; raise SettingsError if they conflict.

    Args:
        values: each setting's value, by name.
        sources: where each value came from, such as the environment or a file.
        precedence: the precedence of each setting's source; 0 is the highest.
        is_gossip_averaging: whether the source of ``averaging`` also names a gossip topology.
    """
    _apply_algorithm_settings(values, sources, precedence)
    _merge_workers_per_host_into_hosts(values, sources, precedence)
    _imply_topology_of_stream(values, sources)
    _resolve_auto_topology_conflicts(values, sources, precedence)
    is_overridden = values["topology"] == ALLREDUCE and precedence["averaging"] > precedence["topology"]
    if is_overridden and (is_gossip_averaging or not is_gradient_format(values["averaging"])):
        _drop("averaging", values, sources, "it was given for gossip, and this run uses plain All-Reduce")
    _resolve_averaging_conflicts(values, sources)
    if values["topology"] == ALLREDUCE:
        drop_gossip_settings(values, sources)
    _complete_fault_tolerance_settings(values, sources)
    if not values["same_batch"] or sources["script_seed"] == "argument":
        _drop("script_seed", values, sources, "it needs same_batch, and both before the script starts")


def drop_gossip_settings(values: dict[str, Any], sources: dict[str, str]) -> None:
    """Reset the settings that All-Reduce does not use, in place, with a warning."""
    for name in ("order", "delay", "gossip_between"):
        _drop(name, values, sources, "it applies to gossip, and this run uses All-Reduce")


def _drop(name: str, values: dict[str, Any], sources: dict[str, str], reason: str) -> None:
    if values[name] != getattr(Settings, name):
        warn_once(f"{name}={values[name]} ({sources.get(name, 'argument')}) is ignored: {reason}.")
        values[name] = getattr(Settings, name)
        sources[name] = "default"


def _apply_algorithm_settings(
    values: dict[str, Any], sources: dict[str, str], precedence: Mapping[str, int]
) -> None:
    """Fill in the settings that the named ``algorithm`` implies, such as its topology.

    A setting keeps its value if its source has at least the precedence of the algorithm's source.
    """
    name = values["algorithm"]
    own = precedence["algorithm"]
    if name is None:
        if values["period"] is not None:
            raise unsupported_period_error(None, values["topology"], values["period"])
        return
    algorithm = import_algorithms_module().build(name)
    if algorithm.alone:
        raise SettingsError(
            f"algorithm={name!r} was given to a run of real processes",
            f"expected one with a step that all workers take: {algorithm.alone}",
            f"compare it with `hf-decentral simulate --algorithms {name}`, or write the loop of each "
            "process as scripts/examples/ad_psgd.py does",
        )
    given = {setting: values[setting] for setting in ("order", "averaging") if precedence[setting] <= own}
    algorithm = algorithm.with_averaging_period(values["period"]).with_settings(**given)
    base = values["topology"]
    asked = precedence["topology"] <= own
    if base == ALLREDUCE and asked:
        raise SettingsError(
            f"algorithm={name!r} was given with topology='allreduce'",
            "expected one of them: the algorithms gossip, and All-Reduce does not",
            "leave the algorithm out for the baseline, or name a topology such as 'aer'",
        )
    rounds = algorithm.format_topology(Settings.topology if base == ALLREDUCE else base)
    inner = rounds.removeprefix("every(").partition(", ")[2].removesuffix(")")  # of every(16, complete)
    if asked and not algorithm.takes_any_topology and base not in (rounds, inner):
        raise SettingsError(
            f"algorithm={name!r} was given with topology={base!r}",
            f"expected its own rounds, {rounds!r}",
            "leave the topology out, and set the steps between rounds with period"
            if "{period}" in algorithm.topology
            else "leave one of them out",
        )
    values["topology"] = rounds
    if not asked and (rounds != base or sources["topology"] == "default"):
        sources["topology"] = f"algorithm {name}"
    how = algorithm.to_decentralize_kwargs(base)
    for setting in ("order", "averaging", "delay"):
        if precedence[setting] > own:
            if values[setting] != how[setting]:
                _drop(setting, values, sources, f"algorithm={name} ({sources['algorithm']}) has its own")
            values[setting] = how[setting]
            sources[setting] = f"algorithm {name}"
    values["averaging"] = how["averaging"]  # with diloco, int4 is short for diloco(int4)


def _merge_workers_per_host_into_hosts(
    values: dict[str, Any], sources: dict[str, str], precedence: Mapping[str, int]
) -> None:
    hosts = values["hosts"]
    size = values["workers_per_host"]
    if size is not None and isinstance(hosts, int):
        values["hosts"] = (size,) * hosts
    elif size is not None and precedence["workers_per_host"] <= precedence["hosts"]:
        raise SettingsError(
            f"workers_per_host={size} was given with hosts={hosts}",
            "expected hosts as a single number",
            f"give hosts=2 for two hosts with {size} workers each, or leave both out to have the hosts found",
        )
    elif size is not None and set(hosts or ()) != {size}:
        _drop("workers_per_host", values, sources, f"hosts={hosts} ({sources['hosts']}) overrides it")


def _imply_topology_of_stream(values: dict[str, Any], sources: dict[str, str]) -> None:
    """Give streamed gossip the only topology on which it runs, unless the user has named another."""
    is_open = sources["topology"] == "default" or (values["topology"] == AUTO and not values["write_cluster"])
    if is_open and is_stream(values["averaging"]):
        values["topology"] = "complete"
        sources["topology"] = f"averaging {values['averaging']}"


def _resolve_auto_topology_conflicts(
    values: dict[str, Any], sources: dict[str, str], precedence: Mapping[str, int]
) -> None:
    if values["write_cluster"] is not None:
        if not is_auto_topology(values["topology"]):
            raise SettingsError(
                f"write_cluster={values['write_cluster']!r} was given with topology={values['topology']!r}",
                "a run measures its cluster in first steps without exchanges, which only 'auto' takes",
                "give topology='auto', or leave write_cluster out",
            )
        values["cluster"] = None  # the run measures it again
    if is_auto_topology(values["topology"]) and parse_per_parameter_rules(values["averaging"])[1]:
        raise SettingsError(
            f"averaging={values['averaging']!r} was given with topology={values['topology']!r}",
            "what 'auto' predicts holds where all parameters are averaged in one way",
            "name a topology, such as 'aer', or leave the rules out",
        )
    if values["cluster"] is not None and not is_auto_topology(values["topology"]):
        if precedence["cluster"] <= precedence["topology"]:
            raise SettingsError(
                f"cluster={values['cluster']!r} was given with topology={values['topology']!r}",
                "a cluster file is only used to choose a topology",
                "give topology='auto', or leave the cluster out",
            )
        _drop("cluster", values, sources, "only topology=auto reads it")


def _resolve_averaging_conflicts(values: dict[str, Any], sources: dict[str, str]) -> None:
    if SyncStrategy.parse(values["topology"], values["averaging"]).gradient_format is not None:
        check_all_reduce_averaging(values["averaging"])
    elif is_gradient_only(values["averaging"]):
        _switch_to_all_reduce_or_raise(values, sources)


def _switch_to_all_reduce_or_raise(values: dict[str, Any], sources: dict[str, str]) -> None:
    """Switch to All-Reduce, which the chosen ``averaging`` needs; raise if the user asked for gossip."""
    averaging = values["averaging"]
    name = values["topology"]
    for setting in ("algorithm", "write_cluster"):
        if values[setting] is not None:
            check_gossip_averaging(averaging, f"with {setting}={values[setting]!r}, which needs gossip")
    if name != AUTO and sources["topology"] != "default":
        check_gossip_averaging(averaging, f"with topology={name!r} ({sources['topology']})")
    values.update(topology=ALLREDUCE, cluster=None)
    sources["topology"] = f"averaging {averaging}"


def _complete_fault_tolerance_settings(values: dict[str, Any], sources: dict[str, str]) -> None:
    """Check that ``lighthouse``, ``slot`` and ``slots`` are given together, for fault-tolerant training.

    Also shorten the default ``comm_timeout``, since the other hosts wait that long for a failed one.
    """
    needed = ("lighthouse", "slot", "slots")
    if not (given := [name for name in (*needed, "join_timeout") if values[name] is not None]):
        return
    if missing := [name for name in needed if name not in given]:
        raise SettingsError(
            f"{given[0]}={values[given[0]]!r} was given without {' and '.join(missing)}",
            "fault-tolerant training needs lighthouse, slot and slots",
            "start each host with --lighthouse HOST:PORT --slot K --slots N",
        )
    split_host_port(values["lighthouse"])
    if values["slot"] >= values["slots"]:
        raise out_of_range_error("slot", values["slot"], f"0 to {values['slots'] - 1}", "slots count from 0")
    if sources["comm_timeout"] == "default":
        values["comm_timeout"] = LIGHTHOUSE_COMM_TIMEOUT
