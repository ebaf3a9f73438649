"""A parameter's gradient is averaged once in each step, whatever a script prepares, frees or collects."""

import copy
import gc
import pickle
import random
import sys
import weakref
from collections import Counter
from contextlib import contextmanager
from functools import partial
from itertools import product
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator
from torch import nn
from torch.testing import assert_close

from hf_decentral import DecentralizedPlugin, DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.errors import MismatchError
from hf_decentral.sync.allreduce.reducer import roll_call
from hf_decentral.sync.allreduce.reducer.buckets import Bucket
from tests import processes
from tests.sync.allreduce.reducer.habits import WIDTH, Net
from tests.trainer import runs
from tests.trainer.runs import settings, weights

WORKERS = 2
BATCHES = torch.randn(WORKERS, 2, WIDTH, generator=torch.Generator().manual_seed(0))
SIZE = len(weights(Net()))
RATE = 0.02


def make_accelerator(averaging="plain", topology="allreduce"):
    accelerator = Accelerator(cpu=True)
    if averaging:
        DecentralizedPlugin(topology, averaging=averaging, hosts="1,1").attach(accelerator)
    return accelerator


def prepare(net, averaging="plain"):
    """Return an Accelerator, the wrapper and an optimizer; without ``averaging``, stock ones."""
    accelerator = make_accelerator(averaging)
    return accelerator, *accelerator.prepare(net, torch.optim.SGD(net.parameters(), RATE))


def compute_loss(model, rank):
    return model(BATCHES[rank]).square().mean()


def take_step(accelerator, model, optimizer, rank):
    accelerator.backward(compute_loss(model, rank))
    optimizer.step()
    optimizer.zero_grad()


def take_step_alone(net):
    net.zero_grad()
    net(BATCHES.flatten(0, 1)).square().mean().backward()
    torch.optim.SGD(net.parameters(), RATE).step()


def assert_trained_for(steps, net):
    alone = Net()
    for _ in range(steps):
        take_step_alone(alone)
    assert_close(weights(net), weights(alone))


@contextmanager
def record_sent_sizes():
    """Yield a list of the sizes of the buckets that are sent, in whatever format."""
    sizes = []
    begin_exchange = Bucket.begin_exchange

    def record(bucket):
        sizes.append(bucket.buffer().numel())
        begin_exchange(bucket)

    with patch.object(Bucket, "begin_exchange", record):
        yield sizes


class OneBatchTrainer(DecentralizedTrainer):
    uses_wrapper = True

    def compute_loss(self, model, inputs, **_):
        return compute_loss(model if self.uses_wrapper else self.model, self.args.process_index)


def make_trainer(folder, net, optimizer, averaging="plain"):
    script = settings(folder, max_steps=1, max_grad_norm=0, remove_unused_columns=False, logging_steps=99)
    args = DecentralizedTrainingArguments(**script, topology="allreduce", averaging=averaging, hosts="1,1")
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1)
    return OneBatchTrainer(net, args, train_dataset=[{"x": 0}] * 4, optimizers=(optimizer, schedule))


class RandomScript:
    """Does to one model what scripts do between and in their trainings, beside a copy in one process."""

    def __init__(self, rank, folder, seed):
        self.rank = rank
        self.folder = folder
        self.random = random.Random(seed)
        self.net = Net()
        self.alone = Net()
        self.optimizer = torch.optim.SGD(self.net.parameters(), RATE)
        self.has_only_known_layers = True
        self.trainers = []
        self.make_accelerator()

    def make_accelerator(self):
        self.accelerator = make_accelerator()
        self.prepare()

    def prepare(self):
        self.wrapper, _ = self.accelerator.prepare(self.net, self.optimizer)

    def make_optimizer(self):
        self.optimizer = torch.optim.SGD(self.net.parameters(), RATE)
        self.accelerator.prepare(self.optimizer)

    def free_memory(self):
        self.accelerator.free_memory()

    def drop_wrapper(self):
        self.wrapper = self.net

    def drop_trainers(self):
        self.trainers.clear()

    def collect_garbage(self):
        if self.random.randrange(WORKERS) == self.rank:
            gc.collect()

    def freeze_or_unfreeze(self):
        name = self.random.choice(["first", "shared", "rare"])
        for net in (self.net, self.alone):
            layer = getattr(net, name)
            layer.requires_grad_(not layer.weight.requires_grad)

    def train_in_loop(self):
        model = self.random.choice([self.wrapper, self.net])
        self.check_step(partial(take_step, self.accelerator, model, self.optimizer, self.rank))

    def train_with_new_trainer(self):
        self.trainers.append(make_trainer(self.folder, self.net, self.optimizer))
        self.check_step(self.trainers[-1].train)

    def train_with_earlier_trainer(self):
        if self.trainers:
            trainer = self.random.choice(self.trainers)
            trainer.uses_wrapper = self.random.choice([False, True])
            self.check_step(trainer.train)

    def check_step(self, step):
        with record_sent_sizes() as sizes:
            step()
        take_step_alone(self.alone)
        assert_close(weights(self.net), weights(self.alone))
        trained = sum(p.numel() for p in self.net.parameters() if p.requires_grad)
        # Frozen layers may be sent as zeros, and the step that first trains a layer exchanges twice.
        if self.has_only_known_layers:
            assert trained <= sum(sizes) <= SIZE, sizes
        else:
            assert trained <= sum(sizes) < 2 * SIZE, sizes
        self.has_only_known_layers = True

    def run(self, length):
        between = [
            self.make_accelerator, self.prepare, self.make_optimizer, self.free_memory, self.drop_wrapper,
            self.drop_trainers, self.collect_garbage, self.freeze_or_unfreeze,
        ]  # fmt: skip
        training = [*[self.train_in_loop] * 3, self.train_with_new_trainer, self.train_with_earlier_trainer]
        history = []
        for action in self.random.choices(between + training, k=length):
            history.append(action.__name__)
            trained_before = {p for p in self.net.parameters() if p.requires_grad}
            try:
                action()
            except AssertionError as error:
                raise AssertionError(history) from error
            if any(p.requires_grad and p not in trained_before for p in self.net.parameters()):
                self.has_only_known_layers = False


