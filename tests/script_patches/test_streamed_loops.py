"""Unmodified loops under streamed gossip: every read has the workers' progress, and changes nothing."""

import copy
import gc

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader

from hf_decentral import use_local_weights
from hf_decentral.script_patches.loop import UnmodifiedScriptPlugin
from tests.plugin.loops import accelerator, same
from tests.processes import run_cases
from tests.streamed import forbid_exact_means, launched, record_warnings

EPOCHS, STEPS = 4, 6


class Script:
    """A regression at a constant learning rate, so that its last period matters."""

    def __init__(self, **settings):
        self.accelerator = accelerator()
        self.plugin = UnmodifiedScriptPlugin(hosts="1,1", **settings or {"averaging": "stream(10, 2)"})
        self.plugin.attach(self.accelerator)
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(32, 32), nn.Linear(32, 32))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
        self.samples = torch.randn(2 * 32 * STEPS, 32)
        prepared = self.accelerator.prepare(model, optimizer, DataLoader(self.samples, 32))
        self.model, self.optimizer, self.prepared_loader = prepared

    def step(self, x):
        self.accelerator.backward((self.model(x) - x).square().mean())
        self.optimizer.step()
        self.plugin.search_for_weight_copies()
        self.optimizer.zero_grad()

    def train(self, after_step=lambda script: None, after_epoch=lambda script: None, epochs=EPOCHS):
        for epoch in range(epochs):
            self.epoch = epoch
            for x in self.prepared_loader:
                self.step(x)
                after_step(self)
            after_epoch(self)
        return self

    def weights(self):
        return {name: p.detach().clone() for name, p in self.model.module.named_parameters()}

    def read(self):
        return copy.deepcopy(dict(self.model.module.state_dict()))

    def check_equal(self):
        assert same(*self.plugin.gather(self.weights()))

    def validate(self):
        was_training = self.model.training
        self.model.eval()
        with torch.no_grad():
            for x in self.prepared_loader:
                self.model(x)
        self.check_equal()
        self.model.train(was_training)

    def wait(self):
        self.accelerator.wait_for_everyone()

    def save_on_main_process(self):
        self.saved = None
        if self.accelerator.is_main_process:
            self.saved = copy.deepcopy(self.accelerator.get_state_dict(self.model))

    def compute_loss(self, weights):
        outputs = torch.func.functional_call(self.model.module, weights, self.samples)
        return float((outputs - self.samples).square().mean())


@forbid_exact_means()
def check_reading_and_waiting_change_no_bit(folder):
    bare = Script().train()
    expected = bare.weights()
    for calls in (
        {"after_epoch": Script.validate},
        {"after_step": Script.wait},
        {"after_epoch": Script.save_on_main_process},
    ):
        for training in (True, False):  # from_pretrained() returns a model in eval mode
            script = Script()
            script.model.train(training)
            with record_warnings() as warnings:
                script.train(**calls).wait()
            with use_local_weights():
                assert same(script.read(), expected), calls
            assert not warnings


@forbid_exact_means()
def check_a_wait_is_a_read_unless_each_step_has_one(folder):
    script = Script().train()
    script.wait()
    script.check_equal()
    assert same(script.weights(), script.read())
    assert Script().train(after_step=Script.wait).plugin.handler.tally.reads.keys() == {1}


@forbid_exact_means()
def check_a_read_has_the_workers_progress(folder):
    script = Script(averaging="stream(70, 2)")
    initial = script.weights()
    script.train()
    first, second = script.plugin.gather(script.weights())
    mean = {name: (first[name] + second[name]) / 2 for name in first}
    script.save_on_main_process()
    saved = script.plugin.gather(script.saved)[0]
    script.accelerator.save_state(folder)
    assert same(saved, script.read()) and same(saved, load_file(f"{folder}/model.safetensors"))
    gaps = [script.compute_loss(weights) - script.compute_loss(mean) for weights in (saved, initial)]
    assert gaps[0] < 0.1 * gaps[1]


@forbid_exact_means()
def check_a_lone_reader_gets_the_progress_of_a_worker_that_is_ahead(folder):
    script = Script(averaging="stream(3, 3)")
    batches = list(script.prepared_loader)
    for x in batches[:3]:
        script.step(x)
    first, second = script.plugin.gather(script.weights())
    script.optimizer.param_groups[0]["lr"] = 0.0  # so only applied fragments set the other worker apart
    if not script.accelerator.is_main_process:
        for x in batches[3:]:
            script.step(x)
    torch.distributed.barrier()
    script.save_on_main_process()
    if script.accelerator.is_main_process:
        for name, saved in script.saved.items():
            mean = (first[name] + second[name]) / 2
            assert torch.dist(saved, mean) < 0.5 * torch.dist(first[name], mean), name
        for x in batches[3:]:
            script.step(x)


@forbid_exact_means()
def check_a_worker_that_has_dropped_its_model_still_answers(folder):
    expected = Script().train().read()
    script = Script().train()
    if not script.accelerator.is_main_process:
        del script
        gc.collect()
    torch.distributed.barrier()
    if torch.distributed.get_rank() == 0:
        assert same(script.read(), expected)


