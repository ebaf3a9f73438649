"""Descriptions show what changes the model, and neither secrets nor what belongs to one machine."""

import json
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.optim import SGD, Adam, lr_scheduler
from transformers import TrainingArguments

from hf_decentral.features.comparison.hyperparameters import describe_training
from hf_decentral.features.comparison.machines import MachineComparison
from hf_decentral.features.comparison.trainer import describe_arguments
from hf_decentral.sync.handlers.state import RunState
from hf_decentral.sync.replicas.configs import describe_adapter, describe_fields, list_differences


def differences(first, other):
    return list_differences(*(json.loads(json.dumps(own)) for own in (first, other)))


def compare_values(name, first, other):
    return differences(*(describe_fields("", {name: value}) for value in (first, other)))


@pytest.mark.parametrize(
    ("name", "first", "other", "expected"),
    [
        ("max_new_tokens", 8, 9, ("max_new_tokens", "8", "9")),
        ("drop_path", 0.1, 0.2, ("drop_path", "0.1", "0.2")),
        ("average_tokens", True, False, ("average_tokens", "true", "false")),
        ("eos_token", "</s>", None, ("eos_token", '"</s>"', "unset")),
        ("data_seed", 1, 2, ("data_seed", "1", "2")),
        ("lora_rank", 1, 2, ("lora_rank", "1", "2")),
        ("alpha_pattern", None, {"key": 4}, ('alpha_pattern["key"]', "unset", "4")),
        ("weights", [1, 2], [2, 1], ("weights", "[1, 2]", "[2, 1]")),
        ("lr", torch.tensor(0.5), 0.25, ("lr", "0.5", "0.25")),
        ("dtype", torch.float16, "bfloat16", ("dtype", '"float16"', '"bfloat16"')),
    ],
)
def test_a_difference_has_both_values(name, first, other, expected):
    assert compare_values(name, first, other) == [expected]


@pytest.mark.parametrize(
    ("name", "first", "other"),
    [
        ("names", {"a", "b"}, ["a", "b"]),
        ("betas", (0.9, 1), [0.9, 1.0]),
        ("lr", 0.1 + 0.2, 0.3),
        ("limit", float("nan"), float("nan")),
        ("teacher", "/models/a", "org/a"),
        ("teacher", Path("a"), Path("b")),
        ("cache_dir", None, "cache"),
        ("tag", "try-20260101-1200", "try-20260101-1201"),
        ("local_rank", 0, 1),
        ("model_init_kwargs", {"device_map": {"": 0}}, None),
        ("reward", object(), object()),
    ],
)
def test_no_false_alarm(name, first, other):
    assert compare_values(name, first, other) == []


def test_long_values_show_the_differing_part_or_a_checksum():
    ((_, first, other),) = compare_values("prompt", "so " * 300 + "yes", "so " * 300 + "no")
    assert first.endswith('yes"') and other.endswith('no"') and len(first) < 110
    ((_, first, other),) = compare_values("labels", list(range(5000)), list(range(5001)))
    assert first.startswith('"checksum') and first != other


def test_secrets_are_not_described(tmp_path):
    @dataclass
    class Arguments(TrainingArguments):
        judge_api_key: str = "sesame"
        database_password: int = 987654
        judge: str = "https://me:sesame@localhost"
        login: str = "hf_" + "sesame" * 5
        options: str = "a=1,token=sesame"
        phrase: str = field(default="sesame", repr=False)
        model_init_kwargs: dict = field(default_factory=lambda: {"token": "sesame", "apiKey": "sesame"})

    args = Arguments(str(tmp_path), hub_token="sesame", use_cpu=True, report_to="none")
    text = json.dumps(describe_arguments(args, True))
    assert "--learning_rate" in text
    assert not any(secret in text for secret in ("sesame", "987654", str(tmp_path)))


def test_batch_sizes_may_differ_with_a_scripts_own_loader(tmp_path):
    pair = [TrainingArguments(str(tmp_path), per_device_train_batch_size=k, use_cpu=True) for k in (1, 2)]
    for is_shared in (False, True):
        assert len(differences(*(describe_arguments(args, is_shared) for args in pair))) == is_shared


def test_an_adapter_equals_its_saved_configuration(tmp_path):
    peft = pytest.importorskip("peft")
    config = peft.LoraConfig(target_modules=list("abcdef"), modules_to_save=["head"], task_type="SEQ_CLS")
    config.save_pretrained(tmp_path)
    saved = json.loads((tmp_path / "adapter_config.json").read_text())
    saved |= {"inference_mode": True, "modules_to_save": ["head"] * 2, "target_modules": list("fedcba")}
    assert list_differences(describe_adapter(saved), describe_adapter(config.to_dict())) == []
    config.lora_alpha = 64
    found = list_differences(describe_adapter(saved), describe_adapter(config.to_dict()))
    assert found == [("the adapter's lora_alpha", "8", "64")]


def describe_groups(kind=SGD, decay=0.0, order=1):
    model = nn.Linear(1, 1)
    groups = [
        {"params": [model.weight], "weight_decay": 0.1},
        {"params": [model.bias], "weight_decay": decay},
    ]
    return describe_training([model], [kind(groups[::order], lr=0.1)], [])


def test_groups_are_named_after_a_parameter_in_any_order():
    assert differences(describe_groups(), describe_groups(order=-1)) == []
    assert differences(describe_groups(), describe_groups(Adam)) == [("the optimizer", '"SGD"', '"Adam"')]
    label = """the optimizer's weight_decay["group of bias"]"""
    assert differences(describe_groups(), describe_groups(decay=0.2)) == [(label, "0.0", "0.2")]


@pytest.mark.parametrize(
    "build",
    [
        lambda optimizer, n: lr_scheduler.LambdaLR(optimizer, lambda step: step / n),
        lambda optimizer, n: lr_scheduler.CosineAnnealingLR(optimizer, n),
        lambda optimizer, n: lr_scheduler.ReduceLROnPlateau(optimizer, patience=n),
        lambda optimizer, n: lr_scheduler.ChainedScheduler([lr_scheduler.StepLR(optimizer, n)]),
    ],
)
def test_a_schedules_constants_are_compared(build):
    pair = [describe_training([], [], [build(SGD(nn.Linear(1, 1).parameters()), n)]) for n in (3, 4)]
    assert [found[1:] for found in differences(*pair)] == [("3", "4")]


def test_an_object_that_cannot_be_described_does_not_end_the_run(caplog):
    caplog.set_level("DEBUG", "hf_decentral")
    model = nn.Module()
    model.config = type("Config", (), {"to_dict": lambda self: 1 / 0})()
    assert MachineComparison(RunState()).encode_arguments(lambda: describe_training([model], [], [])) == "{}"
    assert "ZeroDivisionError" in caplog.text
