"""``averaging=split`` in a Trainer under every library, and when ``auto`` takes it."""

import logging
import os
import re
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from transformers import LlamaConfig, TrainerCallback

from hf_decentral.errors import PeerLost
from hf_decentral.job.checkpoint.launcher_files import RescueFolder
from hf_decentral.sync.allreduce.look_ahead import PENDING
from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.replicas.parameters import get_script_optimizer
from hf_decentral.utils.launched import FOLDER_VARIABLE
from tests.cells import select_cases
from tests.features.auto.links import measured_link
from tests.features.sharded.backends import jobs
from tests.features.sharded.deepspeed import runs, scenarios
from tests.features.sharded.fsdp import jobs as fsdp_jobs
from tests.versions import needs_fsdp_on_cpus

pytestmark = [pytest.mark.processes, needs_fsdp_on_cpus, pytest.mark.exhaustive]
LIBRARIES = [jobs.UNSHARDED, "FSDP2", "ZeRO-2", "ZeRO-3"]
SPLIT = runs.INT4 | {"averaging": "split"}
WIDE = SPLIT | {"suffix": "-wide", "learning_rate": 1e-3}  # the usual model is too small to be quantized
AUTO = WIDE | {"averaging": "auto", "max_steps": 7}
SLOW, FAST = 4, 1e-4  # steps in which the link carries the gradients


def train_and_resume(folder, library, step=2, **options):
    whole = jobs.train(folder, library, save_strategy="steps", save_steps=step, **options)
    return whole, jobs.train(folder, library, folder / f"checkpoint-{step}", **options)


def trace_messages(folder, library):
    """Return the order of signs (s), forward passes (f) and gradients (g), and the weights."""
    events = []

    def record(name, letter):
        method = getattr(QuantizedReducer, name)
        return patch.object(QuantizedReducer, name, lambda *args: events.append(letter) or method(*args))

    with jobs.open_trainer(folder, library, gradient_accumulation_steps=2, **WIDE) as trainer:
        trainer.model.model.norm.register_forward_hook(lambda *_: events.append("f"))
        with record("iter_residual_collectives", "s"), record("iter_all_reduce_collectives", "g"):
            trainer.train()
        return "".join(events), jobs.read_weights(trainer.model)


def count_messages_during_backward(folder, has_hooks):
    """Return how many gradient chunks FSDP2 sends before the first backward pass ends, and the weights."""
    counts, method = [], QuantizedReducer.iter_all_reduce_collectives

    def watch(module, inputs, output):
        output.register_hook(lambda _: counts.append(sent.call_count))

    class AddHooks(TrainerCallback):
        def on_train_begin(self, *args, model, **kwargs):
            for weight in model.parameters() if has_hooks else ():
                weight.register_post_accumulate_grad_hook(lambda _: None)

    with (
        jobs.open_trainer(folder, "FSDP2", bf16=True, **WIDE) as trainer,
        patch.object(QuantizedReducer, method.__name__, autospec=True, side_effect=method) as sent,
    ):
        trainer.add_callback(AddHooks)
        trainer.model.model.embed_tokens.register_forward_hook(watch)
        trainer.train()
        return counts[0], jobs.read_weights(trainer.model)


def choose(folder, library=jobs.UNSHARDED, sending_steps=SLOW, is_masked=False, has_memory=True, **options):
    """Return auto's format, whether the optimizer looks ahead, and the weights."""
    with (
        measured_link(sending_steps),
        patch("hf_decentral.sync.codecs.gradients.formats.list_choices_below_4_bits", lambda _: ["split"]),
        patch(
            "hf_decentral.features.auto.formats.has_free_host_memory", lambda _: has_memory or runs.get_node()
        ),
        jobs.open_trainer(folder, library, **AUTO | options) as trainer,
    ):
        if is_masked:
            trainer.model.model.layers[0].mlp.up_proj.weight.register_hook(torch.triu)
        trainer.train()
        handler = trainer.plugin.handler
        states = get_script_optimizer(handler.optimizers[0]).state.values()
        looks_ahead = any(PENDING in state for state in states)
        return *handler.state.chosen_formats, looks_ahead, jobs.read_weights(trainer.model)


