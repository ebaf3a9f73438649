"""An Accelerate loop gets the mean of its workers' gradients, and one written for DDP gets DDP's results."""

import copy
import gc
import weakref
from contextlib import nullcontext
from functools import partial

import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator, DistributedDataParallelKwargs
from accelerate.utils import DDPCommunicationHookType
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from hf_decentral import DecentralizedPlugin
from hf_decentral.errors import MismatchError, ParameterError
from tests import processes
from tests.sync.allreduce.reducer.habits import WIDTH, Net
from tests.trainer.runs import settings, weights

WORKERS = 3
BATCHES = torch.randn(4, WORKERS, 2, WIDTH, generator=torch.Generator().manual_seed(0))


def prepare(net, is_ours=True, averaging="plain", **ddp):
    options = DistributedDataParallelKwargs(**{"bucket_cap_mb": 0.01} | ddp)
    accelerator = Accelerator(cpu=True, kwargs_handlers=[options])
    if is_ours:
        DecentralizedPlugin("allreduce", averaging=averaging, hosts="1,1,1").attach(accelerator)
    return accelerator, *accelerator.prepare(net, torch.optim.SGD(net.parameters(), 0.1))


def assert_mean_gradients(net, compute_loss, **tolerances):
    """Compare with one process that computes ``compute_loss(model, rank)`` for all ranks."""
    alone = copy.deepcopy(net)
    alone.zero_grad()
    for rank in range(WORKERS):
        (compute_loss(alone, rank) / WORKERS).backward()
    assert_close([p.grad for p in net.parameters()], [p.grad for p in alone.parameters()], **tolerances)


def compute_usual_loss(model, rank):
    return model(BATCHES[0, rank]).square().mean()


def check_plain_backward_past_the_wrapper(rank):
    def compute_loss(model, rank):
        return model.encode(BATCHES[0, rank]).sum()

    _, model, _ = prepare(net := Net())
    compute_loss(model, rank).backward()
    assert_mean_gradients(net, compute_loss)

    # With the unwrapped model, only the first step shows that all workers train that way.
    _, model, optimizer = prepare(net := Net())
    compute_loss(net, rank).backward()
    optimizer.step()
    optimizer.zero_grad()
    compute_loss(net, rank).backward()
    assert_mean_gradients(net, compute_loss)


def check_a_model_that_only_an_earlier_micro_batch_uses(rank):
    accelerator, first, _ = prepare(Net())
    models = first, accelerator.prepare(Net())
    accelerator.gradient_accumulation_steps = 2
    for model in models:
        with accelerator.accumulate(*models):
            accelerator.backward(2 * compute_usual_loss(model, rank))
    accelerator.gradient_accumulation_steps = 1
    for model in models:
        assert_mean_gradients(model.module, compute_usual_loss)


def check_a_further_pass_is_averaged_before_its_use(rank):
    accelerator, model, optimizer = prepare(net := Net())
    optimizer.param_groups[0]["lr"] = 0.0
    for use in (optimizer.step, lambda: accelerator.clip_grad_norm_(model.parameters(), 1e9)):
        optimizer.zero_grad()
        accelerator.backward(compute_usual_loss(model, rank))
        compute_usual_loss(net, rank).backward()
        use()
        assert_mean_gradients(net, lambda *args: 2 * compute_usual_loss(*args))


def check_assigned_gradients(rank):
    accelerator, model, optimizer = prepare(net := Net())
    for _ in range(2):
        gradients = torch.autograd.grad(compute_usual_loss(model, rank), list(net.parameters()))
        for p, gradient in zip(net.parameters(), gradients, strict=True):
            p.grad = gradient
        accelerator.clip_grad_norm_(model.parameters(), 1e9)
        assert_mean_gradients(net, compute_usual_loss)
        optimizer.step()
        accelerator.backward(compute_usual_loss(model, rank))  # an ordinary step in between
        optimizer.step()


