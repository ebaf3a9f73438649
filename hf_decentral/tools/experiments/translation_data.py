"""Read the sentence pairs that the flags of finetune_translation.py name."""

from __future__ import annotations

from typing import Any

from hf_decentral.errors import DataError
from hf_decentral.tools.experiments.translation_scores import check_scoring
from hf_decentral.tools.text import average_checkpoints, hold_out_training_pairs, load_pairs


def read_pairs(settings: Any) -> dict[str, Any]:
    """Return the splits as text. Without a test split, the validation pairs serve as one."""
    pairs = load_pairs(
        settings.source_lang,
        settings.target_lang,
        train=settings.train_file,
        validation=settings.validation_file,
        test=settings.test_file,
        dataset_name=settings.dataset_name,
        dataset_config=settings.dataset_config_name,
        source_column=settings.source_column,
        target_column=settings.target_column,
        limit=settings.max_samples,
        revision=settings.dataset_revision,
    )
    if "train" not in pairs and not (settings.eval_only and settings.model):
        raise DataError(
            f"the data has only {' and '.join(pairs)} pairs",
            "expected pairs to train on",
            "give --train_file, or score a --model with --eval_only",
        )
    if settings.time_only:
        return {"train": pairs["train"]}
    if settings.paper_protocol and not settings.validation_file:
        pairs = hold_out_training_pairs(pairs, settings.validation_stride)
    splits = dict(pairs)
    for name, most in (("validation", settings.max_eval_samples), ("test", settings.max_predict_samples)):
        split = pairs.get(name, pairs.get("validation"))
        if split is not None:
            splits[name] = split.select(range(most)) if most and most < len(split) else split
    if "test" in splits:
        if settings.average_last and settings.save_strategy == "no" and not settings.eval_only:
            average_checkpoints([])  # raises an error with advice, before training and not after it
        check_scoring(settings)
    elif settings.eval_only:
        raise DataError(
            "--eval_only was given with training pairs only",
            "expected pairs to score",
            "give --test_file or --validation_file",
        )
    return splits