def check_random_scripts(rank, folder):
    gc.disable()
    try:
        for seed in range(8):
            RandomScript(rank, folder, seed).run(length=30)
    finally:
        gc.enable()


def check_a_new_trainer_for_each_round_sends_one_gradient(rank, folder):
    net = Net()
    optimizer = torch.optim.SGD(net.parameters(), RATE)
    for averaging in ("auto", "auto", "int8", "plain"):
        with record_sent_sizes() as sizes:
            make_trainer(folder, net, optimizer, averaging).train()
        assert sum(sizes) == SIZE


def check_a_function_with_its_own_accelerator_runs_twice(rank, folder):
    def train(net):
        _, _, optimizer = prepare(net)
        for step in range(3):
            if step == rank:
                gc.collect()
            compute_loss(net, rank).backward()
            optimizer.step()
            optimizer.zero_grad()

    train(net := Net())
    train(net)
    assert_trained_for(6, net)


def check_a_second_train_of_the_inner_model(rank, folder):
    net = Net()
    trainer = make_trainer(folder, net, torch.optim.SGD(net.parameters(), RATE))
    trainer.uses_wrapper = False
    trainer.train()
    trainer.train()
    assert_trained_for(2, net)


def check_a_wrap_of_more_or_less_of_the_model(rank, folder):
    first, model, optimizer = prepare(net := Net())
    take_step(first, model, optimizer, rank)
    second = make_accelerator()
    whole = second.prepare(nn.Sequential(net))
    with record_sent_sizes() as sizes:
        take_step(second, whole, optimizer, rank)
        take_step(first, model, optimizer, rank)
    assert sum(sizes) == 2 * SIZE
    assert_trained_for(3, net)

    third = make_accelerator()
    head = third.prepare(net.head)
    with record_sent_sizes() as sizes:
        take_step(third, head, optimizer, rank)
    assert sum(sizes) == len(weights(head))


def check_gossip_retires_the_owner_until_the_script_returns(rank, folder):
    accelerator, _, optimizer = prepare(net := Net())
    compute_loss(net, rank).backward()
    optimizer.step()  # from now on, a plain backward pass would be averaged
    gossiping = make_accelerator(topology="ring")
    gossiping.prepare(net)
    with record_sent_sizes() as sizes:
        compute_loss(net, rank).backward()
        assert not sizes
        take_step(accelerator, net, optimizer, rank)
    assert sum(sizes) == SIZE


def check_one_worker_discards_a_pass_of_the_accelerator(rank, folder):
    def train(averaging, first_probe):
        accelerator, model, optimizer = prepare(net := Net(), averaging)
        for step in range(3):
            if accelerator.is_main_process and step >= first_probe:
                accelerator.backward(net(-BATCHES[0]).sum())
                optimizer.zero_grad()
            take_step(accelerator, model, optimizer, rank)
        return weights(net)

    with patch.object(roll_call, "GRACE_SECONDS", 0.1):
        for first_probe in (0, 1):
            assert torch.equal(train("plain", first_probe), train(None, first_probe))


