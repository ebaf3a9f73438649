"""The Trainer's optimizer arguments mean what they mean with stock AdamW, or the start line names them."""

from __future__ import annotations

import json
import shutil
from types import SimpleNamespace

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, set_optimizer_state_dict
from transformers import TrainerCallback

from hf_decentral import AccumAdamW, DecentralizedPlugin
from hf_decentral.features.rescue import fsdp_shards
from hf_decentral.features.sharded.fsdp.files import load_sharded_adam_states
from hf_decentral.job.checkpoint.commit import CheckpointWriter
from hf_decentral.job.checkpoint.folder import MANIFEST, SHARDS
from hf_decentral.optimizers.accum_adam import AccumAdam, TrainerAccumAdam
from hf_decentral.trainer import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.trainer.optimizer import configure_and_announce_optimizer, describe_optimizer
from hf_decentral.utils.log import warn_once
from tests.fixtures.write_runs import SCRIPTS
from tests.fixtures.write_states import Net
from tests.manual import ROOT
from tests.processes import run
from tests.trainer import runs

CHANGED = {"weight_decay": 0.3, "adam_beta1": 0.7, "adam_beta2": 0.8, "adam_epsilon": 1e-3}


def train(trainer, checkpoint=None):
    trainer.train(checkpoint)
    return runs.weights(trainer.model)


def test_every_adam_trains_as_stock_adamw(tmp_path):
    changed = CHANGED | {"max_steps": 3, "warmup_steps": 1, "max_grad_norm": 0.5}
    changed |= {"lr_scheduler_type": "cosine", "optim_target_modules": ["attn"]}
    expected = train(runs.stock(tmp_path, **changed))
    for name in ("accumadam", "accumadamw", "adam", "adamw", "dadam", "dadamw"):
        ours = runs.trainer(
            tmp_path, optim=name, optim_args="accum=1,horizon=steps" * ("accum" in name), **changed
        )
        torch.testing.assert_close(train(ours), expected, msg=name)


@pytest.mark.parametrize("name", ["muon", "dmuon"])
def test_muon_passes_adams_arguments_to_its_adamw(tmp_path, name):
    groups = runs.trainer(tmp_path, optim=name, **CHANGED).create_optimizer().param_groups
    assert {(g["betas"], g["eps"]) for g in groups if g["rule"] == "adamw"} == {((0.7, 0.8), 1e-3)}
    assert all(g["eps"] != 1e-3 for g in groups if g["rule"] == "muon")


@pytest.mark.parametrize(
    ("name", "more", "note"),
    [
        ("adamw", "weight_decay=0.5", "--weight_decay overrides"),
        ("dsgd", "", "ignores --adam_beta1, --adam_beta2, --adam_epsilon"),
        ("dsgd", "momentum=0.9", "L2 penalty"),
        ("muon", "", "hidden matrices ignore --adam_beta1"),
        ("dmuon", "", "no vectors"),
    ],
)
def test_another_meaning_is_named(tmp_path, name, more, note):
    trainer = runs.trainer(tmp_path, optim=name, optim_args=more, **CHANGED)
    trainer.create_optimizer()
    assert note in describe_optimizer(trainer)


OUR_VARIANT = "horizon=short (our variant; horizon=windows is the paper's rule)"


def list_horizons(optimizer):
    return {group["horizon"] for group in optimizer.param_groups}


@pytest.mark.parametrize(
    ("given", "variable", "horizon", "note"),
    [
        ({"optim": "accumadam"}, "", "short", OUR_VARIANT),
        ({"optim": "accumadamw"}, "", "short", OUR_VARIANT),
        ({"algorithm": "accumadam"}, "", "short", OUR_VARIANT),
        ({"optim": "accumadam", "accum": 4}, "", "short", OUR_VARIANT),
        ({"optim": "accumadam", "optim_args": "accum=4"}, "", "short", OUR_VARIANT),
        ({"optim": "accumadam", "accum": 8, "horizon": "short"}, "", "short", OUR_VARIANT),
        ({"optim": "accumadam"}, "steps", "steps", "its betas count steps"),
        ({"optim": "accumadam", "horizon": "windows"}, "", "windows", "windows of 4 steps"),
        (
            {"optim": "accumadam", "optim_args": "horizon=windows,accum=2"},
            "",
            "windows",
            "windows of 2 steps",
        ),
        ({"optim": "accumadam"}, "windows", "windows", "windows of 4 steps"),
    ],
)
def test_a_trainer_takes_our_variant_unless_told_otherwise(
    tmp_path, monkeypatch, given, variable, horizon, note
):
    monkeypatch.setenv("DECENTRAL_HORIZON", variable)
    trainer = runs.trainer(tmp_path, **given)
    assert list_horizons(trainer.create_optimizer()) == {horizon}
    assert note in describe_optimizer(trainer)


