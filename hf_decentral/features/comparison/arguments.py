"""Choose the training arguments that machines compare: all but those known to leave the model as it is.

So the fields of a subclass count without being listed. ``sync/replicas/configs.py`` hides secrets and paths.
"""

from __future__ import annotations

import re

from transformers import TrainingArguments

from hf_decentral.job.config.settings import FLAG_FIELDS
from hf_decentral.sync.replicas.configs import Description, describe_fields, get_shown_fields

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
