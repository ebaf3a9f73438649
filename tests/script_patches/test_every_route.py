"""Under gossip every route gives the trained model, and no read waits in silence."""

import copy
import logging
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader

from hf_decentral import AccumAdamW, DecentralizedPlugin, decentralize, gossip, use_local_weights
from hf_decentral.sync.gossip.reads import rounds
from hf_decentral.sync.handlers import deadlocks
from hf_decentral.sync.replicas.deferred import weight_views
from tests.plugin.loops import accelerator
from tests.processes import outcomes, run_cases

pytestmark = pytest.mark.processes
PROBE = torch.ones(2, 4)
BATCHES = 3


def flatten(tensors):
    return parameters_to_vector(tensors).detach().clone()


def build_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))


def gather(value):
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def compute_output(weights):
    model = build_model()
    nn.utils.vector_to_parameters(weights, model.parameters())
    return model(PROBE).detach()


def call_in_thread(function):
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function).result()


class Loop:
    def __init__(self, is_compiled=False, **settings):
        self.accelerator = accelerator()
        self.plugin = DecentralizedPlugin(**settings or {"topology": "ring"}).attach(self.accelerator)
        self.net = build_model()
        model = torch.compile(self.net, backend="eager") if is_compiled else self.net
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader = DataLoader(torch.randn(4 * BATCHES, 4), 2)
        self.model, self.optimizer, self.loader = self.accelerator.prepare(model, optimizer, loader)
        self.batches = list(self.loader)

    def step(self, x):
        self.accelerator.backward((self.model(x) - x).square().mean())
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.own = flatten(self.net.parameters())

    def train(self, batches, steps=None):
        for number, x in enumerate(batches, 1):
            self.step(x)
            if number == steps:
                break
        return self

    def compute_mean(self):
        first, second = gather(self.own)
        assert torch.dist(first, second) > 1e-3
        return (first + second) / 2


def check_a_compiled_model_evaluates_the_mean(folder):
    loop = Loop(is_compiled=True)
    mean = loop.train(loop.batches).compute_mean()
    loop.model.eval()
    with torch.no_grad():
        torch.testing.assert_close(loop.model(PROBE), compute_output(mean))


def evaluate_the_training_data(loop, is_grad_enabled):
    loop.model.train(not is_grad_enabled)
    with torch.set_grad_enabled(is_grad_enabled):
        return [loop.model(PROBE) for _ in loop.loader][-1]


PASSES = {
    "without eval()": lambda loop: torch.no_grad()(loop.model)(PROBE),
    "without no_grad": lambda loop: loop.model.eval()(PROBE),
    "without either": lambda loop: loop.model(PROBE),
    "the training data without eval()": lambda loop: evaluate_the_training_data(loop, False),
    "the training data without no_grad": lambda loop: evaluate_the_training_data(loop, True),
}
UNWATCHED = {
    "a compiled function": lambda loop: torch.compile(lambda x: loop.net(x), backend="eager")(PROBE),
    "named_parameters()": lambda loop: compute_output(flatten(dict(loop.net.named_parameters()).values())),
    "a thread": lambda loop: compute_output(flatten(call_in_thread(loop.net.state_dict).values())),
}


def check_every_route_has_the_mean_after_the_last_epoch(folder):
    unlike_training = {name: route for name, route in PASSES.items() if name != "without either"}
    for steps, routes in ((None, PASSES | UNWATCHED), (BATCHES, UNWATCHED), (BATCHES - 1, unlike_training)):
        loop = Loop()
        for name, route in routes.items():
            loop.model.train()
            expected = compute_output(loop.train(loop.loader, steps).compute_mean())
            if dist.get_rank() == 0:
                assert torch.allclose(route(loop), expected, atol=1e-6), (name, steps)
            dist.barrier()


def check_the_end_of_an_epoch_leaves_the_training_as_it_was(folder):
    for settings in ({"topology": "ring"}, {"averaging": "stream(2, 1)", "hosts": "1,1"}):
        plain = Loop(**settings)
        expected = plain.train(plain.batches * 3).own
        for is_compiled in (False, True):
            loop = Loop(is_compiled, **settings)
            for _ in range(3):
                loop.train(loop.loader)
            assert torch.equal(loop.own, expected), settings


