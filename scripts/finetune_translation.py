"""Fine-tune a translation model, or train the paper's transformer, with gossip or with All-Reduce.

    accelerate launch --config_file accelerate_configs/decentralized_aer.yaml \\
        scripts/finetune_translation.py --source_lang en --target_lang de --optim accumadam \\
        --train_file train.jsonl --validation_file valid.jsonl --test_file test.jsonl --output_dir runs/en-de
    ... --model google-t5/t5-small                              # instead of a model from scratch
    ... --recipe scripts/recipes/transformer_base_paper.yaml    # the paper's run on wmt/wmt14

It also takes all flags of Seq2SeqTrainingArguments; the baseline is --topology allreduce --optim adam. It
writes checkpoints, the final model, predictions.txt, metrics.jsonl and summary.json into --output_dir.
To try your own model, loss, batches or schedule, copy this file and edit load_model or TranslationTrainer.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from typing import Any

import evaluate
import torch
from torch.nn.functional import cross_entropy
from transformers import DataCollatorForSeq2Seq, get_scheduler, set_seed

from hf_decentral.errors import exit_without_traceback
from hf_decentral.tools.experiments import (
    BaseTranslationTrainer,
    MixedLengthBatchSampler,
    TranslationFlags,
    TranslationHarness,
    option,
    read_pairs,
)
from hf_decentral.tools.text import (
    BleuMetric,
    MeteorMetric,
    TokenBudgetBatchSampler,
    build_transformer,
    check_tokenizer_knows_pairs,
    find_target_prefix,
    get_task_prefix,
    get_token_counts,
    load_or_train_joint_bpe,
    load_seq2seq_model_and_tokenizer,
    set_generation_language,
    tokenize_pairs,
)

# Defaults from scratch (the paper's), and with --model.
DEFAULTS = {
    "learning_rate": (7e-4, 5e-5),
    "lr_scheduler_type": ("inverse_sqrt", "linear"),
    "warmup_steps": (4000, 0.06),
    "label_smoothing_factor": (0.1, 0.0),
    "adam_epsilon": (1e-9, 1e-8),
    "max_tokens": (25_000, 4096),
}


def mode_option(name: str, text: str) -> Any:
    """Declare a flag whose default depends on whether a pretrained model is fine-tuned."""
    scratch, pretrained = DEFAULTS[name]
    return option(f"{text} Default: {scratch}, with --model {pretrained}.")


@dataclass
class Settings(TranslationFlags):
    """The script's flags. Each may also be set in the --recipe; the command line takes precedence."""

    # Data
    source_lang: str | None = option("Language of the source, as en; default: from the columns' names.")
    target_lang: str | None = option("Language of the target; it chooses T5's prefix and BLEU's tokenizer.")
    train_file: str | None = option("Pairs to train on: JSON, JSONL, CSV, TSV or Parquet.")
    validation_file: str | None = option("Pairs to validate on.")
    test_file: str | None = option("Pairs to translate and score at the end.")
    hold_out: bool = option("Take missing validation and test pairs from the --max_samples pairs.", False)
    dataset_name: str | None = option(
        "Hub id, or a folder of train, valid and test files; default: a small set."
    )
    dataset_config_name: str | None = option("Its configuration, as de-en of wmt/wmt14.")
    source_column: str | None = option("Name or number of the source column, if not named as its language.")
    target_column: str | None = option("Column of the target.")
    max_samples: int | None = option("Maximum pairs of each split.")
    max_eval_samples: int | None = option("Maximum pairs to validate on.")
    max_predict_samples: int | None = option("Maximum pairs to translate and score.")
    max_source_length: int = option("Maximum tokens of a source; longer ones are truncated.", 128)
    max_target_length: int = option("Maximum tokens of a target; longer ones are truncated.", 128)
    prefix: str | None = option("Put before each source, as T5 needs; default: the model's own.")

    # Model
    model: str | None = option("Checkpoint to fine-tune: Marian, T5, mBART ... by name or folder.")
    size: str = option("Transformer to train from scratch: tiny, small, base or big.", "small")
    dropout: float | None = option("Dropout of that transformer; default: that of its size.")
    inner_dropout: float | None = option(
        "Its dropout in attention and feed-forward layers; default: --dropout, or a resumed run's own."
    )
    vocabulary_size: int = option("Tokens of the BPE that both languages share.", 32_000)
    cache_dir: str | None = option("Where vocabularies are kept; default: in the Hugging Face cache.")

    # Training
    max_tokens: int = mode_option("max_tokens", "Tokens of a step over all workers: longer side, padded.")
    mixed_lengths: bool = option("In a step, each worker draws its own sentence length.", True)
    learning_rate: float = mode_option("learning_rate", "Highest learning rate.")
    lr_scheduler_type: str = mode_option("lr_scheduler_type", "Schedule of the learning rate.")
    warmup_steps: float = mode_option("warmup_steps", "Steps of warm-up; below 1, a share of the run.")
    adam_epsilon: float = mode_option("adam_epsilon", "Epsilon of Adam.")
    label_smoothing_factor: float = mode_option(
        "label_smoothing_factor", "Label smoothing, in validation too with --paper_protocol."
    )

    # Translating
    average_last: int = option("Average the weights of the last N checkpoints before translating.", 0)
    generation_num_beams: int = option("Number of beams in beam search.", 4)
    length_penalty: float = option("Length penalty of beam search; above 0 favours long translations.", 0.6)

    def __post_init__(self) -> None:
        for name, (scratch, pretrained) in DEFAULTS.items():
            if getattr(self, name) is None:
                setattr(self, name, scratch if self.model is None else pretrained)
        super().__post_init__()


