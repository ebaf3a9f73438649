"""Unmodified loops under streamed gossip: validating is free, and each ending has the workers' progress."""

import copy
from functools import partial
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader

from hf_decentral.job.checkpoint.convert.export import export_checkpoint
from hf_decentral.plugin.trial import TRIAL_STEPS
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

    # The script is its own loader, which reads batches as the patched loaders of a launch do.
    def __iter__(self):
        return self.plugin.iterate_loader_with_averaging(iter(self.prepared_loader))

    def step(self, x):
        self.accelerator.backward((self.model(x) - x).square().mean())
        self.optimizer.step()
        self.plugin.search_for_weight_copies()
        self.optimizer.zero_grad()

    def train(self, after_step=lambda script: None, after_epoch=lambda script: None, epochs=EPOCHS):
        for epoch in range(epochs):
            self.epoch = epoch
            for x in self:
                self.step(x)
                after_step(self)
            after_epoch(self)
        return self

    def weights(self):
        return {name: p.detach().clone() for name, p in self.model.named_parameters()}

    def check_equal(self):
        assert same(*self.plugin.gather(self.weights()))

    def validate(self):
        was_training = self.model.training
        self.model.eval()
        with torch.no_grad():
            for x in self:
                self.model(x)
        self.check_equal()
        self.model.train(was_training)

    def wait(self):
        self.accelerator.wait_for_everyone()
        self.check_equal()

    def save_on_main_process(self):
        self.saved = None
        if self.accelerator.is_main_process:
            self.saved = copy.deepcopy(self.accelerator.get_state_dict(self.model))

    def compute_loss(self, weights):
        outputs = torch.func.functional_call(copy.deepcopy(self.model), weights, self.samples)
        return float((outputs - self.samples).square().mean())


@forbid_exact_means()
def check_validating_and_waiting_change_no_byte_and_no_bit(folder):
    bare = Script()
    for x in list(bare.prepared_loader) * EPOCHS:
        bare.step(x)
    bare.accelerator.wait_for_everyone()
    expected, sent = bare.weights(), bare.plugin.sent_bytes
    for calls in (
        {},
        {"after_epoch": Script.validate},
        {"after_step": Script.validate},
        {"after_step": Script.wait},
        {"after_epoch": Script.save_on_main_process},
    ):
        for training in (True, False):  # from_pretrained() returns a model in eval mode
            script = Script()
            script.model.train(training)
            with record_warnings() as warnings:
                script.train(**calls).wait()
                script.plugin.warn_if_never_averaged()
            assert same(script.weights(), expected) and script.plugin.sent_bytes == sent, calls
            has_used_it = bool({Script.validate, Script.save_on_main_process} & set(calls.values()))
            assert len(warnings) == (has_used_it and script.accelerator.is_local_main_process), warnings
    Script().train(after_epoch=lambda script: script.accelerator.save_state(folder))
    assert same(load_file(f"{folder}/model.safetensors"), expected)


@forbid_exact_means()
def check_a_last_save_of_the_main_process_alone_has_caught_up(folder):
    (declared := Script().train()).wait()
    script = Script().train(after_epoch=Script.save_on_main_process)
    script.plugin.warn_if_never_averaged()
    assert same(script.plugin.gather(script.saved)[0], declared.weights())


@forbid_exact_means()
def check_a_learning_rate_of_zero_ends_the_training(folder):
    def train(calls):
        script = Script()
        schedule = torch.optim.lr_scheduler.LambdaLR(script.optimizer, lambda step: float(step < STEPS))
        script.train(lambda script: schedule.step(), calls, epochs=1)
        return script.weights()

    assert same(train(Script.validate), train(lambda script: script.plugin.average_parameters()))


