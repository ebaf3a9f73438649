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

import psutil
from accelerate.utils import PrecisionType

from hf_decentral.errors import SettingsError, out_of_range_error, unknown_name_error
from hf_decentral.job.config.options import option
from hf_decentral.job.config.settings import SettingFlags, get_settings_from_flags
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.optimizers.table import get_optimizer_entry
from hf_decentral.tools.experiments.recipe import (
    ABOVE_ZERO,
    AT_LEAST_ONE,
    AT_LEAST_ZERO,
    BELOW_ONE,
    SEED,
    TIMEOUT,
    Interval,
    check_intervals,
)
from hf_decentral.tools.experiments.results import read_run
from hf_decentral.tools.experiments.script_process import check_powersgd
from hf_decentral.utils.log import format_with_unit

_INTERVALS = {
    Interval(0, 1): "min_lr_ratio",  # it comes first, since min_lr may follow from it
    ABOVE_ZERO: "lr max_seconds embedding_scale step_scale",
    AT_LEAST_ZERO: "min_lr weight_decay warmup_steps eval_every eval_contexts save_every average_every",
    AT_LEAST_ONE: "max_steps log_every n_head n_embd vocab_size powersgd_rank",
    BELOW_ONE: "beta1 beta2 dropout",
    SEED: "seed",
    TIMEOUT: "comm_timeout join_timeout",
    Interval(0, math.inf): "clip",
    Interval(1, 1_000): "n_layer",
    Interval(1, 1_000_000): "batch_size global_batch_size gradient_accumulation_steps",
    Interval(2, 1_000_000): "block_size",  # a context of one token has none to predict
}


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
    powersgd_rank: int | None = option("Under All-Reduce, use torch's PowerSGD hook with this rank.")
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
    check_intervals(settings, _INTERVALS)
    min_lr = getattr(settings, "min_lr", None) or 0
    if min_lr > getattr(settings, "lr", math.inf) and not (settings.resume or settings.auto_resume):
        advice = "give a lower --min_lr, also if a recipe has set it"
        raise out_of_range_error("--min_lr", min_lr, f"at most --lr {settings.lr}", advice)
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
    check_powersgd(
        settings.powersgd_rank, resolve_settings(get_settings_from_flags(settings)), precision == "fp16"
    )
    if settings.optim:
        get_optimizer_entry(settings.optim)
    if settings.baseline and not settings.prepare_only:
        read_run(Path(settings.baseline))


def check_model_fits(settings: Any) -> None:
    """Reject a GPT-2 whose weights alone exceed this machine's memory, in which they are created."""
    shape = select_flags(settings, ("n_layer", "n_embd", "block_size", "vocab_size"))
    if len(shape) < 4:  # a copy of the script builds another model
        return
    embedding_rows = settings.block_size + (settings.vocab_size or 0)
    parameters = 12 * settings.n_layer * settings.n_embd**2 + embedding_rows * settings.n_embd
    memory = psutil.virtual_memory().total
    if 4 * parameters > memory:
        flags = " ".join(f"--{name} {value}" for name, value in shape.items() if value is not None)
        raise SettingsError(
            f"{flags} gives a model of {parameters:,} parameters or more",
            f"expected its float32 weights to fit this machine's {format_with_unit(memory, 'B')} of memory",
            "lower one of these flags",
        )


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
