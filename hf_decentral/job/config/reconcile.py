"""Reconcile settings that depend on each other.

A source of lower precedence may set what a higher one makes needless: a launch file's topology yields to an
algorithm on the command line. A setting that is dropped gets a warning. Settings that conflict within one
source are an error.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from hf_decentral import features
from hf_decentral.errors import SettingsError, out_of_range_error, unsupported_period_error
from hf_decentral.job.config.methods import label_method
from hf_decentral.job.config.settings import Settings
from hf_decentral.job.config.strategy import (
    ALLREDUCE,
    AUTO,
    COMPRESSION,
    GOSSIP,
    SyncStrategy,
    is_auto_topology,
)
from hf_decentral.sync.codecs.gradients.formats import (
    AUTO_FORMAT,
    check_all_reduce_averaging,
    check_gossip_averaging,
    is_gradient_format,
    is_gradient_only,
)
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.gossip.averaging.rules import parse_per_parameter_rules
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.network import LIGHTHOUSE_COMM_TIMEOUT, split_host_port

if TYPE_CHECKING:
    from hf_decentral.optimizers.algorithms import Algorithm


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
    _set_topology_for_streamed_gossip(values, sources)
    if values["lighthouse"] and sources["topology"] == label_method(GOSSIP):
        values["topology"] = Settings.topology  # A fault-tolerant run cannot choose its topology.
    _resolve_auto_topology_conflicts(values, sources, precedence)

    all_reduce_outranks_averaging = (
        values["topology"] == ALLREDUCE and precedence["topology"] < precedence["averaging"]
    )
    if all_reduce_outranks_averaging and (is_gossip_averaging or not is_gradient_format(values["averaging"])):
        _drop_setting(
            "averaging", values, sources, "it was given for gossip, and this run uses plain All-Reduce"
        )
    _resolve_averaging_conflicts(values, sources)
    if values["topology"] == ALLREDUCE:
        drop_gossip_settings(values, sources)

    _complete_fault_tolerance_settings(values, sources)
    # With a fixed format there is nothing to choose, and a fault-tolerant run cannot change its method.
    if values["method"] == AUTO and (values["averaging"] != AUTO_FORMAT or values["lighthouse"]):
        values["method"] = COMPRESSION
    if not values["same_batch"] or sources["script_seed"] == "argument":
        _drop_setting(
            "script_seed", values, sources, "it needs same_batch, and both before the script starts"
        )


def drop_gossip_settings(values: dict[str, Any], sources: dict[str, str]) -> None:
    """Reset the settings that All-Reduce does not use, in place, with a warning."""
    for name in ("order", "delay", "gossip_between"):
        _drop_setting(name, values, sources, "it applies to gossip, and this run uses All-Reduce")


def _drop_setting(name: str, values: dict[str, Any], sources: dict[str, str], reason: str) -> None:
    """Reset a setting to its default, and warn that its value is ignored for this reason."""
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
    algorithm_precedence = precedence["algorithm"]
    if name is None:
        if values["period"] is not None:
            raise unsupported_period_error(None, values["topology"], values["period"])
        return
    algorithm = features.algorithms.build(name)
    if algorithm.alone:
        raise SettingsError(
            f"algorithm={name!r} was given to a run of real processes",
            f"expected one with a step that all workers take: {algorithm.alone}",
            f"compare it with `hf-decentral simulate --algorithms {name}`, or write the loop of each "
            "process as scripts/examples/ad_psgd.py does, which `hf-decentral init --all` copies",
        )

    overrides = {
        setting: values[setting]
        for setting in ("order", "averaging")
        if precedence[setting] <= algorithm_precedence
    }
    algorithm = algorithm.with_averaging_period(values["period"]).with_settings(**overrides)
    given_topology = values["topology"]
    _apply_algorithm_topology(
        algorithm, values, sources, is_topology_requested=precedence["topology"] <= algorithm_precedence
    )

    implied = algorithm.to_decentralize_kwargs(given_topology)
    for setting in ("order", "averaging", "delay"):
        if precedence[setting] > algorithm_precedence:
            if values[setting] != implied[setting]:
                _drop_setting(
                    setting, values, sources, f"algorithm={name} ({sources['algorithm']}) has its own"
                )
            values[setting] = implied[setting]
            sources[setting] = f"algorithm {name}"
    # The algorithm may expand the user's averaging: with diloco, int4 is short for diloco(int4).
    values["averaging"] = implied["averaging"]


def _apply_algorithm_topology(
    algorithm: Algorithm, values: dict[str, Any], sources: dict[str, str], is_topology_requested: bool
) -> None:
    """Set ``topology`` to the algorithm's; raise if the user has requested one that it cannot run on."""
    name = values["algorithm"]
    given_topology = values["topology"]
    if given_topology == ALLREDUCE and is_topology_requested:
        raise SettingsError(
            f"algorithm={name!r} was given with topology='allreduce'",
            "expected one of them: the algorithms gossip, and All-Reduce does not",
            "leave the algorithm out for the baseline, or name a topology such as 'aer'",
        )

    schedule = algorithm.format_topology(Settings.topology if given_topology == ALLREDUCE else given_topology)
    # If the schedule is every(16, complete), the user may also name just its graph, complete.
    graph = schedule.removeprefix("every(").partition(", ")[2].removesuffix(")")
    if is_topology_requested and not algorithm.takes_any_topology and given_topology not in (schedule, graph):
        if "{period}" in algorithm.topology:
            advice = "leave the topology out, and set the steps between rounds with period"
        else:
            advice = "leave one of them out"
        raise SettingsError(
            f"algorithm={name!r} was given with topology={given_topology!r}",
            f"expected its own rounds, {schedule!r}",
            advice,
        )

    values["topology"] = schedule
    if not is_topology_requested and (schedule != given_topology or sources["topology"] == "default"):
        sources["topology"] = f"algorithm {name}"


