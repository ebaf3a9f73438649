"""The flags that the harness of finetune_translation.py reads, their checks, and what a resumed run keeps."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from transformers.utils.import_utils import is_torch_tf32_available

from hf_decentral.errors import DecentralizedError, SettingsError
from hf_decentral.features.elastic.plugin import make_unsupported_error
from hf_decentral.job.checkpoint.directory import TRAINER_PREFIX, CheckpointDir
from hf_decentral.job.checkpoint.launcher_files import RESUME_VARIABLE
from hf_decentral.job.config.options import option
from hf_decentral.plugin.devices import should_use_cpu
from hf_decentral.sync.transport.messages import gather
from hf_decentral.tools.experiments import kept_flags, script_process, step_timing
from hf_decentral.tools.experiments.recipe import (
    ABOVE_ZERO,
    AT_LEAST_ONE,
    AT_LEAST_ZERO,
    BELOW_ONE,
    SEED,
    TIMEOUT,
    Interval,
    check_intervals,
    parse_flags_and_recipe,
)
from hf_decentral.tools.text.metrics import find_wordnet
from hf_decentral.tools.text.models import read_attention_ffn_dropout
from hf_decentral.tools.text.paper_protocol import VALIDATION_STRIDE
from hf_decentral.trainer.arguments import DecentralizedSeq2SeqTrainingArguments, resolve_training_settings
from hf_decentral.trainer.checkpoints.read.choice import RESUME_LATEST
from hf_decentral.utils.launched import is_under_our_launcher
from hf_decentral.utils.log import warn_once

_INTERVALS = {
    AT_LEAST_ZERO: "learning_rate weight_decay warmup_steps num_train_epochs neftune_noise_alpha "
    "logging_steps eval_steps eval_delay save_steps save_total_limit average_last",
    ABOVE_ZERO: "adam_epsilon embedding_scale",
    AT_LEAST_ONE: "max_tokens max_samples max_eval_samples max_predict_samples eval_accumulation_steps "
    "torch_empty_cache_steps powersgd_rank",
    BELOW_ONE: "adam_beta1 adam_beta2 label_smoothing_factor dropout inner_dropout",
    SEED: "seed data_seed",
    TIMEOUT: "ddp_timeout comm_timeout join_timeout",
    Interval(-1): "max_steps",  # the Trainer's default, for --num_train_epochs
    Interval(2): "validation_stride",
    Interval(-math.inf, math.inf): "max_grad_norm",  # the Trainer does not clip at 0 or less
    Interval(-10, 10): "length_penalty",
    Interval(0, 1_000): "dataloader_num_workers",
    Interval(1, 1_000): "generation_num_beams dataloader_prefetch_factor",
    Interval(2, 65_536): "max_source_length max_target_length generation_max_length",
    Interval(1, 1_000_000): "vocabulary_size gradient_accumulation_steps per_device_train_batch_size "
    "per_device_eval_batch_size ddp_bucket_cap_mb",
}


@dataclass
class TranslationFlags(DecentralizedSeq2SeqTrainingArguments):
    """The base of the translation script's flags: those of the Trainer, and those of the harness.

    The harness's flags choose a recipe (``recipe``), a kind of run (``eval_only``, ``prepare_only``,
    ``time_only``), and the conditions of a fair comparison (``paper_protocol``, ``one_core``, ``fused``). The
    script's ``--help`` explains each.
    """

    # These are no flags. `restore_settings` changes them for a resumed run.
    is_resumed = False
    model_as_stored = False

    recipe: str | None = option("YAML file with defaults for all other flags.")
    former_recipe: str | None = option(
        "Set by a recipe that has changed: the bundled one that older runs keep."
    )
    eval_only: bool = option("Validate, translate and score without training, as does --max_steps 0.", False)
    prepare_only: bool = option("Download the model and tokenize the data into the cache, then exit.", False)
    time_only: bool = option("Only time --max_steps steps: no validation, checkpoints or scores.", False)
    one_core: bool = option("Without GPUs, keep each worker on one core, for a fair comparison.", False)
    fused: bool = option("Under All-Reduce, use the fused kernel of adam or adamw.", True)
    powersgd_rank: int | None = option("Under All-Reduce, use torch's PowerSGD hook with this rank.")
    dataset_revision: str | None = option(
        "Commit, branch or tag on the Hub; default: the latest, which the run then keeps."
    )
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
    wordnet: str | None = option("Folder or zip of WordNet, for METEOR; default: where nltk looks.")
    logging_nan_inf_filter: bool = option(
        "Hide losses that are not finite from the log. The host then waits for the GPU in each step.", False
    )

    @property
    def keeps_papers_topology(self) -> bool:
        """Whether AccumAdam gossips on ``aer`` by default on several machines too, as the recipes assume."""
        return not is_under_our_launcher()

    def __post_init__(self) -> None:
        check_intervals(self, _INTERVALS)
        if isinstance(self.generation_config, Path):  # summary.json could not hold it
            self.generation_config = str(self.generation_config)
        if self.time_only:
            step_timing.adjust_settings(self)
        if self.max_steps == 0 or (self.max_steps < 0 and self.num_train_epochs == 0):
            self.eval_only = True
        if self.tf32 and not is_torch_tf32_available():  # the Trainer would refuse the paper's recipes
            warn_once("--tf32 is not used: it needs a GPU of the Ampere generation or newer.")
            self.tf32 = False
        if self.one_core and (self.use_cpu or should_use_cpu(self.ddp_backend)):
            script_process.run_on_one_core()
        try:
            super().__post_init__()
        except DecentralizedError:
            raise
        except ValueError as error:
            raise SettingsError(
                str(error),
                "expected flags that Seq2SeqTrainingArguments accepts",
                "correct the flag or the recipe",
            ) from error

    @property
    def has_wordnet(self) -> bool:
        """Whether this machine has WordNet, which METEOR needs."""
        return find_wordnet(self.wordnet) is not None


def check_settings(settings: Any) -> None:
    """Reject invalid flags of the translation script before anything is downloaded."""
    check_intervals(settings, _INTERVALS)  # a dry run builds no TranslationFlags
    if settings.eval_only:
        holds_model = (Path(settings.output_dir) / "config.json").exists()
        if settings.resume_from_checkpoint or holds_model:
            raise SettingsError(
                "--eval_only was given with the checkpoint or the --output_dir of a training run",
                "it scores --model, and would overwrite that run's results",
                "give the run's folder as --model, and a new --output_dir",
            )
    resolved = resolve_training_settings(settings)
    script_process.check_powersgd(settings.powersgd_rank, resolved, settings.fp16)
    if resolved.lighthouse:
        raise make_unsupported_error(
            "finetune_translation.py", "its batches by tokens are planned for fixed workers"
        )


def check_checkpoints_are_kept(settings: Any) -> None:
    """Reject flags under which the checkpoints of ``--average_last`` would be missing after training."""
    number = settings.average_last
    if settings.save_strategy == "no":
        flag = "--save_strategy no"
    elif 0 < (settings.save_total_limit or 0) < number and not settings.is_resumed:
        flag = f"--save_total_limit {settings.save_total_limit}"
    else:
        return
    raise SettingsError(
        f"--average_last {number} was given with {flag}",
        f"expected the run to keep {number} checkpoints",
        "change one of the two flags",
    )


def adopt_resume_variable(settings: Any) -> None:
    """Take the checkpoint that any machine's environment names, as the Trainer will. Collective."""
    local_request = os.environ.get(RESUME_VARIABLE)
    requests = gather(local_request) if settings.world_size > 1 else [local_request]
    settings.resume_from_checkpoint = next(filter(None, requests), settings.resume_from_checkpoint)


