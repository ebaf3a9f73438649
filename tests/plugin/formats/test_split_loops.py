"""``split`` in Accelerate loops: unusual steps and optimizers, the weights between steps, and the report."""

import io
from contextlib import contextmanager, nullcontext, redirect_stderr
from functools import partial

import pytest
import torch
from accelerate import Accelerator
from safetensors.torch import load_file
from torch import nn
from torch.nn.utils import prune
from torch.optim import SGD, AdamW
from torch.optim.lr_scheduler import OneCycleLR
from transformers import GenerationMixin, PreTrainedConfig, PreTrainedModel

from hf_decentral import DecentralizedPlugin
from hf_decentral.sync.allreduce.look_ahead import OFFSET, LookAhead
from tests.features.auto.links import measured_link
from tests.features.sharded.deepspeed import runs

pytestmark = [pytest.mark.processes, pytest.mark.exhaustive]


class LanguageModel(PreTrainedModel, GenerationMixin):
    """The smallest model that ``auto`` takes for a language model."""

    def __init__(self, *shape):
        super().__init__(PreTrainedConfig())
        self.weight, self.bias = nn.Linear(*shape).parameters()

    def forward(self, x):
        return nn.functional.linear(x, self.weight, self.bias)


class Loop:
    def __init__(self, averaging, make_optimizer=AdamW, kind=LanguageModel, **settings):
        runs.start_again(stage=0)
        self.accelerator = Accelerator(cpu=True)
        self.plugin = DecentralizedPlugin(topology="allreduce", averaging=averaging, **settings)
        self.plugin.attach(self.accelerator)
        torch.manual_seed(0)
        model = kind(256, 256)
        self.model, self.optimizer = self.accelerator.prepare(model, make_optimizer(model.parameters()))

    def compute_loss(self, step):
        seed = torch.Generator().manual_seed(2 * step + runs.get_node())
        return self.model(torch.randn(64, 256, generator=seed)).square().mean()

    def train(self, steps, discards_from=float("inf"), every=1):
        for step in steps:
            self.optimizer.zero_grad()
            self.accelerator.backward(self.compute_loss(step))
            self.optimizer.step()
            if step >= discards_from and step % every == 0:
                self.accelerator.backward(-self.compute_loss(step))
        return self.model.module.weight.detach().clone()


ONLY_INT4 = 10  # steps of sending, at which the bytes rule out all finer formats


@contextmanager
def open_loop(averaging="auto", *args, sending_steps=4, **settings):
    with measured_link(sending_steps):
        yield Loop(averaging, *args, **settings)


def discard(folder, averaging, first, every=1):
    with open_loop(averaging) as loop, redirect_stderr(io.StringIO()) as output:
        loop.train(range(22), first, every)
        return loop.plugin.handler.state.chosen_formats, output.getvalue()


def train_other_model(folder, averaging):
    with (
        open_loop(averaging, kind=nn.Linear, sending_steps=ONLY_INT4) as loop,
        redirect_stderr(io.StringIO()) as output,
    ):
        return loop.train(range(8)), loop.plugin.handler.state.chosen_formats, output.getvalue()


def train_pruned(folder, how, averaging="auto", first=0):
    """Return the format, and how many pruned weights are not zero, if pruning begins at step ``first``."""
    mask = torch.rand(256, 256, generator=torch.Generator().manual_seed(0)) < 0.5
    with open_loop(averaging) as loop:
        model = loop.model.module
        weight = model.weight
        loop.train(range(first))
        for state in loop.optimizer.state.get(weight, {}).values():
            if state.shape == mask.shape:
                state.mul_(mask)
        if how == "torch":
            prune.custom_from_mask(model, "weight", mask)
        else:
            weight.data.mul_(mask)
        if how == "hook":
            weight.register_hook(lambda gradient: gradient * mask)
        for step in range(first, first + 8):
            loop.optimizer.zero_grad()
            loop.accelerator.backward(loop.compute_loss(step))
            if how == "after backward":
                weight.grad.mul_(mask)
            loop.optimizer.step()
            if how == "after the step":
                weight.data.mul_(mask)
        return *loop.plugin.handler.state.chosen_formats, int(model.weight[~mask].count_nonzero())