def choose_and_resume(folder, library):
    """Resume after the trial, which a resumed run would otherwise begin again."""
    whole = choose(folder, library, save_strategy="steps", save_steps=12, max_steps=14)
    with measured_link(SLOW):
        return *whole, jobs.train(folder, library, folder / "checkpoint-12", **AUTO | {"max_steps": 14})


class ScriptCallback(TrainerCallback):
    """May read the weights, so ZeRO's steps must end at the optimizer's own."""


def evaluate_and_save(folder, library, **options):
    """Return the first step's validation loss and saved model, and the last step's weights."""
    each_step = {"eval_strategy": "steps", "eval_steps": 1, "save_strategy": "steps", "save_steps": 1}
    with jobs.open_trainer(folder, library, **SPLIT | each_step | options) as trainer:
        trainer.train()
        loss = next(line["eval_loss"] for line in trainer.state.log_history if "eval_loss" in line)
        return loss, load_file(folder / "checkpoint-1/model.safetensors"), jobs.read_weights(trainer.model)


def edit_master_weights(folder, library):
    callbacks = [scenarios.EditMasterWeights]
    return jobs.train(folder, library, callbacks=callbacks, bf16=True, **WIDE)["model.norm.weight"]


def fail_inside_step_and_resume(folder):
    variables = {FOLDER_VARIABLE: folder / f"launcher{runs.get_node()}"}
    (rescue := RescueFolder(str(variables[FOLDER_VARIABLE]))).path.mkdir(parents=True, exist_ok=True)

    def fail(*_):
        if trainer.state.global_step == 2:
            raise PeerLost("the other node has failed", "expected an answer", "resume", (), -1)

    with jobs.open_trainer(folder, jobs.UNSHARDED, variables, **SPLIT) as trainer:
        trainer.model.model.norm.register_forward_hook(fail)
        with pytest.raises(PeerLost):
            trainer.train()
    statuses = [None] * dist.get_world_size()
    dist.all_gather_object(statuses, rescue.read_statuses()[os.getpid()])
    saved = [status.staged for status in statuses if status.is_rescued]
    assert saved, statuses
    return jobs.train(folder, jobs.UNSHARDED, saved[0], **SPLIT)


def run_loop(folder, library, resumes=False, evaluates=False):
    """Return the weights after each step."""
    version, options = jobs.LIBRARIES[library]
    with fsdp_jobs.launch(version):
        settings = {"topology": "allreduce", "averaging": "split", "look_ahead": 1.0}
        plugin, model, optimizer, loader = runs.prepare_loop(options["stage"], **settings)
        accelerator, weights = plugin.accelerator, []
        if resumes:
            accelerator.load_state(folder)
        for batch in list(loader)[resumes:3]:
            model.train()
            runs.take_step(accelerator, model, optimizer, batch)
            weights.append(jobs.read_weights(accelerator.unwrap_model(model)))
            if evaluates:
                if len(weights) == 1:
                    accelerator.save_state(folder)
                model.eval()
                with torch.no_grad(), plugin.averaged(model):
                    model(**batch)
        return weights


def compare_passes(folder, library):
    """Return the largest difference between the logits of PPO's two passes, in each step."""
    version, options = jobs.LIBRARIES[library]
    with fsdp_jobs.launch(version):
        settings = {"topology": "allreduce", "averaging": "split", "look_ahead": 1.0}
        plugin, model, optimizer, loader = runs.prepare_loop(options["stage"], **settings)
        differences = []
        for batch in list(loader)[:3]:
            with torch.no_grad():
                old = model(**batch).logits
            outputs = model(**batch)
            differences.append(float((outputs.logits.detach() - old).abs().max()))
            plugin.accelerator.backward(outputs.loss)
            optimizer.step()
            optimizer.zero_grad()
        return differences


def evaluate_and_resume_loop(folder, library):
    return [run_loop(folder, library, **options) for options in ({}, {"evaluates": True}, {"resumes": True})]


def take_first_step_of_loop(folder):
    plugin, model, optimizer, loader = runs.prepare_loop(0, topology="allreduce")
    runs.take_step(plugin.accelerator, model, optimizer, next(iter(loader)))
    return runs.read_weights(model.module)