def find_resumed_checkpoint(settings: Any) -> Path | None:
    """Return the checkpoint from which the run resumes, if any."""
    requested = settings.resume_from_checkpoint
    if not requested:
        return None
    if requested in RESUME_LATEST:
        directory = CheckpointDir(settings.output_dir, TRAINER_PREFIX, by_run=True)
        checkpoints = directory.list_complete_checkpoints().values()
        return max(checkpoints, key=directory.get_recency_key, default=directory.find_latest())
    return Path(requested)


def restore_settings(settings: Any, arguments: Sequence[str]) -> Any:
    """Return the settings with which a resumed run began; those of a new run stay as they are. Collective.

    Args:
        arguments: the command line, which is parsed again if the run began with an older recipe.
    """
    adopt_resume_variable(settings)
    checkpoint = find_resumed_checkpoint(settings)
    record = checkpoint / "trainer_state.json" if checkpoint else None
    recipe = kept_flags.find_former_recipe(settings, record)
    if recipe:
        # Parsing the newer recipe has turned TF32 on for the process.
        settings = parse_flags_and_recipe(type(settings), ["--tf32=false", *arguments, f"--recipe={recipe}"])
        adopt_resume_variable(settings)
    kept_flags.restore_kept_flags(settings, record)
    kept_flags.pin_dataset_revision(settings, "dataset_name", record)
    kept_flags.choose_bucket_size(settings, resolve_training_settings(settings), record)
    if checkpoint and settings.inner_dropout is None and settings.model is None:
        settings.inner_dropout = read_attention_ffn_dropout(checkpoint)
    return settings
