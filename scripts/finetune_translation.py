"""Fine-tune a translation model, or train the paper's transformer, with gossip or with All-Reduce.

    accelerate launch --config_file accelerate_configs/decentralized_aer.yaml \\
        scripts/finetune_translation.py --source_lang en --target_lang de --optim accumadam \\
        --train_file train.jsonl --validation_file valid.jsonl --test_file test.jsonl --output_dir runs/en-de
    ... --model google-t5/t5-small                              # instead of a model from scratch
    ... --recipe scripts/recipes/transformer_base_paper.yaml    # the paper's run on wmt/wmt14
    ... --recipe scripts/recipes/transformer_big_paper.yaml     # and its English-French run

All flags of transformers' Seq2SeqTrainingArguments and of our own are taken too; the baseline is
--topology allreduce --optim adam. Writes checkpoints, the consensus model, predictions.txt (one sentence a
line; sacrebleu scores it against references.txt), metrics.jsonl and summary.json into --output_dir.
"""

from __future__ import annotations

import logging
import math
import os
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import datasets
import torch
from rich.console import Console
from transformers import DataCollatorForSeq2Seq, IntervalStrategy, set_seed
from transformers.utils.import_utils import is_torch_tf32_available

from hf_decentral import DecentralizedSeq2SeqTrainingArguments
from hf_decentral.errors import SettingsError, exit_without_traceback
from hf_decentral.tools.experiments import (
    RESUME_LATEST,
    RESUME_VARIABLE,
    SCORES,
    TRAINER_PREFIX,
    CheckpointDir,
    MetricsLogCallback,
    TranslationScorer,
    TranslationTrainer,
    check_minimums,
    describe_preparation,
    gather,
    identity,
    is_quantized,
    keep_freed_memory,
    kept_flags,
    lacks_averaged_weights,
    make_unsupported_error,
    option,
    parse_flags_and_recipe,
    pin_to_one_core,
    read_pairs,
    resolve_training_settings,
    should_use_cpu,
    step_timing,
    tables,
    to_jsonable,
    tune_ddp,
    wait_for_data_preparation,
    warn_once,
    write_json,
)
from hf_decentral.tools.text import (
    VALIDATION_STRIDE,
    average_checkpoints,
    build_transformer,
    get_language_id,
    get_task_prefix,
    load_or_train_joint_bpe,
    load_seq2seq_model_and_tokenizer,
    read_attention_ffn_dropout,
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
class Settings(DecentralizedSeq2SeqTrainingArguments):
    """The script's flags. Each may also be set in the --recipe; the command line takes precedence."""

    default_horizon = "windows"  # as published

    recipe: str | None = option("YAML file with defaults for all other flags.")
    former_recipe: str | None = option(
        "Set by a recipe that has changed: the bundled one that older runs keep."
    )
    source_lang: str = option("Language of the source, as the data names it.", "en")
    target_lang: str = option("Language of the target; it also chooses BLEU's tokenizer.", "de")
    train_file: str | None = option("Pairs to train on: JSON, JSONL, CSV, TSV or Parquet.")
    validation_file: str | None = option("Pairs to validate on.")
    test_file: str | None = option("Pairs to translate and score at the end.")
    dataset_name: str | None = option(
        "Hub id, or a folder of train, valid and test files; default: a small set."
    )
    dataset_config_name: str | None = option("Its configuration, as de-en of wmt/wmt14.")
    dataset_revision: str | None = option(
        "Commit, branch or tag on the Hub; default: the latest, which the run then keeps."
    )
    source_column: str | None = option("Name or number of the source column, if not named as its language.")
    target_column: str | None = option("Column of the target.")
    max_samples: int | None = option("Maximum pairs of each split.")
    max_eval_samples: int | None = option("Maximum pairs to validate on.")
    max_predict_samples: int | None = option("Maximum pairs to translate and score.")
    eval_only: bool = option("Validate, translate and score without training, as does --max_steps 0.", False)
    prepare_only: bool = option("Download the model and tokenize the data into the cache, then exit.", False)
    time_only: bool = option("Only time --max_steps steps: no validation, checkpoints or scores.", False)
    one_core: bool = option("Without GPUs, keep each worker on one core, for a fair comparison.", False)
    model: str | None = option("Checkpoint to fine-tune: Marian, T5, mBART ... by name or folder.")
    size: str = option("Transformer to train from scratch: tiny, small, base or big.", "small")
    dropout: float | None = option("Dropout of that transformer; default: that of its size.")
    inner_dropout: float | None = option(
        "Its dropout in attention and feed-forward layers; default: --dropout, or a resumed run's own."
    )
    vocabulary_size: int = option("Tokens of the BPE that both languages share.", 32_000)
    prefix: str | None = option("Put before each source, as T5 needs; default: from the model's config.")
    max_source_length: int = option("Maximum tokens of a source; longer ones are truncated.", 128)
    max_target_length: int = option("Maximum tokens of a target; longer ones are truncated.", 128)
    max_tokens: int = mode_option(
        "max_tokens", "Tokens of a step over all workers: longer side, with padding."
    )
    mixed_lengths: bool = option("In a step, each worker draws its own sentence length.", True)
    fused: bool = option("Under All-Reduce, use the fused kernel of adam or adamw.", True)
    paper_protocol: bool = option(
        "As the paper: validate on held-out training pairs (or --validation_file), with label smoothing; "
        "search with GNMT's length penalty, up to the source's length plus 50; add tokenized scores; "
        "give plain gossip buckets of 25 MB.",
        False,
    )
    validation_stride: int = option(
        "With --paper_protocol, hold out one training pair in this many.", VALIDATION_STRIDE
    )
    score_during_training: bool = option(
        "At each validation, also add the test pairs' BLEU and METEOR to metrics.jsonl.", False
    )
    length_penalty: float = option("Length penalty of beam search; above 0 favours long translations.", 0.6)
    average_last: int = option("Average the weights of the last N checkpoints before translating.", 0)
    wordnet: str | None = option("Folder or zip of WordNet, for METEOR; default: where nltk looks.")
    cache_dir: str | None = option("Where vocabularies are kept; default: in the Hugging Face cache.")
    learning_rate: float = mode_option("learning_rate", "Highest learning rate.")
    lr_scheduler_type: str = mode_option("lr_scheduler_type", "Schedule of the learning rate.")
    warmup_steps: float = mode_option("warmup_steps", "Steps of warm-up; below 1, a share of the run.")
    label_smoothing_factor: float = mode_option(
        "label_smoothing_factor", "Label smoothing, in validation too with --paper_protocol."
    )
    adam_epsilon: float = mode_option("adam_epsilon", "Epsilon of Adam.")
    logging_nan_inf_filter: bool = option(
        "Hide losses that are not finite from the log. The host then waits for the GPU in each step.", False
    )
    generation_num_beams: int = option("Number of beams in beam search.", 4)

    def __post_init__(self) -> None:
        if self.time_only:
            step_timing.adjust_settings(self)
        for name, (scratch, pretrained) in DEFAULTS.items():
            if getattr(self, name) is None:
                setattr(self, name, scratch if self.model is None else pretrained)
        self.eval_only |= self.max_steps == 0
        if self.tf32 and not is_torch_tf32_available():  # the Trainer would refuse the paper's recipes
            warn_once("--tf32 is not used: it needs a GPU of the Ampere generation or newer.")
            self.tf32 = False
        # Before the process group starts, whose threads must stay on that core too.
        if self.one_core and (self.use_cpu or should_use_cpu(self.ddp_backend)):
            pin_to_one_core()
            torch.set_num_threads(1)
            keep_freed_memory(2**30)  # or page faults take a tenth of a small model's step
        super().__post_init__()


def check_settings(s: Settings) -> None:
    """Reject invalid settings before anything is downloaded."""
    counts = ("max_samples", "max_tokens", "vocabulary_size", "max_source_length", "max_target_length")
    check_minimums(s, 1, (*counts, "generation_num_beams", "max_eval_samples", "max_predict_samples"))
    check_minimums(s, 2, ("validation_stride",))
    check_minimums(s, 0, ("average_last", "learning_rate", "weight_decay"))
    if s.eval_only and (s.resume_from_checkpoint or (Path(s.output_dir) / "config.json").exists()):
        raise SettingsError(
            "--eval_only was given with the checkpoint or the --output_dir of a training run",
            "it scores --model, and would overwrite that run's results",
            "give the run's folder as --model, and a new --output_dir",
        )
    if resolve_training_settings(s).lighthouse:
        raise make_unsupported_error(
            "finetune_translation.py", "its batches by tokens are planned for fixed workers"
        )


def adopt_resume_variable(s: Settings) -> None:
    """Take the checkpoint that any machine's environment names, as the Trainer will. Collective."""
    requested = os.environ.get(RESUME_VARIABLE)
    asked = gather(requested) if s.world_size > 1 else [requested]
    s.resume_from_checkpoint = next(filter(None, asked), s.resume_from_checkpoint)


def find_resumed_checkpoint(s: Settings) -> Path | None:
    """Return the checkpoint from which the run resumes, if any."""
    resumed = s.resume_from_checkpoint
    if resumed and resumed in RESUME_LATEST:
        return CheckpointDir(s.output_dir, TRAINER_PREFIX).find_latest()
    return Path(resumed) if resumed else None


def choose_inner_dropout(s: Settings) -> float | None:
    """Return the flag, or else the resumed run's value: older checkpoints were trained with 0."""
    resumed = find_resumed_checkpoint(s)
    return read_attention_ffn_dropout(resumed) if resumed and s.inner_dropout is None else s.inner_dropout


def load_model_and_data(s: Settings) -> tuple[Any, Any, dict[str, Any]]:
    """Return the model, its tokenizer, and each split as text and as tokens. Not collective."""
    set_seed(s.seed)
    pairs = read_pairs(s)
    if s.model is None:
        tokenizer = load_or_train_joint_bpe(pairs["train"], s.vocabulary_size, s.cache_dir)
        positions = max(s.max_source_length, s.max_target_length)
        inner = choose_inner_dropout(s)
        model = build_transformer(
            s.size, tokenizer, dropout=s.dropout, max_positions=positions, inner_dropout=inner
        )
        s.inner_dropout = model.config.attention_dropout
    else:
        model, tokenizer = load_seq2seq_model_and_tokenizer(s.model)
    longest = getattr(model.config, "max_position_embeddings", None) or math.inf
    limits = {
        f"max_{side}_length": min(getattr(s, f"max_{side}_length"), longest) for side in ("source", "target")
    }
    s.prefix = get_task_prefix(model.config, s.source_lang, s.target_lang, s.prefix)
    languages = {"source_lang": s.source_lang, "target_lang": s.target_lang, "prefix": s.prefix}
    encoded = {name: tokenize_pairs(split, tokenizer, **limits, **languages) for name, split in pairs.items()}
    if s.generation_num_beams > 1:
        beams = {"num_beams": s.generation_num_beams, "length_penalty": s.length_penalty}
        model.generation_config.update(**beams, early_stopping=True)
    language = get_language_id(tokenizer, s.target_lang)
    if language is not None:
        model.generation_config.forced_bos_token_id = language
    s.generation_max_length = s.generation_max_length or int(limits["max_target_length"])
    return model, tokenizer, {name: (pairs[name], encoded[name]) for name in pairs}


def tune_all_reduce(trainer: TranslationTrainer) -> None:
    """Give All-Reduce its fastest settings, except where flags ask for others."""
    s, plugin = trainer.args, trainer.plugin
    find_unused = s.ddp_find_unused_parameters
    may_skip = s.model and trainer.model.config.model_type != "t5"  # layers or experts
    if find_unused is None and may_skip:
        find_unused = trainer.accelerator.ddp_handler.find_unused_parameters
    # The baselines are torch's own DDP, unless the run needs what this package's reducer adds.
    shares_batches = plugin.settings.same_batch or plugin.settings.balance != "equal"
    trainer.uses_torch_reducer = not (may_skip or shares_batches or is_quantized(plugin.averaging))
    tune_ddp(trainer.accelerator, bool(find_unused), bool(s.ddp_broadcast_buffers))
    if s.fused and s.optim in ("adam", "adamw") and not s.optim_args:
        s.optim_args = "fused=True"


def build_trainer(s: Settings) -> tuple[TranslationTrainer, dict[str, Any], MetricsLogCallback]:
    """Return the Trainer, the splits, and the callback that logs and times the steps."""
    with wait_for_data_preparation(resolve_training_settings(s).comm_timeout):  # hosts may finish hours apart
        model, tokenizer, data = load_model_and_data(s)
    encoded = {name: tokens for name, (_, tokens) in data.items()}
    if s.time_only:
        encoded["train"] = step_timing.enlarge_workload(model, encoded["train"], s)
    if "validation" not in data and s.eval_strategy != "no" and not s.load_best_model_at_end:
        s.eval_strategy = IntervalStrategy.NO
        if s.process_index == 0:
            logging.warning("no validation pairs, so no validation loss; give --validation_file")
    if s.score_during_training and s.eval_strategy == "no" and not s.eval_only:
        warn_once("--score_during_training is not used: it needs validations; see --eval_strategy.")
    trainer = TranslationTrainer(
        model,
        s,
        DataCollatorForSeq2Seq(tokenizer, model=model),
        train_dataset=encoded.get("train"),
        eval_dataset=encoded.get("validation"),
        processing_class=tokenizer,
    )
    # These models' own loss is the mean over a batch's tokens, whatever count they are given. With a count,
    # the stock Trainer would multiply it by the number of workers.
    trainer.model_accepts_loss_kwargs = False
    if "test" in data:
        trainer.scorer = TranslationScorer(trainer, *data["test"])
    if not trainer.plugin.gossips:
        tune_all_reduce(trainer)
    trainer.add_callback(kept_flags.KeptFlags)
    timer = MetricsLogCallback(trainer.plugin, counts_network_bytes=True)
    trainer.add_callback(timer)
    return trainer, data, timer


def load_checkpoint_average(trainer: TranslationTrainer, number: int) -> None:
    """Load the mean of the last ``number`` checkpoints' weights into the model."""
    saved = CheckpointDir(trainer.args.output_dir, TRAINER_PREFIX).list_complete_checkpoints()
    last = trainer.state.global_step  # a higher step is of another run in the same folder
    steps = [step for step, folder in saved.items() if step <= last and not lacks_averaged_weights(folder)]
    steps = steps[-number:]
    if steps and steps[0] < last / 2:
        warn_once(
            f"--average_last {number} goes back to step {steps[0]:,} of {last:,}, which may lower the "
            "scores. Average fewer checkpoints, or train with a smaller --save_steps."
        )
    trainer.model.load_state_dict(average_checkpoints([saved[step] for step in steps]), strict=False)


def summarize_training(
    trainer: TranslationTrainer, data: dict[str, Any], timer: MetricsLogCallback
) -> dict[str, Any]:
    """Return the training's entries for summary.json. Collective."""
    s, plugin = trainer.args, trainer.plugin
    steps, meter = trainer.state.global_step, timer.meter
    tokens = trainer.count_target_tokens() if steps else 0
    inner = f", inner dropout {s.inner_dropout:g}" if s.inner_dropout and not s.model else ""
    return {
        "task": "translation",
        "topology": plugin.topology,
        "averaging": plugin.averaging,
        "optim": str(getattr(s.optim, "value", s.optim)),
        "workers": plugin.workers,
        "steps": steps,
        "tokens": tokens,
        "step_seconds": meter.step_seconds or meter.get_time_and_byte_totals()["seconds"] / max(1, steps),
        **meter.get_time_and_byte_totals(),
        # torch's own All-Reduce does not measure waiting.
        **(
            {}
            if plugin.gossips or meter.get_time_and_byte_totals()["waited_seconds"]
            else {"waited_seconds": None}
        ),
        "tokens_per_second": tokens / max(1, steps) * meter.steps_per_second,
        "parameters": sum(p.numel() for p in trainer.model.parameters()),
        "identity": {
            "model": identity.describe_model(trainer.model) + inner,
            "tokenizer": identity.describe_tokenizer(trainer.processing_class),
            "data": identity.describe_translation_data({name: text for name, (text, _) in data.items()}),
        },
        "settings": s.to_dict(),  # tokens of the hub are hidden
    }


def compute_final_loss(trainer: TranslationTrainer) -> float:
    """Return the final model's validation loss, evaluating only if the last step has not."""
    s, state = trainer.args, trainer.state
    known = {line["step"]: line["eval_loss"] for line in state.log_history if "eval_loss" in line}
    if state.global_step in known and not (s.average_last or s.load_best_model_at_end):
        return float(known[state.global_step])
    s.predict_with_generate = False
    return float(trainer.evaluate()["eval_loss"])


def save_results(trainer: TranslationTrainer, data: dict[str, Any], timer: MetricsLogCallback) -> None:
    """Validate, translate and save. All workers must call it; worker 0 writes the files."""
    s, about = trainer.args, summarize_training(trainer, data, timer)
    if s.time_only:
        step_timing.save_summary(trainer, about)
        return
    if not s.eval_only:
        if s.average_last:
            load_checkpoint_average(trainer, s.average_last)
        trainer.save_model()
    if "validation" in data:
        about["val_loss"] = compute_final_loss(trainer)
    predictions = trainer.scorer.translate() if trainer.scorer else []
    if not trainer.is_world_process_zero():
        return
    folder = Path(s.output_dir)
    if trainer.scorer:
        about |= trainer.scorer.save_and_score(predictions, folder)
        if about["meteor"] is None:
            print("METEOR is left out: no WordNet found; give --wordnet, or set NLTK_DATA")
    write_json(folder / "summary.json", to_jsonable(about))
    print_results(about)


def print_results(about: dict[str, Any]) -> None:
    """Print the scores, the validation loss and, after a training, its size and speed."""
    names = [*SCORES, "val_loss", *(("steps", "tokens", "step_seconds") if about["steps"] else ())]
    rows = []
    for name in names:
        if about.get(name) is not None:
            row = tables.ROWS[name]
            rows.append((row.heading, format(about[name] * row.scale, row.format)))
    Console().print(tables.build_table(("", "result"), rows))
    if "bleu_signature" in about:
        print(f"BLEU's signature: {about['bleu_signature']}")


def restore_settings(s: Settings, arguments: list[str]) -> Settings:
    """Return the settings with which a resumed run began; those of a new run stay as they are. Collective."""
    adopt_resume_variable(s)
    resumed = find_resumed_checkpoint(s)
    record = resumed / "trainer_state.json" if resumed else None
    if recipe := kept_flags.find_former_recipe(s, record):
        # Parsing the newer recipe has turned TF32 on for the process.
        s = parse_flags_and_recipe(Settings, ["--tf32=false", *arguments, f"--recipe={recipe}"])
        adopt_resume_variable(s)
    kept_flags.restore_kept_flags(s, record)
    kept_flags.pin_dataset_revision(s, "dataset_name", record)
    kept_flags.choose_bucket_size(s, resolve_training_settings(s), record)
    return s


def main(arguments: list[str]) -> None:
    s = parse_flags_and_recipe(
        Settings, arguments, "Train a translation model, with gossip or with All-Reduce."
    )
    check_settings(s)
    logging.basicConfig(format="%(message)s")
    logging.getLogger("hf_decentral").setLevel(logging.INFO)  # for the start line and the closing report
    if s.process_index > 0:  # all read the same pairs: only one logs them
        logging.getLogger("hf_decentral.tools.text").setLevel(logging.ERROR)
        datasets.disable_progress_bars()
    s = restore_settings(s, arguments)
    if s.prepare_only:
        *_, data = load_model_and_data(s)
        pairs = identity.describe_translation_data({key: text for key, (text, _) in data.items()})
        print(describe_preparation(pairs, s.dataset_revision))
        return
    trainer, data, timer = build_trainer(s)
    if s.eval_only:
        timer.begin(s, trainer.state)
    else:
        trainer.train(resume_from_checkpoint=s.resume_from_checkpoint)
    save_results(trainer, data, timer)
    trainer.accelerator.wait_for_everyone()
    trainer.accelerator.end_training()  # no worker leaves while another still needs its connections


if __name__ == "__main__":
    with exit_without_traceback():
        main(sys.argv[1:])
