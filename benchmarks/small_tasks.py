"""Training tasks with a cut vocabulary, so that one CPU core fine-tunes a pretrained model in minutes."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from statistics import mean
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
import transformers
from torch import Tensor

from hf_decentral.errors import DataError
from hf_decentral.tools.text import bleu, load_pairs

BLOCK, VOCABULARY, HELD_OUT = 64, 2048, 128
LONGEST_SENTENCE, TEST_PAIRS, IGNORED = 24, 512, -100
TEXT_TOKENS = 16
TEST_TEXTS = 1024
USERS = 1000
ITEMS = 500
TEST_RATINGS = 4096

Rows = dict[str, Tensor]


class Task(NamedTuple):
    """A model, its training rows, and a function that scores a trained copy on other rows."""

    model: Any
    rows: Rows
    evaluate: Callable[[Any], dict[str, float]]


def select(rows: Rows, index: Tensor | slice) -> Rows:
    return {key: column[index] for key, column in rows.items()}


def split(rows: Rows, size: int) -> list[Rows]:
    return [select(rows, slice(start, start + size)) for start in range(0, len(rows["labels"]), size)]


@torch.no_grad()
def compute_loss(model: Any, rows: Rows) -> float:
    return mean(float(model(**batch).loss) for batch in split(rows, 16))


def cut_vocabulary(model: Any, kept: Tensor) -> Any:
    """Keep only these tokens' embeddings, in this order."""
    for weight in {model.get_input_embeddings().weight, model.get_output_embeddings().weight}:
        weight.data[: len(kept)] = weight.data[kept]
    model.resize_token_embeddings(len(kept))
    return model


def check_length(path: Path, rows: int, needed: int) -> None:
    if rows < needed:
        raise DataError(
            f"{path} has {rows} rows", f"this run needs {needed}", "give more data or fewer steps"
        )


