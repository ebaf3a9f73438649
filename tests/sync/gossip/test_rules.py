"""Parameters of some names that are averaged in another way: seldom, in other bits, or never."""

from __future__ import annotations

import io
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from hf_decentral import decentralize, gossip
from hf_decentral.errors import MismatchError, SettingsError
from hf_decentral.sync.gossip import averaged
from hf_decentral.sync.gossip.attach import switch_topology
from hf_decentral.sync.gossip.averaging.rules import ParameterAveragingRule, parse_per_parameter_rules
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.replicas.parameters import is_worker_local
from hf_decentral.sync.transport import InMemoryTransport
from tests.processes import run
from tests.sync.cases import gradient, parameters, train_one, train_stacked

WORKERS, STEPS = 4, 9
NAMES = ("body", "shift", "head", "scale")
RULES = "plain; head: every(3, int4); scale: every(2); shift: int8"
ALIKE = {
    "body": ("one_peer_exponential", "plain"),
    "shift": ("one_peer_exponential", "int8"),
    "head": ("every(3, one_peer_exponential)", "int4"),
    "scale": ("every(2, one_peer_exponential)", "plain"),
}


class Model(nn.Module):
    """Four parameters that do not touch each other; with workers in front of their shapes, or of one."""

    def __init__(self, workers: int = 0) -> None:
        super().__init__()
        for name, value in zip(NAMES, parameters(), strict=True):
            value = value.expand(workers, *value.shape) if workers else value
            self.register_parameter(name, nn.Parameter(value.clone()))


def stacked(averaging: str, **how: Any) -> tuple[Model, torch.optim.Optimizer]:
    model = Model(WORKERS)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
    how = {"topology": "one_peer_exponential", "transport": InMemoryTransport(WORKERS), **how}
    return model, decentralize(optimizer, model=model, averaging=averaging, **how)


def values(model: Model) -> dict[str, Tensor]:
    return {name: p.detach().clone() for name, p in model.named_parameters()}


@pytest.mark.parametrize("order", ["awc", "atc", "cta"])
def test_each_parameter_is_trained_as_if_it_had_an_optimizer_of_its_own(order: str) -> None:
    model, optimizer = stacked(RULES, order=order)
    train_stacked(list(model.parameters()), optimizer, STEPS, WORKERS)
    for k, (name, (topology, averaging)) in enumerate(ALIKE.items()):
        p = Model(WORKERS).get_parameter(name)
        alone = decentralize(
            torch.optim.Adam([p], lr=0.05),
            topology,
            averaging=averaging,
            order=order,
            model=nn.Module(),
            transport=InMemoryTransport(WORKERS),
        )
        for step in range(STEPS):
            p.grad = torch.stack([gradient(p.detach()[w], w, step, k) for w in range(WORKERS)])
            alone.step()
        assert torch.equal(p, model.get_parameter(name)), name


def trained(rank: int) -> tuple[dict[str, Tensor], float]:
    model = Model()
    optimizer = decentralize(
        torch.optim.Adam(model.parameters(), lr=0.05), "one_peer_exponential", model=model, averaging=RULES
    )
    train_one(list(model.parameters()), optimizer, STEPS, rank)
    handle = gossip(optimizer)
    handle.apply_pending_exchange()
    return values(model), handle.sent_bytes


@pytest.mark.processes
def test_processes_do_what_the_simulator_does() -> None:
    model, optimizer = stacked(RULES)
    train_stacked(list(model.parameters()), optimizer, STEPS, WORKERS)
    gossip(optimizer).apply_pending_exchange()
    for worker, (own, _) in enumerate(run(WORKERS, trained)):
        for name, value in values(model).items():
            torch.testing.assert_close(own[name], value[worker], rtol=1e-5, atol=1e-6)


def test_worker_local_parameters_are_never_averaged() -> None:
    model, optimizer = stacked("int8; h*: every(2); *: own; body: int4")
    assert [p.shape for p in gossip(optimizer).exchanged_params] == [
        model.body.shape
    ]  # the last that fits counts
    train_stacked(list(model.parameters()), optimizer, STEPS, WORKERS)
    gossip(optimizer).average_parameters(model)
    assert torch.equal(model.body[0], model.body[1])
    assert not torch.equal(model.head[0], model.head[1])


