"""One installer wraps Trainers and Accelerators, in one order, and a script's later patch of a class runs."""

import ast
import inspect
import os
from contextlib import ExitStack, contextmanager
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import Mock, patch

import pytest
import torch
from accelerate import Accelerator
from transformers import Trainer

from hf_decentral import DecentralizedPlugin
from hf_decentral.job.checkpoint import request
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.script_patches.flags import DecentralFlagExtractor
from hf_decentral.script_patches.loop import UnmodifiedScriptPlugin
from hf_decentral.script_patches.patches import ScriptPatches
from hf_decentral.script_patches.plain_loop import PlainDDPLoopPatches
from hf_decentral.tools.bench import harmless
from hf_decentral.tools.bench.compare_methods import parse_method
from hf_decentral.tools.bench.compare_worker import StepRecorder
from hf_decentral.trainer import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.utils.patching import (
    AcceleratorLayer,
    TrainerLayer,
    WrappedMethod,
    add_wrapper,
    install_wrappers,
)
from tests.declarations import load_declarations
from tests.features.elastic import hosts
from tests.features.sharded.fsdp import jobs
from tests.plugin import loops
from tests.processes import run
from tests.sources import INSIDE, places
from tests.trainer import runs

# These take the place of the class's method, so no patch of it can run.
NEVER_CALLING = {
    ("TRIAL", "save_model"),  # a measurement saves nothing
    ("ELASTIC", "_load_rng_state"),  # a host that joins is seeded instead
    ("PLUGIN", "join_uneven_inputs"),  # gossip refuses it
}
# The plugin has its own version of these. It runs a subclass's override, and refuses a patch.
REPLACED = ("save_state", "load_state")


class Target:
    def add(self, value):
        return [value]


def append(label, original, *args):
    return [*original(*args), label]


def test_layers_decide_the_order_and_each_has_one_wrapper():
    target = Target()
    for layer, label in (
        ("TIMING", "outer"),
        ("LOCKSTEP", "old"),
        ("ELASTIC", "middle"),
        ("LOCKSTEP", "inner"),
    ):
        add_wrapper(target, "add", TrainerLayer[layer], partial(append, label))
    assert target.add(1) == [1, "inner", "middle", "outer"]
    assert list(inspect.signature(target.add).parameters) == ["value"]
    assert Target().add(1) == [1]


def test_patches_of_the_instance_keep_their_place():
    target = Target()
    target.add = partial(append, "before", target.add)
    add_wrapper(target, "add", TrainerLayer.LOCKSTEP, partial(append, "first"))
    target.add = partial(append, "between", target.add)
    add_wrapper(target, "add", TrainerLayer.TIMING, partial(append, "second"))
    assert target.add(1) == [1, "before", "first", "between", "second"]


def test_a_patch_that_is_no_function_gets_no_self():
    target = Target()
    add_wrapper(target, "add", TrainerLayer.TIMING, partial(append, "ours"))
    with patch.object(Target, "add", Mock(side_effect=lambda value: [-value])):
        assert target.add(1) == [-1, "ours"]
    assert target.add(1) == [1, "ours"]


def test_a_later_patch_may_call_the_method_that_it_saved_from_the_instance():
    target = Target()
    add_wrapper(target, "add", TrainerLayer.TIMING, partial(append, "ours"))
    saved = target.add
    with patch.object(Target, "add", lambda self, value: [*saved(value), "patch"]):
        assert target.add(1) == target.add(1) == [1, "patch", "ours"]
    assert target.add is saved


def test_a_later_patch_that_calls_itself_passes_the_wrappers_again():
    target = Target()
    add_wrapper(target, "add", TrainerLayer.TIMING, partial(append, "ours"))
    with patch.object(Target, "add", lambda self, value: self.add(value - 1) if value else ["patch"]):
        assert target.add(2) == ["patch", "ours", "ours", "ours"]


def read_name(node):
    return node.value if isinstance(node, ast.Constant) else f"<{ast.unparse(node)}>"


def list_assignments():
    """Yield the place, object and name of each assignment."""
    for place, node in places(INSIDE, ast.Attribute):
        if isinstance(node.ctx, ast.Store):
            yield place, ast.unparse(node.value), node.attr
    for place, node in places(INSIDE, ast.Subscript):
        if isinstance(node.ctx, ast.Store) and ast.unparse(node.value).startswith("vars("):
            yield place, ast.unparse(node.value.args[0]), read_name(node.slice)
    for place, node in places(INSIDE, ast.Call):
        if getattr(node.func, "id", "") == "setattr":
            yield place, ast.unparse(node.args[0]), read_name(node.args[1])
        elif getattr(node.func, "attr", "") == "update" and fnmatch(ast.unparse(node.func), "vars(*).update"):
            yield place, ast.unparse(node.func.value.args[0]), "<any>"


