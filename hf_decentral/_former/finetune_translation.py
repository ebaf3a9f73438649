"""What finetune_translation.py and its Trainer offered up to release 0.7.0, for programs that import it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from torch.nn.functional import cross_entropy
from transformers import DataCollatorForSeq2Seq, get_scheduler, set_seed

import hf_decentral
from hf_decentral import errors
from hf_decentral.tools import experiments, text
from hf_decentral.tools.experiments import (
    translation_flags,
    translation_harness,
    translation_scores,
    translation_summary,
)
from hf_decentral.tools.experiments.trainer_log import MetricsLogCallback
from hf_decentral.tools.experiments.translation_trainer import BaseTranslationTrainer
from hf_decentral.tools.text.batches import MixedLengthBatchSampler, TokenBudgetBatchSampler


class TranslationTrainer(BaseTranslationTrainer):
    """The Trainer that copies of the released script import, with the parts that the script now defines."""

    def build_sampler(self) -> TokenBudgetBatchSampler:
        args = self.args
        kind = MixedLengthBatchSampler if args.mixed_lengths else TokenBudgetBatchSampler
        lengths = text.get_token_counts(self.train_dataset)
        seed = args.data_seed or args.seed
        return kind(lengths, self.batch_tokens, worker=args.process_index, workers=args.world_size, seed=seed)

    def compute_training_loss(self, model: Any, batch: dict[str, Any]) -> Any:
        if self.label_smoother is None:
            return model(**batch)["loss"]
        labels = batch.pop("labels").flatten()
        logits = model(**batch)["logits"].flatten(0, 1).float()
        return cross_entropy(logits, labels, label_smoothing=self.label_smoother.epsilon)

    def build_schedule(self, optimizer: Any, steps: int) -> Any:
        args = self.args
        warmup = args.get_warmup_steps(steps)
        return get_scheduler(args.lr_scheduler_type, optimizer, warmup, steps, args.lr_scheduler_kwargs)

    def compute_scores(self, predictions: Sequence[str], references: Sequence[str]) -> dict[str, Any]:
        return translation_scores.compute_scores(self.args, predictions, references)


def load_model_and_data(script: Mapping[str, Any], s: Any) -> tuple[Any, Any, dict[str, Any]]:
    """Return the model, its tokenizer, and each split as text and as tokens."""
    set_seed(s.seed)
    s.inner_dropout = translation_flags.choose_inner_dropout(s)
    pairs = script["read_pairs"](s)
    model, tokenizer = script["load_model"](s, pairs)
    if s.model is None:
        s.inner_dropout = model.config.attention_dropout
    tokenized = script["tokenize"](s, pairs, model, tokenizer)
    script["configure_generation"](s, model, tokenizer)
    return model, tokenizer, {name: (pairs[name], tokenized[name]) for name in pairs}


def build_trainer(script: Mapping[str, Any], s: Any) -> tuple[Any, dict[str, Any], MetricsLogCallback]:
    """Return the Trainer, the splits, and the callback that logs and times the steps."""
    harness = translation_harness.TranslationHarness(s)
    with harness.allow_slow_hosts():
        model, tokenizer, data = load_model_and_data(script, s)
    tokenized = {name: tokens for name, (_, tokens) in data.items()}
    harness.prepare(model, tokenized)
    trainer = script["TranslationTrainer"](
        model,
        s,
        DataCollatorForSeq2Seq(tokenizer, model=model),
        train_dataset=tokenized.get("train"),
        eval_dataset=tokenized.get("validation"),
        processing_class=tokenizer,
    )
    harness.attach(trainer, _get_pairs(data), tokenized)
    return trainer, data, harness.timer


def _get_pairs(data: Mapping[str, Any]) -> dict[str, Any]:
    return {name: pairs for name, (pairs, _) in data.items()}


def summarize_training(trainer: Any, data: dict[str, Any], timer: MetricsLogCallback) -> dict[str, Any]:
    """Return the training's entries for summary.json. Collective."""
    return translation_summary.summarize_training(trainer, _get_pairs(data), timer.meter)


def save_results(trainer: Any, data: dict[str, Any], timer: MetricsLogCallback) -> None:
    """Validate, translate and save. Collective."""
    args = trainer.args
    summary = summarize_training(trainer, data, timer)
    if not (args.eval_only or args.time_only):
        if args.average_last:
            translation_harness.load_checkpoint_average(trainer, args.average_last)
        trainer.save_model()
    if "validation" in data:
        summary["val_loss"] = translation_harness.compute_final_loss(trainer)
    summary |= translation_harness.translate_and_score(trainer)
    translation_harness.write_summary(trainer, summary, _get_pairs(data))


def find_name(script: Mapping[str, Any], name: str) -> Any:
    """Return a function that the script used to define, or a name that it used to import from the package.

    Args:
        script: the script's globals, so that an edited copy's own model and Trainer are used.
    """
    adapters = {
        "load_model_and_data": partial(load_model_and_data, script),
        "build_trainer": partial(build_trainer, script),
        "summarize_training": summarize_training,
        "save_results": save_results,
    }
    if name in adapters:
        return adapters[name]
    homes = (translation_flags, translation_harness, translation_summary, experiments, text, errors)
    if not name.startswith("_"):
        for home in (*homes, hf_decentral):
            if hasattr(home, name):
                return getattr(home, name)
    raise AttributeError(f"module {script['__name__']!r} has no attribute {name!r}")