def load_model(settings: Settings, pairs: dict[str, Any]) -> tuple[Any, Any]:
    """Return the model and its tokenizer. Any encoder-decoder of transformers can take the model's place."""
    if settings.model is not None:
        return load_seq2seq_model_and_tokenizer(settings.model, as_stored=settings.model_as_stored)
    tokenizer = load_or_train_joint_bpe(pairs["train"], settings.vocabulary_size, settings.cache_dir)
    model = build_transformer(
        settings.size,
        tokenizer,
        dropout=settings.dropout,
        inner_dropout=settings.inner_dropout,
        max_positions=max(settings.max_source_length, settings.max_target_length),
    )
    return model, tokenizer


def limit_to_positions(length: int, model: Any) -> int:
    """Return ``length``, or the model's number of positions if that is smaller."""
    positions = getattr(model.config, "max_position_embeddings", None)
    return min(length, positions) if positions else length


def tokenize(settings: Settings, pairs: dict[str, Any], model: Any, tokenizer: Any) -> dict[str, Any]:
    """Return each split with the columns input_ids, attention_mask and labels."""
    if settings.model is not None and not settings.is_resumed:
        check_tokenizer_knows_pairs(pairs, tokenizer, settings.source_lang, settings.target_lang)
        if settings.prefix is None:
            first_source = next(iter(pairs.values()))[0]["source"]
            settings.prefix = find_target_prefix(tokenizer, settings.target_lang, first_source)
    prefix = get_task_prefix(model.config, settings.source_lang, settings.target_lang, settings.prefix)
    settings.prefix = prefix  # for summary.json
    tokenized = {}
    for name, split in pairs.items():
        tokenized[name] = tokenize_pairs(
            split,
            tokenizer,
            max_source_length=limit_to_positions(settings.max_source_length, model),
            max_target_length=limit_to_positions(settings.max_target_length, model),
            source_lang=settings.source_lang,
            target_lang=settings.target_lang,
            prefix=prefix,
        )
    return tokenized


def configure_generation(settings: Settings, model: Any) -> None:
    """Set up the beam search, which is saved with the model."""
    if settings.generation_num_beams > 1:
        model.generation_config.update(
            num_beams=settings.generation_num_beams,
            length_penalty=settings.length_penalty,
            early_stopping=True,
        )
    length = settings.generation_max_length or settings.max_target_length
    settings.generation_max_length = limit_to_positions(length, model)