def continue_as_gossip(folder):
    jobs.train(folder, jobs.UNSHARDED, **SPLIT, **runs.SAVES)
    with runs.record_warnings(logging.INFO) as read_warnings:
        jobs.train(folder, jobs.UNSHARDED, folder / "checkpoint-2")
        return read_warnings()


BY_LIBRARY = {
    "unquantized": (jobs.train, SPLIT),
    "trace": (trace_messages, {}),
    "bf16": (train_and_resume, WIDE | {"bf16": True, "max_steps": 3}),
    "auto": (choose_and_resume, {}),
}
ADAM_SECTION = {"type": "AdamW", "params": {"torch_adam": True, "lr": "auto", "betas": [0.5, 0.999]}}
WITHOUT_SPLIT = {
    "a low beta1 in DeepSpeed's config": {
        "library": "ZeRO-2",
        "config": {"optimizer": ADAM_SECTION},
        "adam_beta1": 0.5,
        "max_steps": 5,
    },
    "a fast link": {"sending_steps": FAST},
    "another optimizer": {"optim": "adafactor"},
    "a masked gradient": {"is_masked": True},
    "no look-ahead": {"look_ahead": 0.0},
    "a node without memory": {"has_memory": False},
}
EXACT = {"library": jobs.UNSHARDED, "averaging": "plain", "look_ahead": 1.0}
EVALUATED = {
    jobs.UNSHARDED: {},
    "FSDP2": {},
    "ZeRO-2": {},
    "ZeRO-3": {"callbacks": [ScriptCallback]},
}
LOOPS = "FSDP2", "ZeRO-2"  # tests/plugin/formats/test_split_loops.py has DDP's
CASES = {
    **{f"evaluated {name}": (evaluate_and_save, how | {"library": name}) for name, how in EVALUATED.items()},
    **{f"loop {library}": (evaluate_and_resume_loop, {"library": library}) for library in LOOPS},
    **{f"passes {library}": (compare_passes, {"library": library}) for library in LIBRARIES[1:]},
    **{f"edited {library}": (edit_master_weights, {"library": library}) for library in LIBRARIES[2:]},
    "first step": (evaluate_and_save, {"library": jobs.UNSHARDED, "look_ahead": 0.0, "max_steps": 1}),
    "machine failure": (fail_inside_step_and_resume, {}),
    "first step of a loop": (take_first_step_of_loop, {}),
    **{
        f"{name} {library}": (function, options | {"library": library})
        for library in LIBRARIES
        for name, (function, options) in BY_LIBRARY.items()
    },
    "unquantized ZeRO-3": (jobs.train, SPLIT | EVALUATED["ZeRO-3"] | {"library": "ZeRO-3"}),
    **{name: (choose, options) for name, options in WITHOUT_SPLIT.items()},
    "exact": (jobs.train, SPLIT | EXACT),
    "exact wide": (jobs.train, WIDE | EXACT | {"gradient_accumulation_steps": 2}),
    "initial": (jobs.train, WIDE | EXACT | {"learning_rate": 0.0, "max_steps": 1}),
    "after backward": (count_messages_during_backward, {"has_hooks": False}),
    "during backward": (count_messages_during_backward, {"has_hooks": True}),
    "gossip": (continue_as_gossip, {}),
    "FSDP1": (train_and_resume, WIDE | {"library": "FSDP1"}),
    "four nodes": (train_and_resume, WIDE | {"library": jobs.UNSHARDED, "nodes": 4}),
    "overflow": (scenarios.overflow_on_one_node, WIDE | {"stage": 3, "zero": runs.OFFLOAD}),
}
EXHAUSTIVE = [
    *("unquantized ZeRO-3", "evaluated ZeRO-3", "loop ZeRO-2", "overflow", "passes FSDP2", "passes ZeRO-3"),
    *(f"trace {library}" for library in (jobs.UNSHARDED, "FSDP2", "ZeRO-2")),
    *(f"auto {library}" for library in ("FSDP2", "ZeRO-2", "ZeRO-3")),
]


@pytest.fixture(scope="module")
def results(request, tmp_path_factory):
    root = tmp_path_factory.mktemp("split")
    runs.write_model(root / "model")
    runs.write_model(
        root / "model-wide", LlamaConfig(**runs.SIZES | {"hidden_size": 128, "intermediate_size": 129})
    )
    return runs.run_on_nodes(2, root, select_cases(request, CASES, EXHAUSTIVE))