class StopAtOnce(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        control.should_training_stop = True


def test_the_declared_length_does_not_choose_the_horizon(tmp_path):
    trainer = runs.shallow_trainer(tmp_path, optim="accumadam", callbacks=[StopAtOnce()], max_steps=10**6)
    trainer.train()
    assert list_horizons(trainer.optimizer) == {"short"}


@pytest.mark.parametrize(("ours", "stock"), [(AccumAdam, torch.optim.Adam), (AccumAdamW, torch.optim.AdamW)])
def test_the_classes_have_the_papers_rule_and_torchs_defaults(ours, stock):
    params = list(torch.nn.Linear(2, 2).parameters())
    assert list_horizons(ours(params)) == {"windows"}
    for name in ("lr", "betas", "eps", "weight_decay"):
        assert ours(params).defaults[name] == stock(params).defaults[name]


def test_the_plugins_accumadamw_decays_as_torchs_adamw():
    optimizer = DecentralizedPlugin().optimizer(torch.nn.Linear(2, 2), "accumadamw", lr=1e-3)
    assert optimizer.param_groups[0]["weight_decay"] == 0.01


def take_steps(model, optimizer):
    for _ in range(6):
        for parameter in model.parameters():
            parameter.grad = parameter.detach().cos()
        optimizer.step()
    return runs.weights(model)


@pytest.mark.parametrize("name", ["AccumAdam", "accumadamw", "adam", "dadam", "AdamW", "dsgd", "muon"])
def test_a_name_means_the_same_to_the_plugin_as_to_a_trainer(tmp_path, name):
    trainer = runs.trainer(tmp_path, optim=name, weight_decay=0.3, adam_beta2=0.8)
    model = runs.model()
    betas = None if name == "dsgd" else (0.9, 0.8)
    optimizer = DecentralizedPlugin().optimizer(model, name, lr=1e-2, weight_decay=0.3, betas=betas)
    assert torch.equal(take_steps(model, optimizer), take_steps(trainer.model, trainer.create_optimizer()))


class OwnCreate(DecentralizedTrainer):
    def create_optimizer(self, model=None):
        self.optimizer = torch.optim.AdamW(self.model.parameters())  # returns nothing, as older scripts do


class OwnClass(DecentralizedTrainer):
    @staticmethod
    def get_optimizer_cls_and_kwargs(args, model=None):
        return torch.optim.AdamW, {}


class OwnGroups(DecentralizedTrainer):
    def create_optimizer(self, model=None):
        kind, values = self.get_optimizer_cls_and_kwargs(self.args)
        self.optimizer = kind(self.model.parameters(), **values)
        return self.optimizer


def build_trainer(folder, way, optimizer=torch.optim.AdamW, **changed):
    """Return a Trainer with ``--optim accumadam`` whose script chooses the optimizer in this way."""
    args = DecentralizedTrainingArguments(**runs.settings(folder, optim="accumadam", max_steps=1, **changed))
    model = runs.shallow_model()
    passed = {
        "optimizers": (optimizer(model.parameters()), None),
        "optimizer_cls_and_kwargs": (optimizer, {}),
    }
    kind = DecentralizedTrainer if isinstance(way, str) else way
    trainer = kind(model, args, train_dataset=runs.Rows(), **({way: passed[way]} if way in passed else {}))
    if way == "attribute":
        trainer.optimizer = optimizer(model.parameters())
    return trainer


def test_the_start_line_follows_the_optimizer_that_runs(tmp_path, caplog, capsys):
    def start(*args, **changed):
        caplog.clear()
        warn_once.cache_clear()
        build_trainer(tmp_path, *args, **changed).train()
        return caplog.text + capsys.readouterr().err

    for way in (OwnCreate, OwnClass, "optimizers", "optimizer_cls_and_kwargs", "attribute"):
        said = start(way)
        assert f"trains alone.\n  Optimizer: accumadam.\n  Rule: {OUR_VARIANT}" in said, way
    assert "trains alone.\n  Optimizer: the script's own SGD." in start("optimizers", torch.optim.SGD)
    said = start(OwnGroups)
    assert f"trains alone.\n  Optimizer: accumadam.\n  Rule: {OUR_VARIANT}" in said and "not used" not in said
    said = start("optimizers", AccumAdam, horizon="steps")
    assert "its betas count windows of 4 steps." in said and "horizon=steps is not used" in said


def test_an_optimizer_that_is_built_after_the_start_line_gets_its_own(tmp_path, caplog, capsys):
    trainer = build_trainer(tmp_path, OwnGroups)
    with configure_and_announce_optimizer(trainer, None):
        trainer.accelerator.prepare(trainer.model)  # the order under FSDP1
        trainer.create_optimizer()
    assert (
        f"hf-decentral: Optimizer: accumadam.\n  Rule: {OUR_VARIANT}" in caplog.text + capsys.readouterr().err
    )


@pytest.mark.parametrize(
    ("topology", "horizon"), [("aer", "windows"), ("aer", "steps"), ("allreduce", "windows")]
)
def test_a_resumed_run_keeps_its_horizon(tmp_path, caplog, topology, horizon):
    warn_once.cache_clear()
    changed = {"optim": "accumadam", "topology": topology, "save_strategy": "steps", "save_steps": 5}
    expected = train(runs.shallow_trainer(tmp_path, horizon=horizon, **changed))
    resumed = runs.shallow_trainer(tmp_path, **changed)
    assert torch.equal(train(resumed, str(tmp_path / "checkpoint-5")), expected)
    assert resumed.plugin.report.optimizer.endswith(f"{OUR_VARIANT} unless the checkpoint differs")
    assert f"has accum=4, horizon={horizon}. This run keeps that" in caplog.text


def resume_from_weights(rank, folder):
    changed = {"optim": "accumadam", "save_strategy": "steps", "save_steps": 2, "save_only_model": True}
    horizons = []
    for saved, given in (None, None), ("windows", None), ("steps", None), ("steps", "short"):
        output = folder / f"{saved}-{given}"
        train(runs.shallow_trainer(output, horizon=saved, max_steps=2, **changed))
        resumed = runs.shallow_trainer(output, horizon=given, max_steps=3, **changed)
        train(resumed, str(output / "checkpoint-2"))
        horizons += list_horizons(resumed.optimizer)
    resumed = runs.shallow_trainer(output, optim_args="horizon=short", max_steps=3, **changed)
    train(resumed, str(output / "checkpoint-2"))
    return [*horizons, *list_horizons(resumed.optimizer)]


@pytest.mark.processes
def test_a_checkpoint_without_moments_keeps_the_default_rule_of_its_run(tmp_path):
    assert run(2, resume_from_weights, tmp_path) == [["short", "windows", "steps", "short", "short"]] * 2


def test_rescued_shards_keep_their_horizon(tmp_path):
    saved, new = (runs.shallow_trainer(tmp_path, optim="accumadam", horizon=own) for own in ("windows", None))
    for trainer in (saved, new):
        trainer.create_optimizer_and_scheduler(6)
    writer = CheckpointWriter(tmp_path / "rescued", 0, saved.plugin.handler.gather, in_place=True)
    writer.path.mkdir()
    files = fsdp_shards.write_shards(saved, {}, writer, rank=0, count=1)
    (writer.path / MANIFEST).write_text(json.dumps({SHARDS: files}))
    fsdp_shards.load_rescued_shards(new, writer.path, "optimizer")
    assert list_horizons(new.optimizer) == {"windows"}


def resume_released_run(rank, folder):
    name = "accumadam_gossip"
    args = DecentralizedTrainingArguments(**runs.settings(folder / "out", **SCRIPTS[name][0]))
    trainer = DecentralizedTrainer(Net(name), args, train_dataset=[{"x": x} for x in torch.ones(32, 24)])
    trainer.train(True)
    return list_horizons(trainer.optimizer)


@pytest.mark.processes
@pytest.mark.parametrize("workers", [1, 3])
def test_a_released_run_keeps_its_horizon_on_another_number_of_workers(tmp_path, workers):
    shutil.unpack_archive(ROOT / "tests/fixtures/released_e906e03/accumadam_gossip.zip", tmp_path)
    assert run(workers, resume_released_run, tmp_path) == [{"windows"}] * workers


@pytest.mark.parametrize("decoupled", [False, True])
@pytest.mark.parametrize("choice", [{"algorithm": "accumadam"}, {"optim": "dadam"}])
def test_a_resumed_run_keeps_its_kind_of_decay(tmp_path, choice, decoupled):
    """With an L2 penalty, the param groups have the released format."""
    changed = CHANGED | choice | {"max_steps": 2, "save_strategy": "steps", "save_steps": 1}
    expected = train(runs.trainer(tmp_path, optim_args=f"decoupled_weight_decay={decoupled}", **changed))
    assert torch.equal(train(runs.trainer(tmp_path, **changed), str(tmp_path / "checkpoint-1")), expected)


@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("decoupled", [False, True])
@pytest.mark.parametrize(("saved_scale", "new_scale"), [(1.0, 0.5), (0.5, 1.0)])
def test_a_sharded_state_keeps_its_decay_horizon_and_scale(tmp_path, decoupled, saved_scale, new_scale):
    model, folder = torch.nn.Linear(2, 2), tmp_path / "optimizer_0"
    saved = (TrainerAccumAdam if decoupled else AccumAdam)(model.parameters(), step_scale=saved_scale)
    new = TrainerAccumAdam(model.parameters(), horizon="steps", step_scale=new_scale)
    dcp.save(get_optimizer_state_dict(model, saved), checkpoint_id=folder, no_dist=True)
    with load_sharded_adam_states([SimpleNamespace(optimizer=new)], tmp_path):
        state = get_optimizer_state_dict(model, new)
        dcp.load(state, checkpoint_id=folder, no_dist=True)
        set_optimizer_state_dict(model, new, state)
    assert new.param_groups[0].get("decoupled_weight_decay", False) == decoupled
    assert list_horizons(new) == {"windows"} and new.param_groups[0]["step_scale"] == saved_scale


def search(rank, folder):
    import optuna

    class PruneSecond(optuna.pruners.BasePruner):
        def prune(self, study, trial):
            return trial.number == 1

    evaluated = {"eval_strategy": "steps", "eval_steps": 1}
    int4 = {"averaging": "int4", "hosts": "1,1"}
    steps = []
    for changed in ({"optim": "accumadam"} | evaluated, int4 | evaluated, {"optim": "adamw"}):
        args = DecentralizedTrainingArguments(
            **runs.settings(folder, max_steps=2, comm_timeout=20, **changed)
        )
        replicas, data = runs.Replicas(), {"train_dataset": runs.Rows(), "eval_dataset": runs.Rows(2)}
        trainer = DecentralizedTrainer(
            args=args, model_init=lambda: runs.shallow_model(), callbacks=[replicas], **data
        )
        trainer.hyperparameter_search(
            lambda trial: {"learning_rate": trial.suggest_float("learning_rate", 1e-3, 1e-2)},
            n_trials=3,
            backend="optuna",
            pruner=PruneSecond(),
        )
        trainer.accelerator.wait_for_everyone()
        steps.append(len(replicas.seen))
    grid = optuna.samplers.GridSampler({"seed": [1]})  # it ends the search early, as a timeout does
    trainer.hyperparameter_search(lambda trial: {"seed": trial.suggest_int("seed", 1, 1)}, sampler=grid)
    steps.append(len(replicas.seen))
    return steps, trainer.plugin.report.optimizer, train(trainer)


@pytest.mark.exhaustive
@pytest.mark.processes
def test_all_workers_run_and_prune_the_trials_of_a_search(tmp_path):
    pytest.importorskip("optuna")
    first, second = run(2, search, tmp_path)
    assert first[0] == second[0] == [5, 5, 6, 8]
    assert "--max_grad_norm clips" in first[1] and "a worker's recent token counts" in first[1]
    assert "turns gossip on; for All-Reduce, use --optim adamw_torch" in first[1]
    assert torch.equal(first[2], second[2])
