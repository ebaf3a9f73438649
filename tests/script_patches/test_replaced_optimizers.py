"""A launch that asks for AccumAdam replaces Adam and AdamW, however a Trainer gets them, and nothing else."""

import logging
import os
from logging.handlers import BufferingHandler

import pytest
import torch
from torch.optim import SGD, Adam, AdamW
from torch.optim.lr_scheduler import ExponentialLR

from hf_decentral.script_patches.flags import DecentralFlagExtractor
from hf_decentral.script_patches.patches import ScriptPatches
from hf_decentral.trainer import DecentralizedTrainer, DecentralizedTrainingArguments
from tests.processes import run
from tests.trainer import runs

pytestmark = pytest.mark.processes


class Subclass(AdamW):
    pass


def train(folder, build=None, kind_and_kwargs=None, checkpoint=None, **changed):
    """Return the optimizer's class, whether the run gossips, and its weights."""
    changed = {"max_steps": 4, "save_strategy": "steps", "save_steps": 2} | changed
    model = runs.shallow_model()
    trainer = DecentralizedTrainer(
        model,
        DecentralizedTrainingArguments(**runs.settings(folder, **changed)),
        train_dataset=runs.Rows(),
        optimizers=build(model.parameters()) if build else (None, None),
        optimizer_cls_and_kwargs=kind_and_kwargs,
    )
    trainer.train(checkpoint and str(checkpoint / "checkpoint-2"))
    return type(trainer.optimizer.optimizer).__name__, trainer.gossips, runs.weights(model)


def build_adamw(params):
    return AdamW(params, lr=1e-2, weight_decay=0.0), None


def build_scheduled_adam(params):
    optimizer = Adam(params)
    return optimizer, ExponentialLR(optimizer, 0.5)


def train_under_setting(rank, folder):
    # Without the patches, these runs have the optimizers that earlier releases gave to the resumed scripts.
    results = {
        "plain sgd": train(folder / "sgd", optim="sgd", topology="aer"),
        "plain accumadam": train(folder / "accumadam", optim="accumadam"),
        "plain adamw": train(folder / "adamw", build_adamw, topology="aer"),
    }
    os.environ["DECENTRAL_OPTIM"] = "AccumAdam"
    ScriptPatches(DecentralFlagExtractor({}, []))
    log = BufferingHandler(99)
    log.setLevel(logging.WARNING)
    logging.getLogger("hf_decentral").addHandler(log)
    cases = {
        "sgd": {"optim": "sgd"},
        "adafactor": {"optim": "adafactor"},
        "amsgrad": {"optim": "adam", "optim_args": "amsgrad=True"},
        "subclass": {"kind_and_kwargs": (Subclass, {})},
        "maximize": {"kind_and_kwargs": (AdamW, {"maximize": True})},
        "own sgd": {"build": lambda params: (SGD(params), None)},
        "default": {},
        "own adamw": {"build": build_adamw},
        "own adamw beside sgd": {"build": build_adamw, "optim": "sgd"},
        "class": {"kind_and_kwargs": (AdamW, {"lr": 1e-2})},
        "scheduled": {"build": build_scheduled_adam},
        "resumed accumadam": {"optim": "sgd", "checkpoint": folder / "accumadam"},
        "resumed adamw": {"build": build_adamw, "checkpoint": folder / "adamw"},
        "resumed sgd": {"optim": "sgd", "checkpoint": folder / "0"},
        "resumed conversion": {"build": build_adamw, "checkpoint": folder / "7"},
    }
    for number, (name, case) in enumerate(cases.items()):
        results[name] = train(folder / str(number), **case)
    return results, "\n".join(record.getMessage() for record in log.buffer)


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    return run(2, train_under_setting, tmp_path_factory.mktemp("runs"))[0]


@pytest.mark.parametrize(
    ("case", "kind", "said"),
    [
        ("sgd", "SGD", "SGD"),
        ("own sgd", "SGD", "SGD"),
        ("adafactor", "Adafactor", "Adafactor"),
        ("amsgrad", "Adam", "Adam with amsgrad"),
        ("maximize", "AdamW", "AdamW with maximize"),
        ("subclass", "Subclass", "Subclass"),
    ],
)
def test_another_optimizer_gossips_and_the_run_says_so(trained, case, kind, said):
    results, warnings = trained
    assert results[case][:2] == (kind, True)
    assert f"The script keeps its {said}:" in warnings


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        ("sgd", "plain sgd"),
        ("default", "plain accumadam"),
        ("own adamw", "plain accumadam"),
        ("own adamw beside sgd", "plain accumadam"),
        ("class", "plain accumadam"),
        ("resumed accumadam", "plain accumadam"),
        ("resumed adamw", "plain adamw"),
        ("resumed sgd", "plain sgd"),
        ("resumed conversion", "plain accumadam"),
    ],
)
def test_a_run_ends_as_one_that_was_built_with_its_optimizer(trained, case, expected):
    results, _ = trained
    torch.testing.assert_close(results[case][2], results[expected][2], rtol=0, atol=1e-6)


def test_a_scheduler_stays_bound_to_the_converted_optimizer(trained):
    assert trained[0]["scheduled"][:2] == ("AccumAdam", True)


def train_under_flag(rank, folder):
    ScriptPatches(DecentralFlagExtractor({}, ["--optim", "accumadam"]))
    return train(folder, optim="sgd", max_steps=1)[0]


def test_the_flag_replaces_any_optim_of_the_script(tmp_path):
    assert run(1, train_under_flag, tmp_path) == ["TrainerAccumAdam"]
