"""The plan that names and numbers stand for, checked before anything begins."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from math import inf

from hf_decentral import averaging as methods
from hf_decentral import topology as topologies
from hf_decentral.averaging.base import Plan
from hf_decentral.averaging.rules import parse_rules
from hf_decentral.codecs.formats import check_for_gossip
from hf_decentral.errors import SettingsError, out_of_range, unknown_name
from hf_decentral.rounds import Order
from hf_decentral.topology.base import Hosts, Topology
from hf_decentral.topology.combinators import subsample_rounds

__all__ = ["Order", "Plan", "make_plan", "too_many_in_flight"]


def make_plan(
    topology: str | Topology,
    order: str,
    averaging: str,
    workers: int,
    hosts: Hosts,
    bucket_mb: float,
    delay: int | None = None,
) -> Plan:
    """The plan that names and numbers stand for.

    Raises:
        SettingsError, TopologyError: one of them is wrong, or they do not go together.
    """
    orders = [o.value for o in Order]
    if order not in orders:
        raise unknown_name("order", order, orders)
    if isinstance(topology, str):
        topology = topologies.build(topology, workers, hosts)
    if topology.workers != workers:
        advice = "build the topology for the workers of this run"
        raise out_of_range("topology.workers", topology.workers, f"{workers}, the workers here", advice)
    if not isinstance(bucket_mb, (int, float)) or not 0 < bucket_mb < inf:
        raise out_of_range("bucket_mb", bucket_mb, "megabytes, more than 0", "leave it out for 4")
    method, rules = parse_rules(averaging)
    for name in (method, *(rule.averaging for rule in rules)):
        check_for_gossip(name)
    plan = Plan(topology, averaging, methods.build(method), Order(order), bucket_mb, delay, rules)
    _check(plan)
    return _with_rules(plan)


def _check(plan: Plan) -> None:
    """See that topology, method, order and delay go together."""
    if plan.method.repeats and plan.topology.repeated() is None:
        raise SettingsError(
            f"averaging={plan.averaging!r} was given with topology {plan.topology.name!r}, whose rounds do "
            "not repeat",
            "expected rounds that repeat, since this method remembers what the workers of a round know",
            "use a topology that repeats, as 'aer', or averaging 'int8', which remembers no rounds",
        )
    plan.method.check(plan)
    if plan.delay is not None:
        _check_delay(plan, plan.delay)


def _with_rules(plan: Plan) -> Plan:
    """The same with a plan for the parameters of each rule that are averaged."""
    others: dict[int, Plan] = {}
    for number, rule in enumerate(plan.rules, 1):
        if rule.steps > 1 and plan.topology.least:
            raise SettingsError(
                f"a rule with every({rule.steps}) was given with topology {plan.topology.name!r}",
                "expected a topology whose rounds are known beforehand",
                "leave every() out of the rule, or above() out of the topology",
            )
        if rule.steps:
            topology = plan.topology if rule.steps == 1 else subsample_rounds(rule.steps, plan.topology)
            other = replace(plan, topology=topology, averaging=rule.averaging, rules=())
            others[number] = replace(other, method=methods.build(rule.averaging))
            _check(others[number])
    # A method that brings the momentum would leave a worker's own parameters without any.
    for one in (plan, *others.values()) if others or (plan.rules and plan.method.single) else ():
        if not one.method.combines:
            raise SettingsError(
                f"averaging={plan.averaging!r} was given, with rules for some parameters",
                f"expected methods that only say how weights travel; {one.averaging!r} changes training too",
                "use 'plain', 'bf16', 'int8', 'int4' or another codec, or leave the rules out",
            )
    return replace(plan, others=others)


def _check_delay(plan: Plan, delay: int) -> None:
    """One exchange at a time: the next may begin where the one before has landed."""
    order, topology = plan.order, plan.topology
    least, most = order.least_delay, " and no more" if plan.order is Order.CTA else " or more"
    if not isinstance(delay, int) or delay < least or (order is Order.CTA and delay):
        raise SettingsError(
            f"delay={delay!r} was given with order={order.value!r}",
            f"expected a whole number of steps, {least}{most}",
            f"give delay={least}, or use order='awc' for exchanges that travel behind the computing",
        )
    if plan.late_by and not plan.method.delays:
        raise SettingsError(
            f"averaging={plan.averaging!r} was given with delay={delay}",
            f"expected delay={least}: what it remembers is that of the latest step",
            "leave delay out, or use averaging 'plain'",
        )
    for part in (topology, *topology.phases) if plan.late_by else ():
        rounds = part.rounds(2 * (part.period or 64))
        begun = [step for step, round in enumerate(rounds) if not round.idle]
        closest = min((b - a for a, b in pairwise(begun)), default=delay)
        if closest < delay or topology.least:
            raise too_many_in_flight(topology.name, delay)


def too_many_in_flight(topology: str, delay: int) -> SettingsError:
    """Rounds that begin before the one before has landed."""
    return SettingsError(
        f"delay={delay} was given with topology {topology!r}, whose rounds are closer",
        "expected that an exchange lands before the next begins, in steps that are known beforehand",
        f"write 'every({delay}, ...)' around the topology (with an algorithm: period={delay}), or a smaller "
        "delay",
    )