def check_one_worker_trains_a_probe_on_detached_features(rank, folder):
    def train(averaging, micro_batches, kind):
        accelerator, model, optimizer = prepare(net := Net(), averaging)
        accelerator.gradient_accumulation_steps = micro_batches
        probe = torch.zeros(WIDTH, requires_grad=True)
        probe = probe if kind == "tensor" else nn.Parameter(probe)
        probe_optimizer = torch.optim.SGD([probe], RATE)
        if kind == "prepared":
            probe_optimizer = accelerator.prepare(probe_optimizer)
        for _ in range(3 * micro_batches):
            with accelerator.accumulate(model):
                features = model(BATCHES[rank])
                if accelerator.is_main_process:
                    accelerator.backward((features.detach() @ probe - 1).square().mean())
                    if kind != "prepared":
                        accelerator.clip_grad_norm_([probe], 1.0)
                    probe_optimizer.step()
                accelerator.backward(features.square().mean())
                optimizer.step()
                optimizer.zero_grad()
        accelerator.gradient_accumulation_steps = 1
        return weights(net)

    for case in product((1, 2), ("parameter", "tensor", "prepared")):
        with record_sent_sizes() as sizes:
            assert torch.equal(train("plain", *case), train(None, *case)), case
        assert sum(sizes) == 3 * SIZE


def check_a_worker_whose_loss_skips_the_model_still_averages(rank, folder):
    for kind in ("zeros", "same optimizer", "prepared", "unprepared"):
        accelerator, model, optimizer = prepare(net := Net())
        other = torch.zeros(2, requires_grad=True) if kind == "zeros" else nn.Parameter(torch.ones(2))
        if kind == "same optimizer":
            optimizer.add_param_group({"params": [other]})
        elif kind == "prepared":
            accelerator.prepare(torch.optim.SGD([other], RATE))
        loss = WORKERS * model(BATCHES.flatten(0, 1)).square().mean()
        accelerator.backward(other.sum() if rank else loss)
        if kind == "prepared":
            accelerator.clip_grad_norm_(model.parameters(), 1e9)
        assert kind == "unprepared" or net.head.weight.grad is not None
        optimizer.step()
        assert_trained_for(1, net)


def check_a_gan_with_accumulation_sends_its_generator_once(rank, folder):
    def train(averaging, generates_twice):
        accelerator, generator, optimizer = prepare(net := Net(), averaging)
        critic = nn.Linear(WIDTH, 1)
        critic, critic_optimizer = accelerator.prepare(critic, torch.optim.SGD(critic.parameters(), RATE))
        accelerator.gradient_accumulation_steps = 2

        def update(model, its_optimizer, loss):
            accelerator.backward(loss)
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 0.1)
            its_optimizer.step()
            its_optimizer.zero_grad()

        for _ in range(6):
            with accelerator.accumulate(generator, critic):
                with torch.set_grad_enabled(not generates_twice):
                    fake = generator(BATCHES[rank])
                update(critic, critic_optimizer, critic(fake.detach()).mean())
                fake = generator(BATCHES[rank]) if generates_twice else fake
                update(generator, optimizer, -critic(fake).mean())
        accelerator.gradient_accumulation_steps = 1
        return weights(net)

    for generates_twice in (False, True):
        with record_sent_sizes() as sizes:
            ours = train("plain", generates_twice)
        assert sum(sizes) == 3 * (SIZE + 2 * (WIDTH + 1)), sizes  # both losses reach the critic
        assert torch.equal(ours, train(None, generates_twice))


def check_a_worker_that_is_late_for_the_roll_call(rank, folder):
    with patch.object(roll_call, "GRACE_SECONDS", 0.0):
        accelerator, _, optimizer = prepare(net := Net())
    for turn in range(WORKERS):
        if turn == rank:
            accelerator.backward(compute_loss(net, rank))
        dist.barrier()
    optimizer.step()
    optimizer.zero_grad()
    with record_sent_sizes() as sizes:
        accelerator.backward(compute_loss(net, rank))
    optimizer.step()
    assert sum(sizes) == SIZE
    assert_trained_for(2, net)


def check_gradients_of_different_steps_are_refused(rank, folder):
    accelerator, _, optimizer = prepare(net := Net())
    take_step(accelerator, net, optimizer, rank)
    accelerator.backward(compute_loss(net, rank))
    if rank == 1:  # the pass of worker 0 was only a probe
        optimizer.step()
    optimizer.zero_grad()
    with pytest.raises(MismatchError, match="of step 2, but worker 1 of step 3"):
        accelerator.backward(compute_loss(net, rank))


