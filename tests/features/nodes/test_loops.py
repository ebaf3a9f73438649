"""An Accelerate loop under DDP whose nodes are one worker each."""

import copy
import gc
import io
import os
from contextlib import nullcontext, redirect_stderr, suppress
from itertools import cycle, product

import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator, DistributedDataParallelKwargs
from torch import nn

from hf_decentral import AccumAdamW, DecentralizedPlugin, use_local_weights
from hf_decentral.errors import MismatchError
from hf_decentral.sync.gossip.clipping import RecentSteps
from hf_decentral.sync.gossip.mean import MeanCache
from hf_decentral.sync.gossip.slices import ROWS
from tests.cells import both_parts
from tests.processes import run
from tests.streamed import forbid_exact_means, record_warnings
from tests.trainer.runs import weights

pytestmark = pytest.mark.processes

STEPS = 6
PLAIN = {"topology": "complete", "gossip_between": "nodes"}
STREAM = {"averaging": "stream(3, 2)"}
NODES = {"2,2": [[0, 1], [2, 3]], "3,1": [[0, 1, 2], [3]], "1,2,1": [[0], [1, 2], [3]]}


class Net(nn.Module):
    """Has a scalar, a transposed matrix, and a layer that only the first process uses."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.scale = nn.Parameter(torch.tensor(1.0))
        self.transposed = nn.Parameter(torch.randn(3, 20).T)
        self.body, self.rare = nn.Linear(9, 20), nn.Linear(3, 3)
        self.double()

    def forward(self, step, rank):
        x = torch.randn(5, 9, generator=torch.Generator().manual_seed(4 * step + rank), dtype=torch.float64)
        y = self.scale * self.body(x).tanh() @ self.transposed
        return (y if rank else self.rare(y)).square().mean()


def make_optimizer(model):
    return AccumAdamW(model.parameters(), lr=0.02, accum=2)


def compute_oracle(nodes):
    """Return the final weights of one model for each node, which gossips as the paper says."""
    models = [Net() for _ in nodes]
    optimizers = list(map(make_optimizer, models))
    histories = [RecentSteps() for _ in nodes]
    for step in range(STEPS):
        mean = torch.stack(list(map(weights, models))).mean(0)
        for model, optimizer, ranks, recent in zip(models, optimizers, nodes, histories, strict=True):
            (sum(model(step, rank) for rank in ranks) / len(ranks)).backward()
            norm = nn.utils.get_total_norm([p.grad for p in model.parameters() if p.grad is not None])
            norm = recent.estimate_shared_norm(norm, len(nodes), step=step)
            nn.utils.clip_grads_with_norm_(model.parameters(), 1.0, norm)
            nn.utils.vector_to_parameters(mean.clone(), model.parameters())
            optimizer.step()
            optimizer.zero_grad()
    return torch.stack(list(map(weights, models))).mean(0)


class Loop:
    def __init__(self, model=None, hosts="2,2", **settings):
        os.environ.update(LOCAL_WORLD_SIZE="4", MASTER_ADDR="127.0.0.1")
        self.accelerator = Accelerator(cpu=True)
        self.plugin = DecentralizedPlugin(hosts=hosts, **settings).attach(self.accelerator)
        model = model or Net()
        self.model, self.optimizer = self.accelerator.prepare(model, make_optimizer(model))
        self.node = next(ranks for ranks in NODES[hosts] if dist.get_rank() in ranks)

    def train(self, start=0, stop=STEPS, checks=True):
        for step in range(start, stop):
            self.accelerator.backward(self.model(step, dist.get_rank()))
            nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.check_equal(self.node if checks else ())
        return self

    def check_equal(self, ranks=range(4)):
        every = self.plugin.gather(local := weights(self.model))
        assert all(torch.equal(every[rank], local) for rank in ranks)
        return local

    def finish(self):
        self.plugin.average_parameters()
        return self.check_equal()


def check_oracle(folder):
    for hosts, nodes in NODES.items():
        loop = Loop(hosts=hosts, **PLAIN).train()
        assert len(set(loop.plugin.gather(loop.plugin.distance()))) == 1
        torch.testing.assert_close(loop.finish(), compute_oracle(nodes), rtol=0, atol=1e-12)


OTHER_METHODS = {
    **{name: {"averaging": name} for name in ("bf16", "int4", "top_k(0.2)", "stream(6, 2, 2)")},
    **{name: {"order": name} for name in ("atc", "cta")},
    "slowmo": {"algorithm": "slowmo", "period": 2},
}
# The nodes change from each cell to the next, since a second model on other nodes must not hang.
RESUMED_IN_CI = [("bf16", "2,2"), ("int4", "3,1"), ("atc", "2,2"), ("slowmo", "3,1")]


def resume_other_methods(rank, folder, cells):
    for name, hosts in cells:
        settings = PLAIN | OTHER_METHODS[name]
        loop = Loop(hosts=hosts, **settings).train(stop=3)
        loop.accelerator.save_state(folder)
        final = loop.train(3).finish()
        (again := Loop(hosts=hosts, **settings)).accelerator.load_state(folder)
        assert torch.equal(again.train(3).finish(), final), (name, hosts)


@pytest.mark.exhaustive
@both_parts
def test_other_methods_resume(in_ci, tmp_path):
    cells = [cell for cell in product(OTHER_METHODS, ("2,2", "3,1")) if (cell in RESUMED_IN_CI) == in_ci]
    run(4, resume_other_methods, str(tmp_path / "saved"), cells)


@forbid_exact_means()
def check_waits_and_saves_leave_a_stream_unchanged(folder):
    for hosts in ("2,2", "3,1"):
        final = Loop(hosts=hosts, **STREAM).train().finish()
        loop = Loop(hosts=hosts, **STREAM).train(stop=3)
        loop.accelerator.wait_for_everyone()
        loop.accelerator.save_state(folder)
        loop.check_equal()
        if dist.get_rank() == 0:
            loop.model(0, 0)  # a training pass of one process alone must not wait for its node
        dist.barrier()
        assert torch.equal(loop.train(3).finish(), final)
        (again := Loop(hosts=hosts, **STREAM)).accelerator.load_state(folder)
        assert torch.equal(again.train(3).finish(), final)


def check_saving_by_hand(folder):
    loop = Loop(**STREAM).train(stop=3)
    with use_local_weights():
        saved = loop.plugin.gather(copy.deepcopy((loop.model.state_dict(), loop.optimizer.state_dict())))
    moments = saved[0][1]["state"]
    assert [entry["exp_avg"].shape for entry in moments.values()] == [p.shape for p in Net().parameters()]
    torch.testing.assert_close(saved[1][1]["state"], moments, rtol=0, atol=0)
    final = loop.train(3).finish()
    for is_own in (True, False):
        again, (model, optimizer) = Loop(**STREAM), copy.deepcopy(saved[dist.get_rank() * is_own])
        with record_warnings() as warnings:
            again.model.load_state_dict(model)
            again.optimizer.load_state_dict(optimizer)
        assert torch.equal(again.train(3).finish(), final) == is_own
        assert dist.get_rank() or any("gossip starts again" in text for text in warnings) != is_own


def check_unfreezing_and_freezing(folder):
    for method in (PLAIN, STREAM):
        (model := Net()).body.requires_grad_(False)
        loop = Loop(model, **method).train(stop=2)
        model.body.requires_grad_(True)
        model.transposed.requires_grad_(False)
        loop.train(2).finish()
        assert (model.body.weight != Net().body.weight).all()


def check_habits_that_gossip_allows(folder):
    final = Loop(**PLAIN).train().finish()
    assert torch.equal(Loop(Net().eval(), **PLAIN).train().finish(), final)
    loop = Loop(**PLAIN).train(stop=3)
    if dist.get_rank() == 0:  # as for a saliency map
        loop.model.eval()(0, 0).backward()
        loop.model.train().zero_grad()
        loop.accelerator.clip_grad_norm_(nn.Linear(2, 2).parameters(), 1.0)
    dist.barrier()
    assert torch.equal(loop.train(3).finish(), final)
    layer, teacher = nn.Linear(2, 2), Net().requires_grad_(False)
    layers, prepared = loop.accelerator.prepare(nn.Sequential(layer), teacher)
    assert layers.module[0] is layer and prepared is teacher


def train_with_passes(count_passes, clip, is_summed=False, hosts="2,2", meet=lambda loop: None, **method):
    """Run ``count_passes(step, rank)`` backward passes in each step, or one on the sum of their losses."""
    loop, rank = Loop(hosts=hosts, comm_timeout=60, **method), dist.get_rank()
    for step in range(STEPS):
        losses = (loop.model(step + STEPS * k, 1 + rank) for k in range(count_passes(step, rank)))
        for loss in [sum(losses, 0 * loop.model(0, 1))] if is_summed else losses:
            loop.accelerator.backward(loss)
        meet(loop)
        if is_summed or count_passes(step, rank):
            clip(loop.accelerator).clip_grad_norm_(loop.model.parameters(), 1.0)
        meet(loop)
        loop.optimizer.step()
        loop.optimizer.zero_grad()
        loop.check_equal(loop.node)
    return loop.finish()


def check_different_numbers_of_backward_passes(folder):
    up_to_two = (lambda step, rank: (step + rank) % 3, lambda accelerator: accelerator)
    skips_with_torchs_clipping = (lambda step, rank: (step + rank) % 2, lambda _: nn.utils)
    with record_warnings() as warnings:
        for script in (up_to_two, skips_with_torchs_clipping):
            for method in (PLAIN, STREAM):
                expected = train_with_passes(*script, is_summed=True, **method)
                torch.testing.assert_close(train_with_passes(*script, **method), expected, rtol=0, atol=1e-7)
        train_with_passes(*up_to_two, hosts="3,1", **STREAM)
    assert dist.get_rank() or any("different numbers of backward passes" in text for text in warnings)


def check_collectives_between_unequal_passes_and_the_step(folder):
    script = (lambda step, rank: (step + rank) % 3, lambda accelerator: accelerator)
    side_group = dist.new_group()

    @torch.inference_mode()
    def gather_ranks(loop):
        assert loop.accelerator.gather(torch.tensor([dist.get_rank()])).tolist() == [0, 1, 2, 3]

    def meet_in_other_ways(loop):
        next(ways)(loop)

    ways = cycle(
        [
            lambda loop: loop.plugin.gather(0),
            lambda _: dist.all_gather_object([None] * 4, 0),
            lambda _: dist.barrier(side_group),
        ]
    )
    for method, meet in ((PLAIN, meet_in_other_ways), (STREAM, gather_ranks)):
        expected = train_with_passes(*script, is_summed=True, **method)
        torch.testing.assert_close(
            train_with_passes(*script, meet=meet, **method), expected, rtol=0, atol=1e-7
        )


def check_an_asynchronous_collective_may_start_on_either_side_of_the_step(folder):
    loop, group, total = Loop(**PLAIN).train(stop=1), dist.new_group(), torch.ones(1)
    loop.accelerator.backward(loop.model(1, 0))
    early = dist.get_rank() % 2 and dist.all_reduce(total, group=group, async_op=True)
    loop.optimizer.step()
    (early or dist.all_reduce(total, group=group, async_op=True)).wait()
    assert total == 4


def check_a_collective_on_either_side_of_the_step_is_refused(folder):
    loop = Loop(**PLAIN)
    loop.accelerator.backward(loop.model(0, 0))
    with pytest.raises(MismatchError, match="gossip_between=gpus"):
        dist.barrier() if dist.get_rank() % 2 else loop.optimizer.step()


def check_an_extra_pass_before_a_gather_trains_as_the_stock_job(folder):
    def train(accelerator, model, optimizer, is_stock):
        place, recent = dist.get_rank() % 2, RecentSteps()
        for step in range(STEPS):
            if place:
                with accelerator.no_sync(model) if is_stock else nullcontext():
                    accelerator.backward(model(STEPS + step, 0))
            accelerator.gather((loss := model(step, place)).detach())
            accelerator.backward(loss)
            if is_stock:  # by the norm that gossip estimates
                norm = nn.utils.get_total_norm([p.grad for p in model.parameters() if p.grad is not None])
                nn.utils.clip_grads_with_norm_(model.parameters(), 1.0, recent.estimate_shared_norm(norm, 2))
            else:
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
        return weights(model)

    loop = Loop(comm_timeout=60, **PLAIN)
    found = train(loop.accelerator, loop.model, loop.optimizer, is_stock=False)
    unused = DistributedDataParallelKwargs(find_unused_parameters=True)
    stock, net = Accelerator(cpu=True, kwargs_handlers=[unused]), Net()
    expected = train(stock, *stock.prepare(net, make_optimizer(net)), is_stock=True)
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)


def train_with_two_optimizers(hooked_steps=(), shares_memory=False, is_twin=False, **method):
    """Update some weights during the backward passes of ``hooked_steps``. No method means the stock job."""
    ddp = DistributedDataParallelKwargs(
        bucket_cap_mb=1e-5, gradient_as_bucket_view=shares_memory, find_unused_parameters=not method
    )
    accelerator, net = Accelerator(cpu=True, kwargs_handlers=[ddp]), Net()
    plugin = method and DecentralizedPlugin(hosts="2,2", **method).attach(accelerator)
    groups = [net.transposed, net.rare.bias], [net.scale, net.rare.weight, *net.body.parameters()]
    model, early, rest = accelerator.prepare(net, *(torch.optim.Adam(group, 0.02) for group in groups))

    def update(optimizer, is_due=True):
        if is_due:
            optimizer.step()
            optimizer.zero_grad()

    net.transposed.register_post_accumulate_grad_hook(lambda _: update(early, step in hooked_steps))
    for step in range(STEPS):
        accelerator.backward(model(step, dist.get_rank() % (2 if is_twin else 4)))
        update(early, step not in hooked_steps)
        update(rest)
    if plugin:
        plugin.average_parameters()
    return weights(net)


def check_an_optimizer_steps_during_the_backward_pass(folder):
    os.environ.update(LOCAL_WORLD_SIZE="4", MASTER_ADDR="127.0.0.1")
    twin = {"is_twin": True}
    always, late = (range(STEPS), False), (range(2, STEPS), False)
    for method, oracle, cases in (
        (PLAIN | twin, twin, [late, ((2, 4), True)]),
        (PLAIN, PLAIN, [always]),
        (STREAM, STREAM, [always, late]),
    ):
        expected = train_with_two_optimizers(**oracle)
        for steps, shares_memory in cases:
            found = train_with_two_optimizers(steps, shares_memory, **method)
            torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)


def check_different_updates_during_the_backward_pass_are_refused(folder):
    def take_step(loop):
        loop.accelerator.backward(loop.model(0, dist.get_rank() % 2))
        loop.optimizer.step()

    for steps in (0, 2):
        loop = Loop(net := Net(), **PLAIN).train(stop=steps)
        net.rare.bias.register_post_accumulate_grad_hook(lambda _, loop=loop: loop.optimizer.step())
        with pytest.raises(MismatchError, match="gossip_between=gpus"):
            take_step(loop)


def check_an_earlier_model_may_outlive_its_training_on_one_process(folder):
    loop = Loop(**PLAIN).train(stop=2)
    earlier = [loop.model] * (dist.get_rank() % 2)
    (net := Net()).body = loop.model.body
    loop.model, loop.optimizer = loop.accelerator.free_memory(loop.model, loop.optimizer)
    loop.model, loop.optimizer = loop.accelerator.prepare(net, make_optimizer(net))
    gc.collect()
    loop.train().finish()
    assert all(model.body is net.body for model in earlier)


def check_errors_leave_the_weights_as_they_were(folder):
    for method, waits in ((PLAIN, False), (STREAM, False), (STREAM, True)):
        final = Loop(hosts="3,1", **method).train().finish()
        loop = Loop(hosts="3,1", **method).train(stop=3)
        if waits:
            loop.accelerator.wait_for_everyone()
        before = weights(loop.model)
        for failing in (range(4), [0], [1]):
            for context in (
                loop.plugin.averaged(loop.model),
                use_local_weights(),
            ):
                with suppress(OSError), context:
                    if dist.get_rank() in failing:
                        raise OSError
                assert torch.equal(loop.check_equal(loop.node), before), (method, waits, failing)
        assert torch.equal(loop.train(3).finish(), final)


def check_dropped_shared_models_are_named(folder):
    for saver, loader in (("gpus", "nodes"), ("nodes", "gpus")):
        state = (
            Loop(gossip_between=saver, **STREAM).train(stop=3, checks=False).plugin.handles[0].state_dict()
        )
        (model := Net()).rare.requires_grad_(ROWS in state)
        loop = Loop(model, gossip_between=loader, **STREAM)
        with record_warnings() as warnings:
            loop.plugin.handles[0].load_state_dict(state)
        assert dist.get_rank() or any("gossip starts again" in text for text in warnings), saver


def check_a_mean_needs_all_buckets(folder):
    loop = Loop(**PLAIN).train(stop=1)
    buckets = list((handle := loop.plugin.handles[0]).wait_and_get_buckets())
    with pytest.raises(ValueError, match="zip"):
        MeanCache(handle.transport).compute_means(buckets * handle.worker)


def check_unequal_nodes_are_described(folder):
    with redirect_stderr(output := io.StringIO()):
        Loop(hosts="3,1", **PLAIN).train(stop=2).accelerator.save_state(folder)
    assert dist.get_rank() or "2 workers of 3 + 1 processes on" in output.getvalue()
    with record_warnings() as warnings:
        Loop(topology="allreduce").accelerator.load_state(folder)
    assert dist.get_rank() or any("by 2 workers of 3 + 1 processes" in text for text in warnings), warnings


def call(rank, function, folder):
    return function(folder)


@pytest.mark.ci_cells("check_oracle", "check_a_collective*")
@pytest.mark.parametrize("check", [f for name, f in list(globals().items()) if name.startswith("check_")])
def test_a_loop_on_equal_and_unequal_nodes(check, tmp_path):
    run(4, call, check, str(tmp_path / "saved"))
