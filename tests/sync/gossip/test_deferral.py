"""AccumAdam applies gossip's average itself, and ends with the weights that the engine's averaging gives."""

import pickle
from copy import copy, deepcopy
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from hf_decentral import AccumAdamW, decentralize, gossip
from hf_decentral.errors import ParameterError
from hf_decentral.optimizers import accum_adam
from hf_decentral.sync.gossip.bucket import Bucket
from hf_decentral.sync.replicas.deferred import DeferredAverage, is_averaging_optimizer
from tests.sync.launches import run_among

pytestmark = pytest.mark.processes
STEPS = 7


class Subclass(AccumAdamW):
    """Has its own step, so the engine averages for it."""

    def step(self, closure=None):
        return super().step(closure)


def make_params(dtype):
    torch.manual_seed(0)
    values = [
        torch.randn(300, 500),  # several slices
        torch.randn(7),
        torch.randn(2, 3, 4, 5).contiguous(memory_format=torch.channels_last),
        torch.randn(6, 8)[:, ::2],  # has gaps
        torch.randn(()),
    ]
    return [nn.Parameter(value.to(dtype)) for value in values]


def train(rank, kind, topology, dtype, habit):
    """Return the weights and what hooks saw, and how many buckets the engine averaged."""
    params, seen = make_params(dtype), {}  # by step, since a subclass runs the hooks twice
    late = params.pop() if habit == "adds a parameter" else None
    optimizer = kind(params, lr=0.1, accum=3)
    if habit == "clamps in a hook":
        optimizer.register_step_post_hook(lambda *_: params[0].data.clamp_(-1, 1))
    decentralize(optimizer, topology, bucket_mb=0.1)
    if habit == "reads in a hook":
        optimizer.register_step_pre_hook(lambda *_: seen.update({step: params[1].detach().clone()}))
    draw, applied, apply = torch.Generator().manual_seed(rank), [], Bucket.apply_average
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Bucket, "apply_average", lambda *args: applied.append(apply(*args)))
        for step in range(STEPS):
            if step == 3 and late is not None:
                params.append(late)
                optimizer.add_param_group({"params": [late]})
            for p in params:
                p.grad = torch.empty_like(p).copy_(torch.randn(p.shape, generator=draw))
            if habit == "lacks gradients" and step % 2 == rank % 2:
                params[0].grad = None
            if habit == "overflows" and step == rank + 1:
                params[1].grad[0] = torch.inf
            optimizer.step()
            if habit == "writes between steps":
                params[0].data.clamp_(-1, 1)
            if habit == "reloads" and step == 3:
                optimizer.load_state_dict(deepcopy(optimizer.state_dict()))
    gossip(optimizer).remove()
    return [p.detach() for p in params] + list(seen.values()), len(applied)


def compare(rank, topology, dtype, habit):
    """Return whether the weights agree, the engine's share of the averages, and if `received` was filled."""
    step = Mock(wraps=accum_adam.step_in_slices)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(accum_adam, "step_in_slices", step)
        deferred, by_engine = train(rank, AccumAdamW, topology, dtype, habit)
    averages = [part.average for call in step.call_args_list for part in call.args[1] if part.average]
    expected, all_buckets = train(rank, Subclass, topology, dtype, habit)
    is_equal = all(torch.equal(a, b) for a, b in zip(deferred, expected, strict=True))
    return is_equal, by_engine / all_buckets, any(average.fills_received for average in averages)


TOPOLOGIES = "complete", "ring", "hypercube"  # an All-Reduce, two neighbours, and pairs
HABITS = "lacks gradients", "overflows", "writes between steps", "adds a parameter", "reloads"
CASES = [
    *((name, dtype, "") for name in TOPOLOGIES for dtype in (torch.float32, torch.bfloat16)),
    *(("hypercube", torch.float32, habit) for habit in (*HABITS, "clamps in a hook", "reads in a hook")),
]


IN_CI = [
    case for case in CASES if case[2] or case[:2] in (("complete", torch.float32), ("ring", torch.bfloat16))
]
FURTHER = [case for case in CASES if case not in IN_CI]


@pytest.mark.ci_cells(*("-".join(map(str, case)) for case in IN_CI))
@pytest.mark.parametrize(("topology", "dtype", "habit"), CASES, ids=str)
def test_a_deferred_average_gives_the_same_bits(topology, dtype, habit):
    share_of_engine = 1 if "hook" in habit else 0
    sums_in_place = (topology, dtype) == ("complete", torch.float32)
    group = IN_CI if (topology, dtype, habit) in IN_CI else FURTHER
    results = run_among(group, 4, compare, topology, dtype, habit)
    assert results == [(True, share_of_engine, sums_in_place)] * 4


def test_only_accumadams_own_step_takes_averages():
    params = [nn.Parameter(torch.zeros(2))]
    assert is_averaging_optimizer(AccumAdamW(params))
    assert not is_averaging_optimizer(Subclass(params))
    assert not is_averaging_optimizer(torch.optim.AdamW(params))


def give_average(optimizer, value):
    """Leave an average to the next step, for a parameter that was zero when it was sent."""
    (p,) = optimizer.param_groups[0]["params"]
    average = DeferredAverage(p, torch.zeros(2), torch.full((2,), value), weight=1.0, adds_sent=False)
    optimizer.set_deferred_averages({id(p): average})


@pytest.mark.parametrize("make_copy", [copy, deepcopy, lambda value: pickle.loads(pickle.dumps(value))])
def test_a_copy_of_the_optimizer_has_neither_its_averages_nor_its_factor(make_copy):
    optimizer = AccumAdamW([nn.Parameter(torch.zeros(2))], lr=1.0, weight_decay=0.0)
    give_average(optimizer, 5.0)
    optimizer.set_gossip_lr_factor(0.5)
    twin = make_copy(optimizer)
    (p,) = twin.param_groups[0]["params"]
    p.grad = torch.ones(2)
    twin.step()
    assert p.tolist() == pytest.approx([-1.0, -1.0])


def test_an_update_that_raises_still_applies_its_average_once():
    p = nn.Parameter(torch.zeros(2))
    optimizer = AccumAdamW([p])
    give_average(optimizer, 5.0)
    p.grad = torch.ones(2).to_sparse()
    with pytest.raises(ParameterError, match="sparse"):
        optimizer.step()
    assert p.tolist() == [5.0, 5.0]
    p.grad = None
    optimizer.step()
    assert p.tolist() == [5.0, 5.0]


def step_after_a_hook_raised(rank, topology):
    """Return the weight after a step whose hook raised before the update, and one with a script's hook."""
    p = nn.Parameter(torch.zeros(()))
    optimizer = decentralize(AccumAdamW([p]), topology)
    p.data.fill_(rank)

    def interrupt(*_):
        raise KeyboardInterrupt

    interrupt.__module__ = "hf_decentral.plugin"  # A script's own hook would turn the deferral off.
    with optimizer.register_step_pre_hook(interrupt), pytest.raises(KeyboardInterrupt):
        optimizer.step()
    optimizer.register_step_pre_hook(lambda *_: None)
    optimizer.step()
    weight = p.item()
    gossip(optimizer).remove()
    return weight


def test_a_later_step_does_not_apply_the_averages_of_an_interrupted_one():
    assert run_among(["complete"], 2, step_after_a_hook_raised, "complete") == [0.0, 1.0]