def load_causal_task(
    name: str,
    path: Path,
    needed: int,
    scratch: bool = False,
    held_out: int = HELD_OUT,
    vocabulary: int = VOCABULARY,
    width: int = 128,
    layers: int | None = None,
) -> Task:
    """Return a language model and a text file as blocks of tokens. All rare tokens become the last one.

    Args:
        scratch: take a tiny untrained GPT-2 instead of the pretrained model.
        width: that GPT-2's.
        layers: keep only so many of the pretrained model's first layers.
    """
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    ids = torch.tensor(tokenizer(path.read_text(encoding="utf-8-sig"))["input_ids"])
    check_length(path, len(ids) // BLOCK, held_out + needed)
    counts = ids.bincount(minlength=vocabulary)
    kept = counts.argsort(descending=True, stable=True)[:vocabulary]
    renumbered = torch.full_like(counts, vocabulary - 1).scatter_(0, kept, torch.arange(vocabulary))
    rows = dict.fromkeys(("input_ids", "labels"), renumbered[ids].unfold(0, BLOCK, BLOCK))
    if scratch:
        torch.manual_seed(0)
        config = transformers.GPT2Config(
            vocab_size=vocabulary, n_positions=BLOCK, n_embd=width, n_layer=2, n_head=2, bos_token_id=0,
            eos_token_id=0, activation_function="gelu_pytorch_tanh",
        )  # fmt: skip
        model = transformers.GPT2LMHeadModel(config)
    else:
        config = transformers.AutoConfig.from_pretrained(name)
        if layers:
            config.num_hidden_layers = layers
        model = transformers.AutoModelForCausalLM.from_pretrained(name, config=config, dtype=torch.float32)
        cut_vocabulary(model, kept)
    test = select(rows, slice(held_out))
    return Task(model, select(rows, slice(held_out, None)), lambda own: {"loss": compute_loss(own, test)})


def add_adapter(task: Task, rank: int) -> Task:
    """Return the task with a frozen model, and LoRA on all its linear layers."""
    from peft import LoraConfig, get_peft_model

    torch.manual_seed(0)
    adapter = LoraConfig(r=rank, lora_alpha=rank, target_modules="all-linear")
    return task._replace(model=get_peft_model(task.model, adapter))


def load_classification_task(name: str, path: Path, needed: int) -> Task:
    """Return a pretrained model with a new head, which must tell whether a text's tokens were shuffled."""
    causal = load_causal_task(name, path, needed + TEST_TEXTS)
    torch.manual_seed(0)
    model = transformers.AutoModelForSequenceClassification.from_pretrained(name, dtype=torch.float32)
    model.set_input_embeddings(causal.model.get_input_embeddings())
    model.config.pad_token_id = -1  # no text is padded, so the head reads the last token
    texts = causal.rows["input_ids"][: needed + TEST_TEXTS, :TEXT_TOKENS]
    labels = torch.randint(2, (len(texts),))
    shuffled = texts.gather(1, torch.rand(texts.shape).argsort(1))
    rows = {"input_ids": torch.where(labels[:, None] == 1, shuffled, texts), "labels": labels}
    test = select(rows, slice(TEST_TEXTS))
    return Task(model, select(rows, slice(TEST_TEXTS, None)), lambda own: score_classifier(own, test))


@torch.no_grad()
def score_classifier(model: Any, rows: Rows) -> dict[str, float]:
    """Return the loss and the accuracy. An overconfident model is often right, and yet has a high loss."""
    output = model(**rows)
    is_right = output.logits.argmax(1) == rows["labels"]
    return {"loss": float(output.loss), "accuracy": float(is_right.float().mean())}


class Recommender(torch.nn.Module):
    """Two embedding tables and an L1 loss. A row has a bias, and then factors."""

    def __init__(self, scales: Tensor) -> None:
        super().__init__()
        self.users = torch.nn.Parameter(scales * torch.randn(USERS, len(scales)))
        self.items = torch.nn.Parameter(scales * torch.randn(ITEMS, len(scales)))

    def rate(self, user: Tensor, item: Tensor) -> Tensor:
        users = self.users[user]
        items = self.items[item]
        return users[:, 0] + items[:, 0] + (users[:, 1:] * items[:, 1:]).sum(1)

    def forward(self, user: Tensor, item: Tensor, labels: Tensor, **_: Any) -> SimpleNamespace:
        return SimpleNamespace(loss=torch.nn.functional.l1_loss(self.rate(user, item), labels))


@torch.no_grad()
def make_recommendation_task(needed: int) -> Task:
    """Return a new recommender, and the noisy ratings of another."""
    torch.manual_seed(0)
    teacher = Recommender(torch.tensor([0.5, 0.2, 0.2, 0.2, 0.2]))
    count = needed + TEST_RATINGS
    rows = {"user": torch.randint(USERS, (count,)), "item": torch.randint(ITEMS, (count,))}
    rows["labels"] = teacher.rate(**rows) + 0.2 * torch.randn(count)
    test = select(rows, slice(TEST_RATINGS))
    model = Recommender(torch.full((5,), 0.1))
    return Task(model, select(rows, slice(TEST_RATINGS, None)), lambda own: {"loss": compute_loss(own, test)})


def load_translation_task(name: str, path: Path, needed: int) -> Task:
    """Return a T5 and a file's short English-German pairs. The vocabulary is cut to their tokens."""
    tokenizer, needed = transformers.AutoTokenizer.from_pretrained(name), TEST_PAIRS + needed
    pairs = load_pairs("en", "de", train=path, limit=8 * needed)["train"][:]
    sides = [f"translate English to German: {text}" for text in pairs["source"]], pairs["target"]
    padding = {"padding": "max_length", "truncation": True, "max_length": LONGEST_SENTENCE + 1}
    ids = torch.tensor([tokenizer(texts, **padding)["input_ids"] for texts in sides])
    short = (ids[:, :, -1] == tokenizer.pad_token_id).all(0).nonzero().flatten()[:needed]
    check_length(path, len(short), needed)
    # Sorted, so padding and the end of a sentence keep their ids, 0 and 1.
    kept, (sources, targets) = ids[:, short, :-1].unique(return_inverse=True)
    rows = {
        "input_ids": sources,
        "attention_mask": sources.sign(),
        "labels": targets.where(targets > 0, IGNORED),
    }
    test, references = select(rows, slice(TEST_PAIRS)), [sides[1][k] for k in short[:TEST_PAIRS]]

    def evaluate(model: Any) -> dict[str, float]:
        translations = []
        for batch in split(test, 64):
            del batch["labels"]
            generated = model.generate(**batch, max_new_tokens=LONGEST_SENTENCE)
            translations += tokenizer.batch_decode(kept[generated], skip_special_tokens=True)
        return {"loss": compute_loss(model, test), "BLEU": bleu(translations, references).score}

    model = cut_vocabulary(transformers.AutoModelForSeq2SeqLM.from_pretrained(name), kept)
    return Task(model, select(rows, slice(TEST_PAIRS, None)), evaluate)