@forbid_exact_means()
def check_a_checkpoint_after_an_epoch_resumes_exactly_or_with_another_period(folder):
    def save(script):
        script.accelerator.save_state(f"{folder}/{script.epoch}")
        assert same(load_file(f"{folder}/{script.epoch}/model.safetensors"), script.weights())

    def save_again(script):
        script.accelerator.save_state(f"{folder}/again")

    expected = Script().train(after_epoch=save).weights()
    (again := Script()).accelerator.load_state(f"{folder}/1")
    assert same(again.train(after_epoch=save_again, epochs=2).weights(), expected)
    (other := Script(averaging="stream(3, 2)")).accelerator.load_state(f"{folder}/1")
    assert other.compute_loss(
        other.train(after_epoch=save_again, epochs=2).weights()
    ) < 1.05 * other.compute_loss(expected)


def check_an_ema_is_sent_once_at_the_end(folder):
    script = Script()
    ema, sent = copy.deepcopy(script.model), []

    def update(script):
        for average, p in zip(ema.parameters(), script.model.parameters(), strict=True):
            average.data.lerp_(p.data, 0.1)

    def validate_and_save(script):
        script.validate()
        script.accelerator.save_state(folder)
        sent.append(sum(script.plugin.handles[0].transport.averaged_to))

    script.train(update, validate_and_save).save_on_main_process()
    script.plugin.warn_if_never_averaged()
    assert sent == [0] * EPOCHS
    assert sum(script.plugin.handles[0].transport.averaged_to) == sum(p.nbytes for p in ema.parameters())
    assert same(*script.plugin.gather(dict(ema.state_dict())))


@forbid_exact_means()
def check_weights_that_the_script_loads_stay(folder):
    script, best = Script(), None
    for epoch in range(2):
        for x in script:
            script.step(x)
        best = script.weights() if epoch == 0 else best
    script.model.load_state_dict(best)
    script.wait()
    assert same(script.weights(), best)


@forbid_exact_means()
def check_the_main_process_saves_what_it_has_made_of_the_model(folder):
    for change in (lambda model: model[0].weight.data.zero_(), nn.Module.half):
        script = Script().train()
        if script.accelerator.is_main_process:
            change(script.model)
            expected = script.weights()
            script.save_on_main_process()
            assert same(script.saved, expected)
        script.plugin.warn_if_never_averaged()


@forbid_exact_means()
def check_a_loop_keeps_the_model_that_it_has_evaluated(folder):
    def keep(script, copiers):
        script.validate()
        evaluated = script.weights()
        if script.accelerator.process_index in copiers:
            script.plugin.warn_if_state_dict_unaveraged(script.model)  # as a launch's state_dict() does
            assert same(copy.deepcopy(dict(script.model.state_dict())), evaluated)
        if len(copiers) == 2:
            script.accelerator.save_state(folder)
            assert same(load_file(f"{folder}/model.safetensors"), evaluated)
        if script.epoch == 0:
            script.best = evaluated

    Script().train(after_epoch=partial(keep, copiers=[0]), epochs=2).plugin.warn_if_never_averaged()
    script = Script().train(after_epoch=partial(keep, copiers=[0, 1]), epochs=2)
    script.model.load_state_dict(script.best)
    with record_warnings() as warnings:
        script.wait()
        script.validate()
        script.plugin.warn_if_never_averaged()
    assert same(script.weights(), script.best)
    assert "wait_for_everyone" not in "".join(warnings)


@forbid_exact_means()
def check_passes_in_training_mode_see_the_same_weights(folder):
    script = Script()
    with record_warnings() as warnings:
        for _ in range(2):
            for x in script:
                with torch.no_grad():
                    old = script.model(x)
                assert torch.equal(script.model(x), old)
                script.step(x)
    assert not warnings
    assert same(script.weights(), Script().train(epochs=2).weights())


@forbid_exact_means()
def check_an_evaluation_in_training_mode_uses_the_shared_model_or_warns(folder):
    script = Script().train(epochs=1)
    shared = script.weights()
    with torch.no_grad():
        script.model(script.samples)
        for x in script:
            script.model(x)
    for x in script.accelerator.prepare(DataLoader(script.samples, 32)):
        with torch.no_grad():
            script.model(x)
    assert same(script.weights(), shared)
    with record_warnings() as warnings:
        script.train(epochs=1)
        for x in script:
            with torch.no_grad():
                script.model(x)
    if script.accelerator.is_local_main_process:
        assert "used the shared model" in warnings[0] and "used one worker's weights" in warnings[1]