def save_inside_accumulation(folder):
    """Return the weights after the last step, what two saves give after a further pass, and the next step."""
    with open_loop("split") as loop:
        trained = loop.train(range(3))
        expected = loop.train([3])
    with open_loop("split") as loop:
        loop.train(range(3))
        with loop.accelerator.no_sync(loop.model):
            loop.accelerator.backward(loop.compute_loss(3))
        assert not torch.equal(loop.model.module.weight, trained)
        loop.accelerator.save_model(loop.model, folder / str(runs.get_node()))
        state = loop.model.module.state_dict()["weight"].clone()
        saved = [load_file(file)["weight"] for file in folder.glob(f"{runs.get_node()}/model.safetensors")]
        return trained, [state, *saved], expected, loop.train([3])


def overflow(folder):
    with open_loop() as loop:
        scaler, optimizer = torch.amp.GradScaler("cpu"), loop.optimizer.optimizer
        for step in range(18):
            optimizer.zero_grad()
            factor = torch.inf if step in (0, 2, 7, 8, 9, 11, 13, 15) and runs.get_node() else 1
            loop.accelerator.backward(scaler.scale(factor * loop.compute_loss(step)))
            scaler.step(optimizer)
            scaler.update()
        return loop.plugin.handler.state.chosen_formats, scaler.get_scale(), loop.train([])


def roll_back(folder):
    with open_loop("split") as loop:
        loop.train(range(2))
        loop.accelerator.save_state(folder)
        whole = loop.train(range(2, 4))
        loop.compute_loss(4)
        loop.accelerator.load_state(folder)
        return whole, loop.train(range(2, 4))


def run_pass_on_one_worker(folder):
    with open_loop() as loop:
        loop.train(range(7))
        if runs.get_node() == 0:
            loop.compute_loss(7)
        (reducer,) = loop.plugin.handler.quantized_all_reduces
        return reducer._mean.averaging, reducer._pipeline._pending


def make_two_groups(params):
    weight, bias = params
    return AdamW([{"params": [weight]}, {"params": [bias], "betas": (0.5, 0.999)}])


def make_one_cycle(params, **limits):
    optimizer = AdamW(params)
    OneCycleLR(optimizer, 1e-3, total_steps=1000, **limits)
    return optimizer


WITHOUT_MOMENTUM = partial(AdamW, betas=(0.0, 0.999))
OPTIMIZERS = {
    "beta1 0": (WITHOUT_MOMENTUM, "int4"),
    "beta2 0.5": (partial(AdamW, betas=(0.9, 0.5)), "int4"),
    "beta2 0.95": (partial(AdamW, betas=(0.9, 0.95)), "split"),
    "two groups": (make_two_groups, "int4"),
    "SGD": (partial(SGD, momentum=0.9), "int4"),
    "one cycle": (make_one_cycle, "split"),
    "a wide cycle": (partial(make_one_cycle, base_momentum=0.5), "int4"),
}


def choose(folder, name, averaging="auto"):
    with (
        open_loop(averaging, OPTIMIZERS[name][0], sending_steps=ONLY_INT4) as loop,
        runs.record_warnings() as read_warnings,
    ):
        weight = loop.train(range(7))
        return loop.plugin.handler.state.chosen_formats, weight, read_warnings()


def lower_beta1(folder, averaging):
    """Return the formats and warnings of a run whose beta1 falls, and of one that resumes from there."""
    outcomes = []
    for resumes in (False, True):
        with open_loop(averaging, sending_steps=ONLY_INT4) as loop, runs.record_warnings() as read_warnings:
            loop.accelerator.load_state(folder) if resumes else loop.train(range(6))
            assert not read_warnings().count("proven")
            for step in range(6, 9):
                loop.optimizer.param_groups[0]["betas"] = 3 / step, 0.999
                if step == 6 and not resumes:
                    loop.accelerator.save_state(folder)
                weight = loop.train([step])
            outcomes.append((loop.plugin.handler.state.chosen_formats, read_warnings(), weight))
    return outcomes