def check_an_optimizer_that_applies_local_gradients_is_named(rank, folder):
    prepared = prepare(net := Net())
    take_step(*prepared, rank)
    compute_loss(net, rank).backward()
    with patch("hf_decentral.sync.allreduce.reducer.synchronizer.warn_once") as warn:
        torch.optim.SGD(net.parameters(), RATE).step()
    assert "were not averaged" in warn.call_args.args[0]


def check_trigger_sync_in_backward(rank, folder):
    def train(averaging, passes):
        accelerator, model, optimizer = prepare(net := Net(), averaging)
        for _ in range(2):
            with accelerator.no_sync(model):
                *earlier, last = [compute_loss(model, rank) for _ in range(passes)]
                for loss in earlier:
                    loss.backward()
            with accelerator.trigger_sync_in_backward(model):
                last.backward()
            nn.utils.clip_grad_norm_(net.parameters(), 0.01)
            optimizer.step()
            optimizer.zero_grad()
        return weights(net)

    for passes in (1, 2):
        assert torch.equal(train("plain", passes), train(None, passes))


def check_all_workers_skip_the_step_in_which_one_overflows(rank, folder):
    for is_fused in (False, True):
        accelerator = make_accelerator()
        net = Net()
        _, optimizer = accelerator.prepare(net, torch.optim.SGD(net.parameters(), RATE, fused=is_fused))
        scaler = torch.amp.GradScaler("cpu")
        for step in range(3):
            factor = torch.inf if (step, rank) == (0, 1) else 1
            scaler.scale(factor * compute_loss(net, rank)).backward()
            scaler.step(optimizer.optimizer if is_fused else optimizer)
            scaler.update()
            optimizer.zero_grad()
            assert scaler.get_scale() == 32768
        assert_trained_for(2, net)


def check_a_compiled_model_with_label_smoothing(rank, folder):
    def train(compile_model):
        script = settings(folder, max_steps=2, label_smoothing_factor=0.1, remove_unused_columns=False)
        args = DecentralizedTrainingArguments(
            **script, topology="allreduce", same_batch=True, gradient_accumulation_steps=2
        )
        model = runs.shallow_model()
        DecentralizedTrainer(compile_model(model), args, train_dataset=runs.Rows()).train()
        return weights(model)

    with torch.compiler.set_stance("force_eager"):
        trained = train(partial(torch.compile, backend="eager"))
    assert not torch.equal(trained, weights(runs.shallow_model()))
    dist.broadcast(of_first := trained.clone(), 0)
    assert torch.equal(trained, of_first)


def check_a_model_that_is_moved_between_steps(rank, folder):
    accelerator, model, optimizer = prepare(net := Net())
    for _ in range(4):
        with record_sent_sizes() as sizes:
            take_step(accelerator, model, optimizer, rank)
        assert sum(sizes) == SIZE
        net.double().float()  # which replaces the nodes that have the hooks
    assert_trained_for(4, net)


def check_a_freed_model_keeps_nothing_alive(rank, folder):
    accelerator, model, optimizer = prepare(net := Net(), "int4")
    take_step(accelerator, model, optimizer, rank)
    accelerator.free_memory()
    assert b"hf_decentral" not in pickle.dumps(net)
    assert torch.equal(weights(copy.deepcopy(net)), weights(net))
    others = list(map(weakref.ref, (accelerator, model, optimizer.optimizer)))
    del accelerator, model, optimizer
    gc.collect()
    gc.collect()  # the wrapper was released by the first
    assert [ref() for ref in others] == [None] * 3


def check_a_step_of_600_tensors_makes_few_python_calls(rank, folder):
    net = nn.Sequential(nn.Linear(WIDTH, 2), *(nn.Linear(2, 2) for _ in range(299)))
    accelerator, model, optimizer = prepare(net)
    for _ in range(4):
        take_step(accelerator, model, optimizer, rank)
    loss = compute_loss(model, rank)
    events = []
    sys.setprofile(lambda frame, event, _: events.append((event, frame.f_code.co_name)))
    accelerator.backward(loss)
    optimizer.step()
    sys.setprofile(None)
    calls = [name for event, name in events if event == "call"]
    assert len(calls) <= 4773, Counter(calls).most_common(9)
    assert calls.count("record_arrival") == 600 and "register_prehook" not in calls


def run_check(rank, name, folder):
    if not gc.get_freeze_count():
        gc.freeze()  # which makes the many collections quick
    settings(folder)
    globals()[name](rank, folder)


@pytest.mark.exhaustive
@pytest.mark.processes
def test_owners(tmp_path):
    cases = {name: (name, str(tmp_path)) for name in globals() if name.startswith("check_")}
    processes.run_cases(WORKERS, run_check, cases)