@pytest.mark.parametrize("library", LIBRARIES[2:])
def test_looking_ahead_keeps_an_edit_of_the_master_weights(results, library):
    for weight in results[f"edited {library}"]:
        assert (weight - 0.5).abs().max() < 0.02


@pytest.mark.parametrize("library", LIBRARIES)
def test_without_quantized_matrices_it_is_all_reduce_that_looks_ahead(results, library):
    runs.assert_close(results[f"unquantized {library}"], results["exact"], 1e-5)


@pytest.mark.parametrize("library", LIBRARIES)
def test_signs_leave_before_a_steps_first_pass_and_the_weights_follow_all_reduce(results, library):
    for events, weights in results[f"trace {library}"]:
        assert re.search(r"g(s+ffg+){3}$", events), events
        ours, exact, initial = (
            torch.cat([weight.flatten() for weight in own.values()])
            for own in (weights, results["exact wide"][0], results["initial"][0])
        )
        assert torch.cosine_similarity(ours - initial, exact - initial, dim=0) > 0.7


@pytest.mark.parametrize("case", [*(f"bf16 {library}" for library in LIBRARIES), "FSDP1", "four nodes"])
def test_replicas_stay_equal_and_resume_exactly(results, case):
    runs.assert_resumed_exactly(results[case])


def test_fsdp_averages_after_backward_unless_a_hook_reads_the_gradients(results):
    for after, during in zip(results["after backward"], results["during backward"], strict=True):
        assert after[0] == 0 < during[0]
        runs.assert_close(after[1], during[1])


def test_all_nodes_skip_an_overflow_and_resume_exactly(results):
    for counts, weights in results["overflow"]:
        assert counts == (1, 3, 8)
        runs.assert_close(weights, results["overflow"][0][1])


@pytest.mark.parametrize("library", LIBRARIES)
def test_auto_takes_it_on_a_slow_link_and_resumes_exactly(results, library):
    assert {own[:2] for own in results[f"auto {library}"]} == {("split", True)}
    runs.assert_resumed_exactly([own[2:] for own in results[f"auto {library}"]])


@pytest.mark.parametrize("case", WITHOUT_SPLIT)
def test_auto_does_not_take_it_with(results, case):
    ((chosen, looks_ahead),) = {own[:2] for own in results[case]}
    assert chosen != "split" and not looks_ahead


@pytest.mark.parametrize("library", EVALUATED)
def test_a_trainer_evaluates_and_saves_the_optimizers_own_weights(results, library):
    """The first gradient is taken before any look-ahead, so a run without one has those weights."""
    expected = results["first step"][0]
    for (loss, saved, last), undisturbed in zip(
        results[f"evaluated {library}"], results[f"unquantized {library}"], strict=True
    ):
        assert loss == pytest.approx(expected[0], abs=1e-5)
        runs.assert_close(saved, expected[1], 1e-5)
        runs.assert_close(last, undisturbed)


@pytest.mark.parametrize("library", LOOPS)
def test_a_sharded_loop_has_the_optimizers_own_weights_between_steps(results, library):
    for undisturbed, evaluated, resumed in results[f"loop {library}"]:
        runs.assert_close(undisturbed[0], results["first step of a loop"][0], 1e-5)
        runs.assert_close(evaluated, undisturbed)
        runs.assert_close(resumed, undisturbed[1:])
    runs.assert_close(undisturbed, results[f"loop {LOOPS[0]}"][0][0], 1e-5)


@pytest.mark.parametrize("library", LIBRARIES[1:])
def test_a_sharded_loops_passes_with_and_without_gradients_are_equal(results, library):
    assert all(differences == [0, 0, 0] for differences in results[f"passes {library}"])


def test_a_machine_failure_at_the_point_ahead_is_resumed_exactly(results):
    runs.assert_close(results["machine failure"], results[f"unquantized {jobs.UNSHARDED}"])


def test_a_checkpoint_continues_as_gossip_with_its_moments(results):
    assert "The moments are kept" in results["gossip"][0]
