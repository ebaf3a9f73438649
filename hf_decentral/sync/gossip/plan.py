"""Build a gossip plan from the user's settings, and check it before training starts."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from math import inf

from torch import nn
from torch.optim import Optimizer

from hf_decentral import topology as topologies
from hf_decentral.errors import SettingsError, out_of_range_error, unknown_name_error
from hf_decentral.rounds import Order
from hf_decentral.sync.codecs.gradients.formats import check_gossip_averaging
from hf_decentral.sync.gossip import averaging as methods
from hf_decentral.sync.gossip import registry
from hf_decentral.sync.gossip.averaging import rules
from hf_decentral.sync.gossip.averaging.base import GossipPlan
from hf_decentral.sync.gossip.averaging.rules import parse_per_parameter_rules
from hf_decentral.sync.replicas.parameters import get_params
from hf_decentral.topology.base import Hosts, Topology
from hf_decentral.topology.combinators import insert_local_steps

__all__ = ["GossipPlan", "Order", "make_delay_too_long_error", "make_gossip_plan"]


def make_gossip_plan(
    topology: str | Topology,
    order: str,
    averaging: str,
    workers: int,
    hosts: Hosts,
    bucket_mb: float,
    delay: int | None = None,
) -> GossipPlan:
    """Return the validated gossip settings (a :class:`GossipPlan`): the topology, the averaging method, and
    the ``order``, which says whether workers average before, during or after the optimizer's update.

    Raises:
        SettingsError, TopologyError: a setting is invalid, or the settings are incompatible.
    """
    orders = [o.value for o in Order]
    if order not in orders:
        raise unknown_name_error("order", order, orders)
    if isinstance(topology, str):
        topology = topologies.build(topology, workers, hosts)
    if topology.workers != workers:
        advice = "build the topology for the workers of this run"
        raise out_of_range_error(
            "topology.workers", topology.workers, f"{workers}, the workers of this run", advice
        )
    if not isinstance(bucket_mb, (int, float)) or not 0 < bucket_mb < inf:
        raise out_of_range_error("bucket_mb", bucket_mb, "megabytes, more than 0", "leave it out for 4")
    method, rules = parse_per_parameter_rules(averaging)
    for name in (method, *(rule.averaging for rule in rules)):
        check_gossip_averaging(name)
    plan = GossipPlan(topology, averaging, methods.build(method), Order(order), bucket_mb, delay, rules)
    plan = replace(plan, hosts=None if hosts is None else tuple(hosts))
    _check_plan_settings_compatible(plan)
    return _add_plans_for_param_patterns(plan)


def _check_plan_settings_compatible(plan: GossipPlan) -> None:
    """Check that a gossip plan's topology, averaging method, step order and delay are compatible."""
    if plan.method.repeats and plan.topology.list_repeating_rounds() is None:
        raise SettingsError(
            f"averaging={plan.averaging!r} was given with topology {plan.topology.name!r}, whose rounds do "
            "not repeat",
            "expected rounds that repeat, since this method keeps state for each round",
            "use a topology that repeats, as 'aer', or averaging 'int8', which keeps no such state",
        )
    plan.method.check(plan)
    if plan.delay is not None:
        _check_delay(plan, plan.delay)


def _add_plans_for_param_patterns(plan: GossipPlan) -> GossipPlan:
    """Return the gossip settings (``plan``) with a nested plan added for each rule that gives some parameters
    their own averaging method, such as ``*.bias: int8``. Rules that turn averaging off are skipped.
    """
    others: dict[int, GossipPlan] = {}
    for number, rule in enumerate(plan.rules, 1):
        if rule.steps > 1 and plan.topology.least:
            raise SettingsError(
                f"a rule with every({rule.steps}) was given with topology {plan.topology.name!r}",
                "expected a topology whose rounds are known beforehand",
                "leave every() out of the rule, or above() out of the topology",
            )
        if rule.steps:
            topology = plan.topology if rule.steps == 1 else insert_local_steps(rule.steps, plan.topology)
            other = replace(plan, topology=topology, averaging=rule.averaging, rules=())
            others[number] = replace(other, method=methods.build(rule.averaging))
            _check_plan_settings_compatible(others[number])
    # A method that supplies the momentum would leave worker-local parameters without any.
    if others or (plan.rules and plan.method.single):
        for each in (plan, *others.values()):
            if not each.method.works_with_parameter_rules:
                raise SettingsError(
                    f"averaging={plan.averaging!r} was given, with rules for some parameters",
                    f"expected methods that only encode weights; {each.averaging!r} changes training too",
                    "use 'plain', 'bf16', 'int8', 'int4' or another codec, or leave the rules out",
                )
    return replace(plan, others=others)


def _check_delay(plan: GossipPlan, delay: int) -> None:
    """Check that an exchange may stay in flight for ``delay`` steps: the plan's step order and averaging
    method must allow it, and each exchange must end before the next begins.
    """
    order = plan.order
    topology = plan.topology
    least = order.min_delay_steps
    most = " and no more" if plan.order is Order.CTA else " or more"
    if not isinstance(delay, int) or delay < least or (order is Order.CTA and delay):
        raise SettingsError(
            f"delay={delay!r} was given with order={order.value!r}",
            f"expected a whole number of steps, {least}{most}",
            f"give delay={least}, or use order='awc' for exchanges that overlap with compute",
        )

    if not plan.extra_delay_steps:
        return
    if not plan.method.delays:
        raise SettingsError(
            f"averaging={plan.averaging!r} was given with delay={delay}",
            f"expected delay={least}: the method's state must be that of the latest step",
            "leave delay out, or use averaging 'plain'",
        )

    for part in (topology, *topology.phases):
        rounds = part.rounds(2 * (part.period or 64))
        begun = [step for step, round in enumerate(rounds) if not round.is_idle]
        closest = min((b - a for a, b in pairwise(begun)), default=delay)
        if closest < delay or topology.least:
            raise make_delay_too_long_error(topology.name, delay)


def make_delay_too_long_error(topology: str, delay: int) -> SettingsError:
    """Return the error for a ``delay`` so long that the topology's next gossip round would begin before the
    previous one is applied.
    """
    return SettingsError(
        f"delay={delay} was given with topology {topology!r}, whose rounds are closer",
        "expected that an exchange ends before the next begins, in steps that are known beforehand",
        f"write 'every({delay}, ...)' around the topology (with an algorithm: period={delay}), or a smaller "
        "delay",
    )


def assign_averaging_rules(
    optimizer: Optimizer, model: nn.Module | None, averaging_rules: Sequence[rules.ParameterAveragingRule]
) -> None:
    """Mark each of a model's parameters with the averaging rule whose name pattern matches it. Parameters
    that only other optimizers train are skipped.
    """
    params = get_params(optimizer)
    trained = [set(map(id, get_params(handle.optimizer))) for handle in registry.list_gossip_handles()]
    others = [ids for ids in trained if ids.isdisjoint(map(id, params))]
    rules.assign_averaging_rules_to_tensors(model, params, averaging_rules, set().union(*others))
    registry.notify_averaging_rules_changed()