def test_only_the_installer_assigns_methods():
    methods = {name for kind in (Trainer, Accelerator) for name, _ in inspect.getmembers(kind, callable)}
    data = ("<_PLUGIN>", "<self._name>")  # the plugin's mark, and the values of a WatchedAttribute
    found = [
        f"{place}: {target}.{name}"
        for place, target, name in list_assignments()
        if target.endswith(("trainer", "accelerator")) or (target == "self" and "/trainers.py" in place)
        if name in methods or (name.startswith("<") and name not in data)
    ]
    assert not found, "\n".join(["declare these with utils/patching.py:", *found])


@contextmanager
def patch_class(called, target, only=None, skipped=()):
    """Patch the class's version of each wrapped method, and note the wrappers through which it is reached."""

    def make_patch(name, layers):
        stock = getattr(type(target), name)

        def method(*args, **kwargs):
            called.extend((layer.name, name) for layer in layers)
            return stock(*args, **kwargs)

        return method

    with ExitStack() as stack:
        for name, method in vars(target).items():
            if isinstance(method, WrappedMethod) and name in (only or [name]) and name not in skipped:
                stack.enter_context(patch.object(type(target), name, make_patch(name, method.wrappers)))
        yield


def use_trainer(called, trainer, folder):
    with patch_class(called, trainer), patch_class(called, trainer.accelerator):
        trainer.train()
        trainer.evaluate()
        trainer.predict(runs.Rows(2))
        trainer.save_model(f"{folder}/final")


def use_gossiping_trainer(called, folder):
    saves = {"save_strategy": "steps", "save_steps": 1, "eval_strategy": "steps", "eval_steps": 1}
    trainer = runs.shallow_trainer(folder, topology="ring", max_steps=2, load_best_model_at_end=True, **saves)
    use_trainer(called, trainer, folder)
    with patch_class(called, trainer):
        trainer.train(f"{folder}/checkpoint-1")


def count_balanced_passes(called, folder):
    """Return how often a later patch of training_step runs while the workers share out their batches."""
    how = {"topology": "allreduce", "max_steps": 3, "gradient_accumulation_steps": 2}
    trainer = runs.shallow_trainer(folder, balance="speed", **how)
    with patch_class(called, trainer):
        trainer.train()
    passes = called.count(("BALANCE", "training_step"))
    trainer = runs.shallow_trainer(folder, same_batch=True, balance_loss="mean_over_labels", **how)
    names = ("get_train_dataloader", "_get_train_sampler", "get_total_train_batch_size", "training_step")
    with patch_class(called, trainer, names):
        trainer.train()
    return passes, called.count(("BALANCE", "training_step")) - passes


def use_trl(called, folder):
    from tests.features.trl.trainers import make_data, make_trainer

    trainer = make_trainer(folder, "GRPO", "equal", max_steps=1, data=make_data("GRPO", 8))
    with patch_class(called, trainer):
        trainer.train()
        trainer.evaluate()
    trainer = make_trainer(folder, "DPO", "equal", precompute_ref_log_probs=True)
    with patch_class(called, trainer):
        trainer._precompute_ref_logps(
            trainer.eval_dataset.select_columns(["prompt_ids", "chosen_ids", "rejected_ids"]), "eval", 2
        )


def use_search(called, folder):
    args = DecentralizedTrainingArguments(**runs.settings(folder, max_steps=1, topology="ring"))
    data = {"train_dataset": runs.Rows(), "eval_dataset": runs.Rows(2)}
    trainer = DecentralizedTrainer(args=args, model_init=lambda: runs.shallow_model(), **data)
    with patch_class(called, trainer, ["create_accelerator_and_postprocess"]):
        trainer.hyperparameter_search(lambda trial: {"seed": 1}, n_trials=1, backend="optuna")
    with patch_class(called, trainer.accelerator):
        trainer.accelerator.clear()


def use_trial(called, folder):
    trainer = runs.shallow_trainer(folder, topology="allreduce", max_steps=1)
    install_wrappers(trainer, harmless._train_once)
    with TemporaryDirectory() as scratch:
        recorder = StepRecorder(Path(scratch, "steps"), parse_method("stock"), 1, 1)
        recorder._accelerator = trainer.accelerator
        install_wrappers(trainer.accelerator, recorder._backward)
        with (
            patch_class(called, trainer),
            patch_class(called, trainer.accelerator),
            pytest.raises(SystemExit),
        ):
            trainer.train()


