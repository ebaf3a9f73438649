"""Scripts whose samples differ in length, to run alone and with this package."""

import random
from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

import pytest
import torch
import transformers
from datasets import Dataset
from tokenizers.pre_tokenizers import WhitespaceSplit

from hf_decentral.trainer.trainers import DecentralizedTrainerMixin
from tests.features.balance.tiny_models import build, make_tokenizer, trl
from tests.trainer import runs

ARGUMENTS = {
    "gradient_accumulation_steps": 4, "max_steps": 4, "optim": "sgd", "learning_rate": 0.2, "bf16": False,
    "logging_steps": 1, "include_num_input_tokens_seen": "all", "gradient_checkpointing": False,
}  # fmt: skip
SHARED = {"topology": "allreduce", "same_batch": True, "balance": "speed"}
TIMES = ("train_runtime", "train_tokens_per_second")
build = partial(build, max_position_embeddings=256)


def make_texts(count=21):
    """Return samples of 3 to 200 tokens. 21 end an epoch with a short step and a short micro-batch."""
    draw = random.Random(0)
    lengths = [draw.randint(120, 200) if k % 3 == 0 else draw.randint(3, 40) for k in range(count)]
    return [{"input_ids": [draw.randint(1, 31) for _ in range(length)]} for length in lengths]


def label_texts(label):
    return [{**text, "labels": label(k, text["input_ids"])} for k, text in enumerate(make_texts())]


CLASSES = partial(label_texts, lambda k, ids: k % 2)
TAGS = partial(label_texts, lambda k, ids: [token % 2 for token in ids])


def make_pairs():
    texts = [" ".join(f"w{token}" for token in text["input_ids"]) for text in make_texts()]
    return [{"prompt": "w1 w2", "chosen": f" {text}", "rejected": f" w3 {text[:30]}"} for text in texts]


def pad_texts(side="right", **options):
    tokenizer = make_tokenizer(padding_side=side)
    return transformers.DataCollatorForLanguageModeling(tokenizer, **{"mlm": False} | options)


def pad_classes(token="w0", **options):
    tokenizer = make_tokenizer()
    tokenizer.pad_token = token
    return transformers.DataCollatorWithPadding(tokenizer, **options)


def pad_labels(**options):
    return transformers.DataCollatorForSeq2Seq(make_tokenizer(), **options)


class Script(NamedTuple):
    """``kind`` is the prefix of one of TRL's trainers, and ``change`` is called with the new trainer."""

    model: object = partial(build, "LlamaForCausalLM")
    data: object = make_texts
    collator: object = pad_texts
    arguments: dict = {}  # noqa: RUF012
    kind: str = ""
    change: object = lambda trainer: None

    def make_trainer(self, folder, settings=None):
        """Return the stock trainer, or with ``settings`` ours."""
        base = getattr(trl, f"{self.kind}Trainer") if self.kind else transformers.Trainer
        config = getattr(trl, f"{self.kind}Config") if self.kind else transformers.TrainingArguments
        kind = base if settings is None else type("Ours", (DecentralizedTrainerMixin, base), {})
        tokenizer = make_tokenizer()
        tokenizer.backend_tokenizer.pre_tokenizer = WhitespaceSplit()
        with pytest.MonkeyPatch.context() as patch:
            for name, value in (settings or {}).items():
                patch.setenv(f"DECENTRAL_{name.upper()}", str(value))
            trainer = kind(
                model=self.model(),
                args=config(**runs.settings(folder, **ARGUMENTS | self.arguments)),
                train_dataset=Dataset.from_list(self.data()) if self.kind else self.data(),
                data_collator=None if self.kind else self.collator(),
                processing_class=tokenizer,
            )
        self.change(trainer)
        return trainer


def train(trainer, checkpoint=None, on_pass=lambda tokens: None):
    """Return the change of the weights, the logs, and the shape of each pass."""
    shapes, start = [], runs.weights(trainer.model)

    move = trainer._prepare_input

    def record(inputs):
        if isinstance(inputs, Mapping):
            shapes.append(tuple(inputs["input_ids"].shape))
            on_pass(inputs["input_ids"].numel())
        return move(inputs)

    trainer._prepare_input = record  # a hook would count as custom code
    trainer.reads_trl_metrics = False
    metrics = trainer.train(checkpoint).metrics
    logs = [log for log in trainer.state.log_history if "loss" in log]
    return {
        "change": runs.weights(trainer.model) - start,
        "logs": [{name: x for name, x in log.items() if name not in TIMES} for log in logs],
        "flos": trainer.state.total_flos,
        "shapes": shapes,
        "metrics": metrics,
    }


def assert_same_run(found, expected):
    assert (found["change"] - expected["change"]).norm() < 2e-4 * expected["change"].norm()
    for own, stock in zip(found["logs"], expected["logs"], strict=True):
        assert {name: own[name] for name in stock} == pytest.approx(stock, rel=2e-4, abs=2e-5)
    assert found["flos"] == pytest.approx(expected["flos"])


def count_tokens(*results):
    return sum(torch.Size(shape).numel() for run in results for shape in run["shapes"])


def check_heads_ignore_padding(rank, folder, names):
    for name in names:
        if any(word in name for word in ("Choice", "Generation", "Marian")):  # these keep their padding
            continue
        data, pad = (CLASSES, pad_classes) if "Sequence" in name else (TAGS, pad_labels)
        collator = partial(pad, padding="max_length", max_length=210)
        script = Script(partial(build, name), data, collator, {"max_steps": 1})
        expected, found = (train(script.make_trainer(folder, settings)) for settings in (None, SHARED))
        assert count_tokens(found) < count_tokens(expected), name
        assert (found["change"] - expected["change"]).norm() < 2e-4 * expected["change"].norm(), name