def check_workers_that_unfreeze_different_layers(rank):
    net = Net().requires_grad_(False)
    net.head.requires_grad_(True)
    accelerator, model, optimizer = prepare(net, averaging="int8")
    accelerator.backward(compute_usual_loss(model, rank))

    def unfreeze_and_compute(model, rank):
        model.first.requires_grad_(rank == 1)
        model.rare.requires_grad_(rank == 2)
        return compute_usual_loss(model, rank)

    for _ in range(3):
        optimizer.zero_grad()
        accelerator.backward(unfreeze_and_compute(model, rank))
        assert_mean_gradients(net, unfreeze_and_compute, atol=1e-3, rtol=0)


def check_two_models_with_branches(rank):
    accelerator, first, _ = prepare(Net())
    second = accelerator.prepare(Net())

    def compute_loss(models, rank):
        order = models if rank else models[::-1]
        return order[0].encode(order[1].rare(BATCHES[0, rank])).sum()

    for _ in range(3):
        both = nn.ModuleList([first.module, second.module])
        both.zero_grad()
        accelerator.backward(compute_loss([first, second], rank))
        assert_mean_gradients(both, compute_loss)


def check_each_bucket_is_sent_once_and_early(rank):
    """Overlap holds for the inner model, with an unused layer and a reentrant one that is used twice."""
    accelerator, model, _ = prepare(net := Net(), find_unused_parameters=True)
    events = []

    def send(state, bucket):
        events.append(bucket.index())
        return allreduce_hook(None, bucket)

    model.register_comm_hook(None, send)
    net.first.bias.register_hook(lambda _: events.append("first layer"))
    for _ in range(2):
        events.clear()
        accelerator.backward(net(BATCHES[0, rank], repeats=2, is_reentrant=True, uses_rare=False).sum())
    assert events == [0, 1, 2, "first layer", 3, 4]


def check_a_bucket_leaves_once_its_gradients_are_final(rank):
    def compute_loss(model, rank, order=range(6), is_reentrant=False):
        x = BATCHES[0, rank]
        for place in order:
            x = model[place](x)
        return (checkpoint(model[0], x, use_reentrant=True) if is_reentrant else x).square().mean()

    def send(state, bucket):
        events.append(bucket.index())
        return allreduce_hook(None, bucket)

    def take_step(is_flat=False, **options):
        events.clear()
        net.zero_grad()
        if is_flat:
            parts = torch.split(torch.zeros(len(weights(net))), [p.numel() for p in net.parameters()])
            for p, part in zip(net.parameters(), parts, strict=True):
                p.grad = part.view_as(p)
        accelerator.backward(compute_loss(net, rank, **options))
        sent = list(events)
        assert_mean_gradients(net, partial(compute_loss, **options))
        return sent

    events = []
    for has_views, is_flat in ((False, False), (True, False), (False, True)):
        torch.manual_seed(0)
        net = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(6)))
        accelerator, model, _ = prepare(net, bucket_cap_mb=0.02, gradient_as_bucket_view=has_views)
        model.register_comm_hook(None, send)
        net[0].bias.register_hook(lambda _: events.append("first layer"))
        take_step()
        assert take_step() == [0, 1, "first layer", 2]
        # No bucket leaves too early if the order changes, nor too late if its usual last gradient is missing.
        assert take_step(is_flat, order=[0, 1, 3, 2, 5, 4]) == [0, 1, "first layer", 2]
        assert take_step(order=[0, 1, 3, 5]) == [0, 1, "first layer", 2]
        take_step(is_reentrant=True)


def train_as_for_ddp(rank, is_ours, **ddp):
    accelerator, model, optimizer = prepare(net := Net(), is_ours, **ddp)
    for step, batches in enumerate(BATCHES):
        if not rank:  # a saliency map, which the others do not join
            model.module(batches[0]).sum().backward()
        optimizer.zero_grad(set_to_none=bool(step % 2))
        with model.no_sync():
            accelerator.backward(model(-batches[rank]).square().mean())
        with model.no_sync() if step == 3 else nullcontext():  # a step of local SGD
            x = batches[rank].clone().requires_grad_()
            loss = model(x).square().mean()
            (penalty,) = torch.autograd.grad(loss, x, create_graph=True)
            (loss + penalty.square().sum()).backward()
        optimizer.step()
    assert type(model) is type(copy.deepcopy(model)) is DistributedDataParallel
    assert all(name.startswith("module.") for name in model.state_dict())
    return weights(net)