def check_a_save_of_the_main_process_does_not_stall_what_follows(folder):
    for then in (
        lambda script: script.accelerator.save_state(folder),
        lambda script: torch.distributed.barrier(),
    ):
        script = Script().train(
            after_epoch=lambda script, then=then: script.save_on_main_process() or then(script)
        )
        assert script.plugin._rendezvous.do_all_ranks_meet(step=-1)  # not so after a timeout
    assert Path(folder, "decentral_worker_1.pt").is_file()


@forbid_exact_means()
def check_weights_that_are_swapped_in_for_a_save_change_no_bit(folder):
    def swap_and_save(script):
        stored = script.weights()
        script.model.load_state_dict({name: x / 2 for name, x in stored.items()})
        assert same(
            script.accelerator.get_state_dict(script.model), {name: x / 2 for name, x in stored.items()}
        )
        script.model.load_state_dict(stored)

    assert same(Script().train(after_epoch=swap_and_save).weights(), Script().train().weights())


def check_a_write_after_each_epoch_loses_progress_at_most_once(folder):
    def shrink(script):
        for p in script.model.parameters():
            p.data.mul_(0.9999)

    (shorter := Script().train(epochs=EPOCHS - 1)).wait()
    script = Script().train(after_epoch=shrink)
    assert script.compute_loss(script.weights()) < 1.02 * script.compute_loss(shorter.weights())


@forbid_exact_means()
def check_a_loops_own_files_from_an_epochs_end_resume_exactly(folder):
    first = Script().train(epochs=2)
    saved = {"model": first.weights(), "optimizer": copy.deepcopy(first.optimizer.state_dict())}
    expected = first.train(epochs=2).weights()
    for order in (["model", "optimizer"], ["optimizer", "model"]):
        again = Script()
        for name in order:
            getattr(again, name).load_state_dict(saved[name])
        assert same(again.train(epochs=2).weights(), expected), order


def check_every_ending_has_the_progress_or_says_that_it_lacks_it(folder):
    script = Script(averaging="stream(70, 2)")
    batches = (x for _ in range(EPOCHS) for x in script)
    for step in range(1, 21):
        script.step(next(batches))
        if step % 10 == 0:  # nothing tells the last of these from the others
            script.accelerator.save_state(f"{folder}/lagging")
    local = script.weights()
    with record_warnings() as warnings:
        script.plugin.warn_if_never_averaged()
    assert ("lags by about 70 steps" in "".join(warnings)) == script.accelerator.is_local_main_process
    first, second = script.plugin.gather(local)
    mean = {name: (first[name] + second[name]) / 2 for name in first}
    script.accelerator.save_state(f"{folder}/final")
    if script.accelerator.is_main_process:
        for name, workers in (("both", 2), ("one", 1)):
            notes = export_checkpoint(Path(folder, "lagging"), Path(folder, name), model_only=True)
            assert f"the mean of {workers} of the 2 workers" in notes[1]
            exported = load_file(f"{folder}/{name}/model.safetensors")
            torch.testing.assert_close(exported, mean if workers == 2 else first)
            Path(folder, "lagging/decentral_worker_1.pt").unlink(missing_ok=True)
    lagging, final = (load_file(f"{folder}/{name}/model.safetensors") for name in ("lagging", "final"))
    gaps = [script.compute_loss(weights) - script.compute_loss(mean) for weights in (final, lagging)]
    assert gaps[0] < 0.2 * gaps[1]


@forbid_exact_means()
def check_a_loop_loads_its_own_files_under_auto(folder):
    with launched(1e3):
        first = Script(topology="auto")
        batches = list(first.prepared_loader) * 4
        for x in batches[: TRIAL_STEPS + 2]:
            first.step(x)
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


@pytest.mark.processes
def test_loops_on_two_machines(tmp_path):
    cases = {name: (check, str(tmp_path / name)) for name, check in globals().items() if "check_" in name}
    assert run_cases(2, call, cases).keys() == cases.keys()