def test_names_are_those_of_the_users_model() -> None:
    """torch.compile puts a word in front of them, and tied weights have two."""
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    model[1].weight = model[0].weight
    compiled = torch.compile(model, backend="eager")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    decentralize(
        optimizer, "ring", model=compiled, averaging="plain; 1.weight: own", transport=InMemoryTransport(1)
    )
    trained = {id(p) for p in gossip(optimizer).optimizer.param_groups[0]["params"]}
    assert trained == {id(p) for p in model.parameters()}
    assert [p for p in model.parameters() if hasattr(p, "_hf_decentral_rule")] == [model[0].weight]


def test_a_run_resumes_from_its_checkpoint() -> None:
    model, optimizer = stacked(RULES)
    train_stacked(list(model.parameters()), optimizer, 4, WORKERS)
    file = io.BytesIO()
    torch.save((model.state_dict(), optimizer.state_dict()), file)
    train_stacked(list(model.parameters()), optimizer, STEPS, WORKERS)

    file.seek(0)
    weights, moments = torch.load(file, weights_only=False)
    again, other = stacked(RULES)
    again.load_state_dict(weights)
    other.load_state_dict(moments)
    train_stacked(list(again.parameters()), other, STEPS, WORKERS)
    for name, value in values(model).items():
        assert torch.equal(value, again.get_parameter(name)), name

    _, different = stacked("plain; head: every(3, int4)")
    with pytest.raises(MismatchError, match="averaging"):
        different.load_state_dict(moments)


def test_another_topology_later_keeps_the_rules() -> None:
    model, optimizer = stacked("plain; head: own; scale: every(2)")
    switch_topology(optimizer, "ring")
    train_stacked(list(model.parameters()), optimizer, STEPS, WORKERS)
    assert gossip(optimizer).plan.get_plan_for_averaging_rule(3 - 1).topology.name == "every(2, ring)"
    switch_topology(optimizer, "ring", "int8; head: own; scale: every(2)")
    with pytest.raises(SettingsError, match="same patterns"):
        switch_topology(optimizer, "ring", "int8")


def test_a_recreated_buffer_keeps_its_rule() -> None:
    models = [Model(WORKERS) for _ in range(2)]
    for model in models:
        model.register_buffer("load", torch.rand(WORKERS, 2))
    both = nn.ModuleList(models)
    optimizer = torch.optim.SGD(both.parameters(), lr=0.05)
    how: dict[str, Any] = {"topology": "ring", "transport": InMemoryTransport(WORKERS)}
    decentralize(optimizer, model=both, averaging="plain; load: own; 1.head: own", **how)
    assert [is_worker_local(model.head) for model in models] == [False, True]
    for model in models:  # names are those of each model, too
        model.load = model.load + 1
    gossip(optimizer).average_parameters(both)
    assert all(is_worker_local(model.load) for model in models)


def test_averaged_leaves_a_workers_own_alone() -> None:
    model, optimizer = stacked("plain; head: own")
    train_stacked(list(model.parameters()), optimizer, 3, WORKERS)
    own = model.head.detach().clone()
    with averaged(model):
        assert torch.equal(model.head, own)
        assert torch.equal(model.body[0], model.body[3])


def test_seldom_rounds_change_when_the_others_do() -> None:
    _, optimizer = stacked("plain; head: every(2)", topology="then(ring, 6, complete)")
    topology, whole = (
        gossip(optimizer).plan.get_plan_for_averaging_rule(1).topology,
        gossip(optimizer).topology,
    )
    assert [topology(step).is_idle for step in range(12)] == [True, False] * 6
    assert all(topology(step) == whole(step) for step in range(1, 12, 2))
    with pytest.raises(SettingsError, match="known beforehand"):
        stacked("plain; head: every(2)", topology="above(0.1, ring)")