def check_ddp_scripts_keep_every_bit(rank):
    power_sgd = {
        "comm_hook": DDPCommunicationHookType.POWER_SGD,
        "comm_state_option": {"start_powerSGD_iter": 2},
    }
    for ddp in (
        {},
        {"find_unused_parameters": True},
        power_sgd | {"bucket_cap_mb": 1},
    ):
        assert torch.equal(train_as_for_ddp(rank, True, **ddp), train_as_for_ddp(rank, False, **ddp)), ddp
    # With views, torch divides some gradients by the workers, and multiplies others by the reciprocal.
    assert_close(
        *(train_as_for_ddp(rank, is_ours, gradient_as_bucket_view=True) for is_ours in (True, False))
    )


def check_large_gradients_keep_every_bit(rank):
    def train(is_ours):
        torch.manual_seed(0)
        net = nn.Sequential(nn.Linear(WIDTH, 1024, bias=False), nn.Linear(1024, WIDTH, bias=False))
        accelerator, model, optimizer = prepare(net, is_ours)
        for batches in BATCHES:
            optimizer.zero_grad()
            accelerator.backward(model(batches[rank]).square().mean())
            optimizer.step()
        return weights(net)

    assert torch.equal(train(is_ours=True), train(is_ours=False))


def check_torchs_reducer_is_not_bypassed(rank):
    accelerator, model, optimizer = prepare(net := Net(), static_graph=True)
    accelerator.backward(model.encode(BATCHES[0, rank]).sum())
    with pytest.raises(ParameterError, match="calls the model inside the wrapper"):
        optimizer.step()
    assert torch.equal(weights(net), weights(Net()))
    for p in net.first.parameters():  # a script may average them itself
        dist.all_reduce(p.grad)
    optimizer.step()

    (net := Net()).first.requires_grad_(False)
    accelerator, model, optimizer = prepare(net, static_graph=True)
    accelerator.backward(compute_usual_loss(model.requires_grad_(True), rank))
    with pytest.raises(ParameterError, match="frozen when the model was wrapped"):
        optimizer.step()


def check_updates_during_backward_are_refused(rank):
    accelerator, model, _ = prepare(net := Net())
    layerwise = torch.optim.SGD([net.head.weight], 0.1)
    net.head.weight.register_post_accumulate_grad_hook(lambda _: layerwise.step())
    with pytest.raises(ParameterError, match="during the backward pass"):
        accelerator.backward(compute_usual_loss(model, rank))
    assert torch.equal(weights(net), weights(Net()))


def check_a_layer_that_one_worker_adds_is_refused(rank):
    accelerator, model, optimizer = prepare(net := Net())
    if rank == 1:
        net.extra = nn.Linear(1, 1)
        optimizer.optimizer.add_param_group({"params": net.extra.parameters()})
    with pytest.raises(MismatchError, match="extra.bias"):
        accelerator.backward(compute_usual_loss(model, rank))


def check_a_model_is_freed(rank):
    accelerator, model, optimizer = prepare(Net(), averaging="int4")
    accelerator.backward(compute_usual_loss(model, rank))
    weight = weakref.ref(model.head.weight)
    del model, optimizer
    accelerator.free_memory()
    gc.collect()
    assert weight() is None


def run_check(rank, name):
    settings("")
    globals()[name](rank)


@pytest.mark.processes
@pytest.mark.quick
def test_loops():
    processes.run_cases(
        WORKERS, run_check, {name: (name,) for name in globals() if name.startswith("check_")}
    )