def follow_definition(folder):
    """Return a float64 model's weights after some steps, by a run and by the look-ahead's definition."""

    def make(params):
        params = list(params)
        for p in params:
            p.data = p.data.double()
        return AdamW(
            [{"params": params[:1], "betas": (0.7, 0.999)}, {"params": params[1:], "betas": (0.0, 0.999)}]
        )

    with open_loop("split", make) as loop:
        model, shares = loop.model.module, (0.5, 0.0)
        iterate = [nn.Parameter(p.detach().clone()) for p in model.parameters()]
        optimizer, offsets = make(iterate), [0.0, 0.0]
        for _ in range(4):
            loop.optimizer.zero_grad()
            loop.accelerator.backward(loop.model(torch.ones(4, 256).double()).square().mean())
            for x, offset, p in zip(iterate, offsets, model.parameters(), strict=True):
                runs.assert_close(p, x + offset, 1e-12)
                x.grad = p.grad
            before = [x.detach().clone() for x in iterate]
            optimizer.step()
            loop.optimizer.step()
            offsets = [share * (x - old) for share, x, old in zip(shares, iterate, before, strict=True)]
        return [[p.detach() for p in params] for params in (model.parameters(), iterate)]


def use_weights_between_steps(folder):
    """Return the weights of loops that all train alike. The first holds the point ahead all the time."""

    def swap_in_other_weights(loop):
        weight = loop.model.module.weight
        kept = weight.detach().clone()
        weight.data.zero_()
        with torch.no_grad(), loop.plugin.averaged(loop.model):
            assert torch.equal(loop.model.eval()(torch.ones(256)), loop.model.module.bias)
        weight.data.copy_(kept)
        loop.model.train()

    def evaluate_with_gradients(loop):
        before = loop.train([])
        loop.model.eval()(torch.ones(256))
        assert torch.equal(loop.train([]), before)
        loop.model.train()

    def move_back_on_one_worker(loop):
        loop.compute_loss(0)
        if runs.get_node():
            loop.plugin.handler.look_ahead.remove_offsets(loop.model)

    def stay_in_eval_mode(loop):
        loop.model.eval()

    with open_loop("split") as loop:
        LookAhead(loop.optimizer, 1.0)
        weights = [loop.train(range(3)) - loop.optimizer.state[loop.model.module.weight][OFFSET]]
    for use in (swap_in_other_weights, evaluate_with_gradients, move_back_on_one_worker, stay_in_eval_mode):
        with open_loop("split") as loop:
            loop.model.train(use is not stay_in_eval_mode)
            for step in range(3):
                weight = loop.train([step])
                use(loop)
            weights.append(weight)
    return weights


def compare_passes(folder, averaging="split", modes=(True, True), is_unwrapped=False):
    """Check PPO's two passes in their modes. Return the format, the weights, and whether steps look ahead."""
    batch = torch.ones(256)
    with open_loop(averaging) as loop:
        model = loop.model.module
        for step in range(8):
            loop.model.train(modes[1])
            weight = loop.train([step])
            if step % 4 == 3 or averaging == "auto":
                with torch.no_grad():
                    old = (model if is_unwrapped else loop.model).train(modes[0])(batch)
                assert torch.equal(old, nn.functional.linear(batch, weight, model.bias))
                assert torch.equal(loop.model.train(modes[1])(batch), old)
        weight = loop.train([8])
        loop.model(batch)
        looks_ahead = not torch.equal(model.weight, weight)
        return *loop.plugin.handler.state.chosen_formats, weight, looks_ahead


def evaluate_compiled_model(folder):
    with open_loop("split") as loop, torch.no_grad():
        model = loop.model.module
        return torch.compile(model, backend="eager", fullgraph=True)(torch.zeros(256)), model.bias.detach()


