"""Describe a Trainer's data and arguments, for the machines to compare.

All arguments count but those known to leave the model as it is, so a subclass's fields do without being
listed. ``sync/replicas/configs.py`` hides secrets and paths.
"""

from __future__ import annotations

import re
from functools import partial
from typing import Any, cast

from transformers import TrainingArguments
from transformers.trainer import Trainer

from hf_decentral.features.comparison.hyperparameters import describe_training
from hf_decentral.features.comparison.machines import MachineComparison, is_dealt
from hf_decentral.job.config.settings import FLAG_FIELDS
from hf_decentral.sync.replicas.configs import Description, describe_fields, get_shown_fields
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.upstream import is_overridden

_HARMLESS = re.compile(
    # How a machine computes the same step.
    r"(ddp|fsdp|torch_compile|(gradient|activation)_checkpointing|activation_offloading|liger|ds3)(_.*)?"
    r"|tf32|use_cpu|use_cache|use_liger_kernel|full_determinism|torch_empty_cache_steps|parallelism_config"
    r"|dataloader_(?!drop_last).*|precompute_ref_batch_size|vllm_(enable_sleep_mode|tensor_parallel_size)"
    # What it evaluates, shows and stores.
    r"|(.*_)?eval(_.*)?|do_predict|predict_with_generate|prediction_loss_only|include_for_metrics"
    r"|generation_(max_length|num_beams|config)|disable_tqdm|report_to|debug|num_completions_to_print"
    r"|push_to_hub.*|enable_jit_checkpoint|resume_from_checkpoint|overwrite_.*"
)
LIBRARIES = ("transformers.", "trl.", "sentence_transformers.", "hf_decentral.")
_BATCH = ("per_device_train_batch_size", "gradient_accumulation_steps")
TRAINING_DATA = "the training data"


def compare_trainers(trainer: Trainer, loader: Any, comparison: MachineComparison) -> None:
    """Compare the machines' data, tokenizers and hyperparameters before the first step. Collective."""
    plugin = cast(PluginTrainer, trainer).plugin
    args = trainer.args
    datasets = get_datasets_by_name(trainer)
    deals_training = is_dealt(loader) or plugin.elastic is not None
    # An evaluation outside train() compares its own data. Under --elastic, each machine evaluates alone.
    evaluates = (args.eval_strategy != "no" or args.eval_on_start) and plugin.elastic is None
    deals_evaluation = evaluates and not args.accelerator_config.dispatch_batches  # type: ignore[union-attr]
    deals_evaluation = deals_evaluation and not is_overridden(trainer, "get_eval_dataloader", LIBRARIES)
    dealt = {
        name: dataset
        for name, dataset in datasets.items()
        if (deals_training if name.startswith(TRAINING_DATA) else deals_evaluation)
    }

    tokenizers = trainer.processing_class, trainer.data_collator
    comparison.describe_arguments = partial(describe_arguments, args, bool(trainer.accelerator._dataloaders))
    comparison.custom_arguments = list_custom_arguments(args)
    model = cast(PluginTrainer, trainer).model
    describe_hyperparameters = partial(
        describe_training, [model], [trainer.optimizer], [trainer.lr_scheduler]
    )
    comparison.compare_data(datasets, dealt, tokenizers, plugin.handler.gather, describe_hyperparameters)


def describe_arguments(args: TrainingArguments, is_data_shared: bool) -> Description:
    """Describe the arguments that change the model.

    Args:
        is_data_shared: whether Accelerate deals the batches. Only a script's own loader can vary their size.
    """
    # This package's settings have checks of their own, and may come from the environment instead.
    skipped = {*FLAG_FIELDS.values(), *(() if is_data_shared else _BATCH)}
    fields = {
        name: value
        for name, value in get_shown_fields(args).items()
        if name not in skipped and not _HARMLESS.fullmatch(name)
    }
    fields["optim"] = str(getattr(args.optim, "value", args.optim)).removesuffix("_fused")
    return describe_fields("--", fields)


def list_custom_arguments(args: TrainingArguments) -> set[str]:
    """Return the names of the fields that no known library defines. One of them may hold a machine's rank."""
    known = (kind for kind in type(args).__mro__ if kind.__module__.startswith(LIBRARIES))
    return set(get_shown_fields(args)).difference(
        *(getattr(kind, "__dataclass_fields__", ()) for kind in known)
    )


def get_datasets_by_name(trainer: Trainer) -> dict[str, object]:
    """Return a Trainer's training and evaluation data sets, by their names in a message."""
    datasets: dict[str, object] = {}
    for name, given in (
        (TRAINING_DATA, trainer.train_dataset),
        ("the evaluation data", trainer.eval_dataset),
    ):
        if isinstance(given, dict):  # as a DatasetDict is
            datasets |= {f"{name} {part!r}": dataset for part, dataset in given.items()}
        else:
            datasets[name] = given
    return datasets