def check_short_epochs_and_errors_ask_for_no_mean(folder):
    loop = Loop(averaging="stream(6, 2)", hosts="1,1")
    loop.train(loop.loader).train(loop.loader)
    assert not loop.plugin.handler.tally.reads
    loop = Loop()
    with suppress(ZeroDivisionError):
        for number, x in enumerate(loop.loader):
            loop.step(x)
            1 / (1 - number)
    assert not loop.plugin.handler.tally.reads


def train_plainly(barrier_steps, make_optimizer=torch.optim.Adam, **options):
    model = build_model()
    optimizer = decentralize(make_optimizer(model.parameters(), lr=0.1), "ring", model=model, **options)
    torch.manual_seed(dist.get_rank())
    for step in range(1, 7):
        model(torch.randn(2, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        own = flatten(model.parameters())
        if step in barrier_steps:
            dist.barrier()
    return model, optimizer, own


def check_a_barrier_gives_a_plain_script_the_mean(folder):
    for options in ({}, {"order": "cta"}, {"make_optimizer": AccumAdamW}):
        *_, undisturbed = train_plainly((), **options)
        model, optimizer, own = train_plainly((3, 6), **options)
        assert torch.equal(own, undisturbed), options
        mean = sum(gather(own)) / 2
        torch.testing.assert_close(flatten(model.parameters()), mean)
        assert gossip(optimizer).distance() > 0
        with use_local_weights():
            assert torch.equal(flatten(model.state_dict().values()), own)
        if dist.get_rank() == 0:
            torch.testing.assert_close(flatten(model.state_dict().values()), mean)
        gossip(optimizer).remove()
    model, optimizer, own = train_plainly(())
    with use_local_weights():
        dist.barrier()
        assert torch.equal(flatten(model.state_dict().values()), own)
    dist.barrier()
    torch.testing.assert_close(flatten(model.parameters()), sum(gather(own)) / 2)
    gossip(optimizer).remove()
    for barrier_steps, options in ((range(7), {}), ((6,), {"mean_at_barriers": False})):
        model, optimizer, own = train_plainly(barrier_steps, **options)
        assert torch.equal(flatten(model.parameters()), own)
        gossip(optimizer).remove()


def check_a_thread_never_sees_weights_near_zero(folder):
    """Look at the weights after each subtraction, where a thread's copy could fall."""
    smallest = []

    def subtract(*args, original=torch._foreach_sub_, **kwargs):
        original(*args, **kwargs)
        smallest.append(min(float(p.detach().abs().max()) for p in model.parameters()))

    for make_optimizer in (torch.optim.Adam, lambda params: AccumAdamW(params, foreach=False)):
        results = []
        for holder in ("nobody", "a thread", "a state dict"):
            weight_views.holders.clear()
            smallest.clear()
            model = build_model()
            optimizer = decentralize(make_optimizer(model.parameters()), "ring", model=model)
            state = model.state_dict() if holder == "a state dict" else None
            if holder == "a thread":
                call_in_thread(lambda model=model: copy.deepcopy(model))
            with patch("torch._foreach_sub_", subtract):
                for _ in range(3):
                    model(PROBE + dist.get_rank()).square().mean().backward()
                    optimizer.step()
            assert (min(smallest, default=1) < 0.01) == (holder == "nobody"), holder
            results.append(flatten(model.parameters()))
            del state
            assert bool(weight_views.holders) == (holder == "a thread")
            gossip(optimizer).remove()
        assert all(torch.equal(result, results[0]) for result in results)


def check_a_lone_writer_saves_wherever_the_others_wait(folder):
    side = dist.new_group(backend="gloo")
    waits = {
        "barrier": lambda: dist.barrier(side),
        "broadcast": lambda: dist.broadcast(torch.zeros(1), 0, side),
        "file": lambda: wait_for_file(Path(folder, "file")),
    }
    for name, wait in waits.items():
        loop = Loop()
        loop.train(loop.batches)
        rounds.print_notice_once.cache_clear()
        with (
            patch.object(rounds, "_BLOCKED_SECONDS", 60 if name == "barrier" else 0.1),
            patch("hf_decentral.utils.log.print_status") as notice,
        ):
            began = time.monotonic()
            if dist.get_rank() == 0:
                loop.net.load_state_dict({key: x * 0 + 2 for key, x in build_model().state_dict().items()})
                assert flatten(loop.net.state_dict().values()).eq(2).all()
                Path(folder, name).touch()
            wait()
            assert time.monotonic() - began < 30
            dist.barrier()
        if name != "broadcast":
            assert notice.call_count == (name == "file" and dist.get_rank() == 1)


def wait_for_file(path):
    deadline = time.monotonic() + 40
    while not path.exists() and time.monotonic() < deadline:
        time.sleep(0.01)


def check_a_signals_handler_saves_during_a_read(folder):
    loop = Loop()
    mean = loop.train(loop.batches).compute_mean()
    saved = []
    signal.signal(signal.SIGTERM, lambda *_: saved.append(flatten(loop.net.state_dict().values())))
    answer = rounds.ReadRounds._answer

    def signal_and_answer(*args):
        signal.raise_signal(signal.SIGTERM)
        answer(*args)

    if dist.get_rank() == 0:
        with patch.object(rounds.ReadRounds, "_answer", signal_and_answer):
            loop.net.state_dict()
        torch.testing.assert_close(saved[0], mean)
    dist.barrier()
    signal.signal(signal.SIGTERM, signal.SIG_DFL)


def check_a_worker_answers_from_a_barrier_in_the_middle_of_its_step(folder):
    """That is where a handler waits which saves on the first worker."""
    loop = Loop()
    loop.train(loop.batches)
    with patch.object(rounds, "_BLOCKED_SECONDS", 0.1):
        if dist.get_rank() == 1:
            loop.optimizer.optimizer.register_step_pre_hook(lambda *_: dist.barrier())
        loop.step(loop.batches[0])
        if dist.get_rank() == 0:
            assert torch.dist(flatten(loop.net.state_dict().values()), loop.own) > 1e-3
            dist.barrier()


CHECKS = {name: check for name, check in globals().items() if name.startswith("check_")}


def call(rank, name, folder):
    assert threading.current_thread() is threading.main_thread()
    CHECKS[name](folder)
    dist.barrier()


def test_routes_and_waits_on_two_workers(tmp_path):
    cases = {name: (name, str(tmp_path)) for name in CHECKS}
    assert run_cases(2, call, cases, timeout=200).keys() == cases.keys()


def stop_alone(rank, log, wait):
    deadlocks._PERIOD_SECONDS = 0.1
    deadlocks.logger.addHandler(logging.FileHandler(log))
    side = dist.new_group(backend="gloo")
    loop = Loop()
    for step, x in enumerate(loop.batches * 4):
        factor = torch.inf if (step, rank) == (4, 1) else 1.0
        loss = loop.model(x).square().mean() * factor
        if wait == "before backward" and not loss.isfinite():
            break
        loop.accelerator.backward(loss)
        if not loop.accelerator.clip_grad_norm_(loop.model.parameters(), 1.0).isfinite():
            break
        loop.optimizer.step()
        loop.optimizer.zero_grad()
    if wait == "side group":
        dist.barrier(side)
    loop.accelerator.wait_for_everyone()


@pytest.mark.ci_cells("wait_for_everyone")
@pytest.mark.parametrize("wait", ["wait_for_everyone", "side group", "before backward"])
def test_a_loop_that_one_worker_leaves_stops_with_an_error(tmp_path, wait):
    ended = outcomes(2, stop_alone, tmp_path / "log", wait, timeout=50)
    assert all(outcome.exit_code for outcome in ended)
    error = (tmp_path / "log").read_text()
    assert "wait for each other" in error and "method: compression" in error