def evaluate_on_one_worker(folder):
    with open_loop("split") as loop, runs.record_warnings() as read_warnings:
        for step in range(6):
            loop.plugin.handler.request_replica_check()
            weight = loop.train([step])
            if runs.get_node() == 0:
                with torch.no_grad():
                    loop.model.module(torch.ones(256))
        return weight, read_warnings()


def report_passes(folder, averaging, accumulates):
    """Return the report's metrics and text for steps of four backward passes."""
    with open_loop(averaging) as loop, redirect_stderr(io.StringIO()) as output:
        for step in range(3):
            for k in range(4):
                with loop.accelerator.no_sync(loop.model) if accumulates and k < 3 else nullcontext():
                    loop.accelerator.backward(loop.compute_loss(4 * step + k))
            loop.optimizer.step()
            loop.optimizer.zero_grad()
        metrics = loop.plugin.report.finish()
        loop.accelerator.wait_for_everyone()
        return metrics, output.getvalue()


PASSES = {
    "training mode": {},
    "evaluation mode": {"modes": (False, False)},
    "both modes": {"modes": (False, True)},
    "unwrapped": {"is_unwrapped": True},
}
PRUNED = {
    "hook": ({"how": "hook"}, "int4"),
    "hook after the choice": ({"how": "hook", "first": 7}, "int4"),
    "torch": ({"how": "torch"}, "int4"),
    "after backward": ({"how": "after backward"}, "int4"),
    "after the step": ({"how": "after the step"}, "int4"),
    "after backward in split": ({"how": "after backward", "averaging": "split", "first": 2}, ""),
}
CASES = {
    **{name: (compare_passes, options) for name, options in PASSES.items()},
    **{f"pruned {name}": (train_pruned, options) for name, (options, _) in PRUNED.items()},
    **{f"other model {name}": (train_other_model, {"averaging": name}) for name in ("auto", "int4")},
    "save inside": (save_inside_accumulation, {}),
    "compiled": (evaluate_compiled_model, {}),
    "evaluate_on_one_worker": (evaluate_on_one_worker, {}),
    **{name: (choose, {"name": name}) for name in OPTIMIZERS},
    "beta1 0 in int4": (choose, {"name": "beta1 0", "averaging": "int4"}),
    "SGD in split": (choose, {"name": "SGD", "averaging": "split"}),
    **{f"falling {name}": (lower_beta1, {"averaging": name}) for name in ("auto", "split")},
    **{function.__name__: (function, {}) for function in (follow_definition, use_weights_between_steps)},
    **{
        f"passes {name} {accumulates}": (report_passes, {"averaging": name, "accumulates": accumulates})
        for name in ("split", "plain")
        for accumulates in (False, True)
    },
    "from the start": (discard, {"averaging": "auto", "first": 0}),
    "later": (discard, {"averaging": "auto", "first": 7}),
    "now and then": (discard, {"averaging": "auto", "first": 7, "every": 5}),
    "named": (discard, {"averaging": "split", "first": 0}),
    **{function.__name__: (function, {}) for function in (overflow, roll_back, run_pass_on_one_worker)},
    "passes under auto": (compare_passes, {"averaging": "auto"}),
}


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    return runs.run_on_nodes(1, tmp_path_factory.mktemp("loops"), CASES)


@pytest.mark.parametrize("case", ["from the start", "later", "now and then", "named"])
def test_a_loop_that_discards_gradients_gets_int4(results, case):
    assert [chosen for chosen, _ in results[case]] == [["int4"]] * 2
    assert "averages gradients several times in a step" in results[case][0][1]


def test_a_save_inside_an_accumulation_has_the_optimizers_weights(results):
    assert len(results["save inside"][0][1]) == 2
    for trained, saved, expected, continued in results["save inside"]:
        for weight in saved:
            torch.testing.assert_close(weight, trained, atol=1e-7, rtol=0)
        torch.testing.assert_close(continued, expected, atol=1e-6, rtol=0)


