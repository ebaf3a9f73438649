"""The flags of the pretraining harness, and the checks of all flags of ``scripts/pretrain_gpt2.py``.

Users' copies of that script import this module, so a changed name or default reaches them too.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable
from dataclasses import dataclass
from fractions import Fraction
from pathlib import Path
from typing import Any

from accelerate.utils import PrecisionType

from hf_decentral.errors import out_of_range_error, unknown_name_error
from hf_decentral.job.config.options import option
from hf_decentral.job.config.settings import SettingFlags
from hf_decentral.optimizers.table import get_optimizer_entry
from hf_decentral.tools.experiments.recipe import check_minimums
from hf_decentral.tools.experiments.results import read_run

_AT_LEAST_ONE = (
    *("n_layer", "n_head", "n_embd", "block_size"),
    *("max_steps", "batch_size", "gradient_accumulation_steps", "log_every", "global_batch_size"),
)
_AT_LEAST_ZERO = (
    *("warmup_steps", "eval_every", "eval_contexts", "save_every", "average_every"),
    *("lr", "min_lr", "weight_decay", "seed"),
)
_BELOW_ONE = ("beta1", "beta2", "dropout")
_ABOVE_ZERO = ("max_seconds", "embedding_scale", "step_scale")


@dataclass
class PretrainingFlags(SettingFlags):  # type: ignore[misc]
    """The flags of :class:`PretrainingHarness`: a run's output, logging, checkpoints and time limit.

    A script adds those of its data, model and optimizer in a subclass. Every setting of the plugin, such as
    ``--topology``, is a flag too.
    """

    recipe: str | None = option("YAML file with defaults for all other flags.")
    output_dir: str = option("Folder for metrics, checkpoints and the model.", "runs/pretrain_gpt2")
    prepare_only: bool = option("Download and tokenize the data into the cache, then exit.", False)
    dataset_revision: str | None = option(
        "Commit, branch or tag on the Hub; default: the latest, which the run then keeps."
    )
    paper_protocol: bool = option(
        "Draw validation documents and contexts' offsets at random; give plain gossip buckets of 25 MB.",
        False,
    )
    average_every: int = option("With gossip, steps between exact means of all workers; 0: none.", 0)
    max_seconds: float | None = option("Train this long: --max_steps and --eval_every are scaled to fit.")
    assumed_link: str = option("Bandwidth, as 50mbit, at which sent bytes use up --max_seconds.", "none")
    one_core: bool = option("Without GPUs, keep each worker on one core, for a fair comparison.", False)
    baseline: str | None = option("Folder of a finished run: the summary says when its loss was reached.")
    log_every: int = option("Steps between lines of metrics.jsonl.", 10)
    eval_every: int = option("Steps between validations of the consensus; 0: only at the end.", 100)
    save_every: int = option("Steps between checkpoints; 0: only after SIGTERM or Ctrl-C.", 0)
    resume: bool = option("Resume from the last complete checkpoint in --output_dir.", False)
    auto_resume: bool = option("Resume if there is a checkpoint, else start; for jobs that restart.", False)
    report_to: str = option("Comma-separated Accelerate trackers: tensorboard, wandb; or none.", "none")


def select_flags(settings: object, names: Iterable[str]) -> dict[str, Any]:
    """Return the values of the named flags, without those that a copy of the script has removed."""
    return {name: getattr(settings, name) for name in names if hasattr(settings, name)}


def check_pretraining_flags(settings: Any) -> None:
    """Reject invalid flags before the data is downloaded and tokenized."""
    _check_ranges(settings)
    if hasattr(settings, "n_embd") and settings.n_embd % getattr(settings, "n_head", 1):
        expected = f"a multiple of --n_head {settings.n_head}"
        raise out_of_range_error("--n_embd", settings.n_embd, expected, "change one of them")
    precision = getattr(settings, "mixed_precision", None)
    if precision is not None and precision not in PrecisionType.list():
        raise unknown_name_error("--mixed_precision", precision, PrecisionType.list())
    if settings.prepare_only and getattr(settings, "streaming", False):
        raise out_of_range_error(
            "--streaming", True, "tokens that --prepare_only can store", "leave one of them out"
        )
    if settings.optim:
        get_optimizer_entry(settings.optim)
    if settings.baseline and not settings.prepare_only:
        read_run(Path(settings.baseline))


def _check_ranges(settings: object) -> None:
    check_minimums(settings, 1, list(select_flags(settings, _AT_LEAST_ONE)))
    ratio = getattr(settings, "min_lr_ratio", None)
    if ratio is not None and not 0 <= ratio <= 1:
        raise out_of_range_error("--min_lr_ratio", ratio, "0 to 1", "write 10 % as 0.1")
    check_minimums(settings, 0, list(select_flags(settings, _AT_LEAST_ZERO)))
    for name, value in select_flags(settings, _BELOW_ONE).items():
        if not 0 <= value < 1:
            raise out_of_range_error(f"--{name}", value, "0 to below 1", "correct the flag or the recipe")
    for name, value in select_flags(settings, _ABOVE_ZERO).items():
        if value is not None and not 0 < value < math.inf:
            raise out_of_range_error(f"--{name}", value, "a number above 0", "correct it or leave it out")


def split_batch(settings: Any, processes: int) -> tuple[Fraction, int]:
    """Return the mean size of a micro-batch, and their number in a step of one process."""
    global_batch = settings.global_batch_size
    micro_batches = settings.gradient_accumulation_steps
    if global_batch is None:
        return Fraction(settings.batch_size), micro_batches or 1
    if micro_batches is not None:
        actual = settings.batch_size * micro_batches * processes
        if actual != global_batch:
            logging.warning(
                "--gradient_accumulation_steps makes the global batch %d, not %d", actual, global_batch
            )
        return Fraction(settings.batch_size), micro_batches or 1
    micro_batches = math.ceil(global_batch / (processes * settings.batch_size))
    smallest = micro_batches * processes
    if global_batch < smallest:
        expected = f"at least one context in every micro-batch of the {processes} processes"
        other = "start fewer processes" if global_batch < processes else "--batch_size 2"
        raise out_of_range_error(
            "--global_batch_size", global_batch, expected, f"give {smallest}, or {other}"
        )
    return Fraction(global_batch, smallest), micro_batches