def test_rules_are_read() -> None:
    assert parse_per_parameter_rules("int4") == ("int4", ())
    assert parse_per_parameter_rules("int4; a.*: own; B: every( 8 );c : every(2, top_k(0.1, 0.2));") == (
        "int4",
        (
            ParameterAveragingRule("a.*", "int4", 0),
            ParameterAveragingRule("B", "int4", 8),
            ParameterAveragingRule("c", "top_k(0.1, 0.2)", 2),
        ),
    )


def test_an_invalid_rule_is_named_in_the_error() -> None:
    for text, message in {
        "plain; head": "rule 'head'",
        "plain; : own": "rule ': own'",
        "head: own": "'head: own'",
        "plain; head:": "rule 'head:'",
        "plain; head: every(0)": "every",
        "plain; head: int5": "'int5'",
        "plain; tail: own": "rule for 'tail'",
        "plain; head: gradient_tracking": "'gradient_tracking'",
        "gradient_tracking; head: int8": "'gradient_tracking; head: int8'",
        "qg_dadam; head: own": "'qg_dadam; head: own'",  # it has the moments, which head would lack
    }.items():
        with pytest.raises(SettingsError) as error:
            stacked(text, order="atc")
        assert message in str(error.value), text


def test_tied_weights_have_one_rule() -> None:
    model = Model(WORKERS)
    model.register_parameter("tied", nn.Parameter(model.head.detach()))  # two objects in one memory
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    decentralize(
        optimizer, "ring", model=model, averaging="plain; head: own", transport=InMemoryTransport(WORKERS)
    )
    exchanged = {id(p) for p in gossip(optimizer).exchanged_params}
    assert exchanged.isdisjoint({id(model.head), id(model.tied)}) and len(exchanged) == 3


def test_parameters_that_come_later_have_rules_too() -> None:
    model, optimizer = stacked("plain; *head: own; *scale: every(2)")
    train_stacked(list(model.parameters()), optimizer, 1, WORKERS)
    new = {name: nn.Parameter(torch.rand(WORKERS, 3)) for name in ("new_head", "new_scale", "new")}
    for name, p in new.items():
        model.register_parameter(name, p)
        p.grad = torch.zeros_like(p)
    own = new["new_head"].detach().clone()
    optimizer.add_param_group({"params": list(new.values())})
    optimizer.step()
    assert torch.equal(new["new_head"], own)
    rules = {
        id(p): bucket.rule
        for bucket in gossip(optimizer).wait_and_get_buckets()
        for p, *_ in bucket.tied_groups
    }
    assert (rules[id(new["new_scale"])], rules[id(new["new"])]) == (2, 0)
    assert id(new["new_head"]) not in rules


def test_another_optimizer_brings_its_own_rules() -> None:
    model = Model(WORKERS)
    model.register_buffer("seen", torch.rand(WORKERS, 2))
    model.scale.requires_grad_(False)
    how: dict[str, Any] = {"topology": "ring", "model": model, "transport": InMemoryTransport(WORKERS)}
    first = decentralize(torch.optim.SGD(model.parameters(), lr=0.05), averaging="plain; *: own", **how)
    again = decentralize(torch.optim.SGD([model.body], lr=0.05), averaging="plain", **how)
    assert not any(
        map(is_worker_local, (*model.parameters(), *model.buffers()))
    )  # nothing is left of those before

    beside = decentralize(torch.optim.SGD([model.head], lr=0.05), averaging="plain; *: own", **how)
    assert [id(p) for p in gossip(again).exchanged_params] == [id(model.body)]
    assert not gossip(beside).exchanged_params
    del first


def test_a_parameter_that_becomes_local_during_training_leaves_the_buckets() -> None:
    model = torch.nn.ParameterDict({name: torch.ones(2, 3) for name in ("shared", "private")})
    optimizer = decentralize(torch.optim.SGD(model.parameters()), "ring", transport=InMemoryTransport(2))
    for _ in range(2):
        optimizer.step()
    model._ddp_params_and_buffers_to_ignore = ["private"]
    SyncHandler(SyncConfig(2)).prepare_model(model)
    optimizer.step()
    assert [id(p) for p in gossip(optimizer).exchanged_params] == [id(model["shared"])]