def test_auto_trains_another_kind_of_model_as_int4_does(results):
    weight, chosen, printed = results["other model auto"][0]
    assert (
        chosen == ["int4"]
        and "not measured for this kind of model" in printed
        and "could save" not in printed
    )
    runs.assert_close(weight, results["other model int4"][0][0])


@pytest.mark.parametrize("name", PRUNED)
def test_pruned_weights_stay_zero(results, name):
    assert results[f"pruned {name}"] == [(PRUNED[name][1], 0)] * 2


def test_all_workers_skip_overflows_and_keep_the_format(results):
    for chosen, scale, weight in results["overflow"]:
        assert (chosen, scale) == (["split"], 2**8)
        runs.assert_close(weight, results["overflow"][0][2])


def test_a_rollback_after_a_forward_pass_is_exact(results):
    runs.assert_resumed_exactly(results["roll_back"])


def test_under_auto_one_workers_forward_pass_sends_nothing(results):
    assert results["run_pass_on_one_worker"] == [("split", [])] * 2


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_auto_takes_it_only_for_proven_optimizers_and_betas(results, name):
    for chosen, _, warnings in results[name]:
        assert chosen == [OPTIMIZERS[name][1]] and "proven" not in warnings


def test_without_momentum_auto_trains_as_int4_does(results):
    runs.assert_close(results["beta1 0"][0][1], results["beta1 0 in int4"][0][1])


def test_auto_leaves_it_when_beta1_falls_also_after_a_resume(results):
    whole, resumed = results["falling auto"][0]
    for chosen, warnings, _ in (whole, resumed):
        assert chosen == ["int4"] and "AdamW with betas (0.5, 0.999). auto continues in int4" in warnings
    runs.assert_close(resumed[2], whole[2])


def test_named_with_an_unproven_optimizer_it_trains_and_warns_once(results):
    for _, warnings, _ in results["falling split"][0]:
        assert warnings.count("proven") == 1 and "(0.5, 0.999). Compare it with that in int4" in warnings
    assert results["SGD in split"][0][2].count("not for SGD.") == 1


def test_each_group_looks_ahead_by_its_beta1_and_steps_end_at_the_iterate(results):
    runs.assert_close(*results["follow_definition"][0], 1e-12)


def test_what_a_loop_does_between_steps_does_not_change_its_training(results):
    for ahead, *others in results["use_weights_between_steps"]:
        runs.assert_close(others[0], ahead, 1e-9)  # tiny weights are rounded by their offsets
        runs.assert_close(others[1:], others[:1] * 3)


@pytest.mark.parametrize("name", PASSES)
def test_a_pass_without_gradients_and_the_next_training_pass_see_the_real_weights(results, name):
    for _, weight, looks_ahead in results[name]:
        assert looks_ahead and torch.equal(weight, results["training mode"][0][1])


def test_auto_stays_at_4_bits_if_each_step_begins_without_gradients(results):
    assert [chosen for chosen, *_ in results["passes under auto"]] == ["int4"] * 2


def test_watching_the_passes_breaks_no_compiled_graph(results):
    assert torch.equal(*results["compiled"][0])


def test_one_workers_evaluation_keeps_the_replicas_equal(results):
    (weight, warnings), (other, _) = results["evaluate_on_one_worker"]
    assert torch.equal(weight, other) and not warnings


@pytest.mark.parametrize("averaging", ["split", "plain"])
def test_the_report_counts_every_averaged_pass(results, averaging):
    (several, advice), (one, no_advice) = (results[f"passes {averaging} {x}"][0] for x in (False, True))
    assert one["sync_ddp_bytes_per_step"] == 4 * 256 * 257
    assert several["sync_ddp_bytes_per_step"] == 4 * one["sync_ddp_bytes_per_step"]
    assert several["sync_bytes_per_step"] == pytest.approx(4 * one["sync_bytes_per_step"], rel=0.05)
    assert "4 times, so run its passes inside accelerator.accumulate(model)" in advice
    assert "more gradient accumulation" not in advice and "accumulate(" not in no_advice