def use_loop(called, accelerator, folder, has_uneven_inputs=False, skipped=()):
    with patch_class(called, accelerator, skipped=skipped):
        model = loops.model()
        model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        with accelerator.join_uneven_inputs([model]) if has_uneven_inputs else ExitStack():
            accelerator.backward(model(loops.data()[:4][0]).sum())
        accelerator.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        with accelerator.no_sync(model):
            accelerator.reduce(accelerator.gather(torch.ones(1)))
        accelerator.wait_for_everyone()
        accelerator.save_state(f"{folder}/state")
        accelerator.wait_for_everyone()
        accelerator.load_state(f"{folder}/state")
        accelerator.save_model(model, f"{folder}/model")
        accelerator.free_memory()


def count_first_prepare():
    """Return how often a patch runs in the call that attaches the plugin to an unmodified script."""
    ScriptPatches(DecentralFlagExtractor({}, []))
    accelerator = loops.accelerator()
    with patch.object(Accelerator, "prepare", autospec=True, side_effect=Accelerator.prepare) as prepare:
        accelerator.prepare(loops.model())
    return prepare.call_count


def use_all_features(rank, folder):
    called = []
    use_gossiping_trainer(called, f"{folder}/gossip")
    passes = count_balanced_passes(called, f"{folder}/balance")
    use_trl(called, f"{folder}/trl")
    use_search(called, f"{folder}/search")
    use_trial(called, f"{folder}/trial")
    PlainDDPLoopPatches(plain := loops.accelerator(), resolve_settings({"topology": "allreduce"}))
    use_loop(called, plain, f"{folder}/plain", has_uneven_inputs=True)
    with (
        patch.dict(os.environ, HF_DECENTRAL_RESUME="auto"),
        patch.object(request, "_is_request_served", False),
    ):
        plugin = UnmodifiedScriptPlugin("ring").attach(accelerator := loops.accelerator())
    plugin.exit_if_preempted(f"{folder}/stopped")
    use_loop(called, accelerator, f"{folder}/loop", skipped=REPLACED)
    DecentralizedPlugin(method="auto", hosts=(1, 1)).attach(choosing := loops.accelerator())
    use_loop(called, choosing, f"{folder}/auto", skipped=REPLACED)
    prepares = count_first_prepare()
    with patch_class(called, accelerator):
        accelerator.end_training()
    return {"called": set(called), "passes": passes, "prepares": prepares}


def use_sharded_workers(rank, folder):
    called = []
    with jobs.launch():
        trainer = jobs.make_trainer(folder, same_batch=True, max_steps=1, save_strategy="no")
        with patch_class(called, trainer.accelerator):
            trainer.train()
    with jobs.launch(1):
        accelerator, model = Accelerator(cpu=True), jobs.build_model()
        UnmodifiedScriptPlugin("ring").attach(accelerator)
        model, _ = accelerator.prepare(model, torch.optim.SGD(model.parameters()))
        with patch_class(called, accelerator), accelerator.no_sync(model):
            accelerator.clip_grad_norm_(model.parameters(), 1.0)
            return set(called)


def use_lighthouse(rank, store, folder):
    called = []
    trainer = runs.shallow_trainer(folder, topology="allreduce", max_steps=1, slots=1)
    use_trainer(called, trainer, folder)
    return set(called)


@pytest.fixture(scope="module")
def workers(tmp_path_factory):
    pytest.importorskip("optuna")
    pytest.importorskip("trl")
    return run(2, use_all_features, str(tmp_path_factory.mktemp("patches")), timeout=280)


@pytest.mark.python313
@pytest.mark.processes
def test_a_later_patch_of_the_class_runs_inside_every_wrapper(workers, tmp_path):
    (elastic,) = hosts.run(1, use_lighthouse, str(tmp_path))
    expected = {
        (layer.name, name)
        for layer, name in load_declarations()
        if not (isinstance(layer, AcceleratorLayer) and name in REPLACED)
        if layer.name != "DEEPSPEED"  # tests/features/sharded/deepspeed/test_nodes.py checks these
    }
    sharded = run(4, use_sharded_workers, str(tmp_path / "sharded"))[0]
    assert expected - workers[0]["called"] - elastic - sharded == NEVER_CALLING
    assert ("PLUGIN", "save_state") in workers[0]["called"]  # a plain loop saves with Accelerate's


@pytest.mark.processes
def test_a_later_patch_runs_once_for_each_call(workers):
    assert [worker["passes"][0] for worker in workers] == [6, 6]  # 3 steps of 2 micro-batches
    assert sum(worker["passes"][1] for worker in workers) == 6  # same_batch shares out one worker's
    assert [worker["prepares"] for worker in workers] == [1, 1]