def _merge_workers_per_host_into_hosts(
    values: dict[str, Any], sources: dict[str, str], precedence: Mapping[str, int]
) -> None:
    hosts = values["hosts"]
    workers_per_host = values["workers_per_host"]
    if workers_per_host is not None and isinstance(hosts, int):
        values["hosts"] = (workers_per_host,) * hosts
    elif workers_per_host is not None and precedence["workers_per_host"] <= precedence["hosts"]:
        raise SettingsError(
            f"workers_per_host={workers_per_host} was given with hosts={hosts}",
            "expected hosts as a single number",
            f"give hosts=2 for two hosts with {workers_per_host} workers each, or leave both out to have "
            "the hosts found",
        )
    elif workers_per_host is not None and set(hosts or ()) != {workers_per_host}:
        _drop_setting("workers_per_host", values, sources, f"hosts={hosts} ({sources['hosts']}) overrides it")


def _set_topology_for_streamed_gossip(values: dict[str, Any], sources: dict[str, str]) -> None:
    """Give streamed gossip the only topology on which it runs, unless the user has named another."""
    # With write_cluster, the topology must stay auto, because only auto measures the cluster.
    is_replaceable_auto = values["topology"] == AUTO and not values["write_cluster"]
    may_choose_topology = sources["topology"] == "default" or is_replaceable_auto
    if may_choose_topology and is_stream(values["averaging"]):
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
        values["cluster"] = None  # The run measures the cluster again, so it reads no file.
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
        _drop_setting("cluster", values, sources, "only topology=auto reads it")


def _resolve_averaging_conflicts(values: dict[str, Any], sources: dict[str, str]) -> None:
    """Switch to All-Reduce if the chosen ``averaging`` needs that; raise if the user asked for gossip."""
    averaging = values["averaging"]
    topology = values["topology"]
    if SyncStrategy.parse(topology, averaging).gradient_format is not None:
        check_all_reduce_averaging(averaging)
        return
    if not is_gradient_only(averaging):
        return
    for setting in ("algorithm", "write_cluster"):
        if values[setting] is not None:
            check_gossip_averaging(averaging, f"with {setting}={values[setting]!r}, which needs gossip")
    if topology != AUTO and sources["topology"] != "default":
        check_gossip_averaging(averaging, f"with topology={topology!r} ({sources['topology']})")
    values.update(topology=ALLREDUCE, cluster=None)
    sources["topology"] = f"averaging {averaging}"


def _complete_fault_tolerance_settings(values: dict[str, Any], sources: dict[str, str]) -> None:
    """Check that ``lighthouse``, ``slot`` and ``slots`` are given together, for fault-tolerant training.

    Also shorten the default ``comm_timeout``, since the other hosts wait that long for a failed one.
    """
    needed = ("lighthouse", "slot", "slots")
    given = [name for name in (*needed, "join_timeout") if values[name] is not None]
    if not given:
        return
    missing = [name for name in needed if name not in given]
    if missing:
        raise SettingsError(
            f"{given[0]}={values[given[0]]!r} was given without {' and '.join(missing)}",
            "fault-tolerant training needs lighthouse, slot and slots",
            "start each host with --lighthouse HOST:PORT --slot K --slots N",
        )

    split_host_port(values["lighthouse"])  # This raises if the address is not HOST:PORT.
    if values["slot"] >= values["slots"]:
        raise out_of_range_error("slot", values["slot"], f"0 to {values['slots'] - 1}", "slots count from 0")
    if sources["comm_timeout"] == "default":
        values["comm_timeout"] = LIGHTHOUSE_COMM_TIMEOUT