class TranslationTrainer(BaseTranslationTrainer):
    """A Seq2SeqTrainer that gossips or uses All-Reduce, as --topology and --optim say."""

    def build_sampler(self) -> TokenBudgetBatchSampler:
        """Return this worker's batches, of pairs of similar length and up to ``batch_tokens`` tokens."""
        sampler_class = MixedLengthBatchSampler if self.args.mixed_lengths else TokenBudgetBatchSampler
        return sampler_class(
            get_token_counts(self.train_dataset),
            self.batch_tokens,  # --max_tokens, divided among the workers and the accumulated batches
            worker=self.args.process_index,
            workers=self.args.world_size,
            seed=self.args.data_seed or self.args.seed,
        )

    def compute_training_loss(self, model: Any, batch: dict[str, torch.Tensor]) -> torch.Tensor:
        """Return the mean cross-entropy of the batch's target tokens. Padding has the label -100."""
        smoothing = self.args.label_smoothing_factor
        labels = batch["labels"]
        if smoothing and "decoder_input_ids" in batch:
            del batch["labels"]  # the model would spend time on a loss of its own
        outputs = model(**batch)
        if smoothing:
            logits = outputs.logits.flatten(0, 1).float()
            loss = cross_entropy(logits, labels.flatten(), label_smoothing=smoothing)
        else:
            loss = outputs.loss
        return loss

    def build_schedule(self, optimizer: torch.optim.Optimizer, steps: int) -> Any:
        """Return the scheduler of the learning rate, for a run of this many steps."""
        return get_scheduler(
            self.args.lr_scheduler_type,
            optimizer,
            num_warmup_steps=self.args.get_warmup_steps(steps),
            num_training_steps=steps,
            scheduler_specific_kwargs=self.args.lr_scheduler_kwargs,
        )

    def compute_scores(self, predictions: list[str], references: list[str]) -> dict[str, Any]:
        """Return the scores of the test pairs' translations, for summary.json."""
        # Unlike those of evaluate.load, these metrics work offline. They use sacrebleu and nltk.
        metrics = [BleuMetric(target_lang=self.args.target_lang)]
        if self.args.has_wordnet:
            metrics.append(MeteorMetric(wordnet=self.args.wordnet))
        scores = evaluate.combine(metrics).compute(predictions=predictions, references=references)
        scores.setdefault("meteor", None)
        return scores


def main(arguments: list[str]) -> None:
    # The harness keeps the books: timing, metrics.jsonl, summary.json, and the flags of a resumed run.
    harness = TranslationHarness.from_command_line(Settings, arguments)
    settings = harness.settings
    set_seed(settings.seed)

    with harness.allow_slow_hosts():
        pairs = read_pairs(settings)  # "train", "validation" and "test", with the columns source and target
        model, tokenizer = load_model(settings, pairs)
        tokenized = tokenize(settings, pairs, model, tokenizer)
        configure_generation(settings, model)
    if settings.prepare_only:
        harness.print_preparation(pairs)
        return

    harness.prepare(model, tokenized)
    trainer = TranslationTrainer(
        model=model,
        args=settings,
        data_collator=DataCollatorForSeq2Seq(tokenizer, model=model),
        train_dataset=tokenized.get("train"),
        eval_dataset=tokenized.get("validation"),
        processing_class=tokenizer,
    )
    # This follows the Trainer, whose --generation_config would replace the result.
    set_generation_language(model, tokenizer, settings.target_lang)
    harness.attach(trainer, pairs, tokenized)

    if not settings.eval_only:
        trainer.train(resume_from_checkpoint=settings.resume_from_checkpoint)
    summary = harness.summarize_training()

    # Under gossip, every worker now holds the mean of all workers' weights.
    if not (settings.eval_only or settings.time_only):
        if settings.average_last:
            harness.average_last_checkpoints(settings.average_last)
        trainer.save_model()
    if "validation" in pairs:
        summary["val_loss"] = harness.compute_validation_loss()
    if "test" in pairs:
        summary |= harness.translate_and_score()
    harness.finish(summary)


if __name__ == "__main__":
    with exit_without_traceback():
        main(sys.argv[1:])