@forbid_exact_means()
def check_a_checkpoint_after_an_epoch_resumes_exactly_or_with_another_period(folder):
    def save(script):
        script.accelerator.save_state(f"{folder}/{script.epoch}")
        assert same(load_file(f"{folder}/{script.epoch}/model.safetensors"), script.read())

    expected = Script().train(after_epoch=save).read()
    (again := Script()).accelerator.load_state(f"{folder}/1")
    assert same(again.train(epochs=2).read(), expected)
    (other := Script(averaging="stream(3, 2)")).accelerator.load_state(f"{folder}/1")
    assert other.compute_loss(other.train(epochs=2).read()) < 1.05 * other.compute_loss(expected)


def check_an_ema_is_sent_once_at_the_end(folder):
    script = Script()
    ema, sent = copy.deepcopy(script.model.module), []

    def update(script):
        for average, p in zip(ema.parameters(), script.model.parameters(), strict=True):
            average.data.lerp_(p.data, 0.1)

    def validate_and_save(script):
        script.validate()
        script.wait()
        script.accelerator.save_state(folder)
        sent.append(sum(script.plugin.handles[0].transport.averaged_to))

    script.train(update, validate_and_save).optimizer.param_groups[0]["lr"] = 0.0
    script.wait()
    assert sent == [0] * EPOCHS
    assert sum(script.plugin.handles[0].transport.averaged_to) == sum(p.nbytes for p in ema.parameters())
    assert same(*script.plugin.gather(dict(ema.state_dict())))


@forbid_exact_means()
def check_weights_that_the_script_loads_stay(folder):
    script = Script().train(epochs=1)
    best = script.read()
    script.train(epochs=1).validate()
    script.model.load_state_dict(best)
    assert same(script.read(), best)
    script.plugin.average_parameters()
    assert same(script.weights(), best)


@forbid_exact_means()
def check_the_main_process_saves_what_it_has_made_of_the_model(folder):
    for change in (lambda model: model[0].weight.data.zero_(), nn.Module.half):
        script = Script().train()
        script.validate()
        if script.accelerator.is_main_process:
            change(script.model.module)
            expected = script.weights()
            script.save_on_main_process()
            assert torch.equal(script.saved["0.weight"], expected["0.weight"])
            torch.testing.assert_close(dict(script.saved), expected, atol=0.03, rtol=0)  # it catches up anew
        script.wait()


@forbid_exact_means()
def check_passes_in_training_mode_see_the_same_weights(folder):
    script = Script()
    for _ in range(2):
        for x in script.prepared_loader:
            with torch.no_grad():
                old = script.model(x)
            assert torch.equal(script.model(x), old)
            script.step(x)
        script.validate()
    assert same(script.read(), Script().train(epochs=2).read())


@forbid_exact_means()
def check_weights_that_are_swapped_in_for_a_save_change_no_bit(folder):
    def swap_and_save(script):
        stored = script.read()
        halved = {name: x / 2 for name, x in stored.items()}
        script.model.load_state_dict(halved)
        assert same(script.accelerator.get_state_dict(script.model), halved)
        script.model.load_state_dict(stored)

    swapping, idle = Script().train(after_epoch=swap_and_save), Script().train()
    with use_local_weights():
        assert same(swapping.read(), idle.read())


@forbid_exact_means()
def check_a_loops_own_files_resume_exactly_or_from_the_mean(folder):
    def save(script):
        return {"model": script.read(), "optimizer": copy.deepcopy(script.optimizer.state_dict())}

    first = Script().train(epochs=2)
    of_the_mean = save(first)
    with use_local_weights():
        of_this_worker = save(first)
    expected = first.train(epochs=2).read()
    for order in (["model", "optimizer"], ["optimizer", "model"]):
        for saved in (of_this_worker, of_the_mean):
            again = Script()
            for name in order:
                getattr(again, name).load_state_dict(saved[name])
            final = again.train(epochs=2).read()
            assert same(final, expected) == (saved is of_this_worker), order
            assert again.compute_loss(final) < 1.05 * again.compute_loss(expected)


@forbid_exact_means()
def check_a_loop_loads_its_own_files_under_auto(folder):
    with launched(1e3):
        first = Script(topology="auto")
        batches = list(first.prepared_loader) * 4
        state = first.plugin.handler.state
        while not (state.choice and state.choice.is_final):  # a resumed run would begin a trial again
            first.step(batches[0])
        first.step(batches[0])
        with use_local_weights():
            saved = copy.deepcopy((first.model.state_dict(), first.optimizer.state_dict()))
        for x in batches[:5]:
            first.step(x)
        again = Script(topology="auto")
        again.model.load_state_dict(saved[0])
        again.optimizer.load_state_dict(saved[1])
        for x in batches[:5]:
            again.step(x)
    assert again.plugin.averaging == first.plugin.averaging and "stream(" in first.plugin.averaging
    assert same(again.weights(), first.weights())


def call(rank, check, folder):
    check(folder)


@pytest.mark.exhaustive
@pytest.mark.processes
def test_loops_on_two_machines(tmp_path):
    cases = {name: (check, str(tmp_path / name)) for name, check in globals().items() if "check_" in name}
    assert run_cases(2, call, cases).keys() == cases.keys()
