"""Read the sentence pairs that the flags of finetune_translation.py name, and describe them."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from hf_decentral.errors import DataError
from hf_decentral.tools.experiments import translation_languages
from hf_decentral.tools.experiments.translation_scores import check_scoring
from hf_decentral.tools.text import average_checkpoints, hold_out_training_pairs, load_pairs
from hf_decentral.tools.text.direction import Direction
from hf_decentral.tools.text.held_out import hold_out_missing_splits
from hf_decentral.tools.text.languages import describe_direction

logger = logging.getLogger(__name__)


def read_pairs(settings: Any) -> dict[str, Any]:
    """Return the splits as text, and set ``source_lang`` and ``target_lang`` to the data's languages.

    ``test`` holds the pairs to translate and score. Without test pairs, these are validation pairs.
    """
    pairs, direction = _load_pairs(settings)
    settings.source_lang = direction.source_lang
    settings.target_lang = direction.target_lang
    if "train" not in pairs and not (settings.eval_only and settings.model):
        raise DataError(
            f"the data has only {' and '.join(pairs)} pairs",
            "expected pairs to train on",
            "give --train_file, or score a --model with --eval_only",
        )
    if settings.time_only:
        return {"train": pairs["train"]}
    splits = _choose_evaluation_pairs(pairs, settings)
    if "test" in splits:
        if settings.average_last and settings.save_strategy == "no" and not settings.eval_only:
            average_checkpoints([])  # raises an error with advice, before training and not after it
        check_scoring(settings)
    elif settings.eval_only:
        raise DataError(
            "--eval_only was given with training pairs only",
            "expected pairs to score",
            "give --test_file or --validation_file, or add --hold_out",
        )
    if settings.process_index == 0:
        _log_pairs(direction, splits)
    return splits


def _load_pairs(settings: Any) -> tuple[dict[str, Any], Direction]:
    found = translation_languages.find_direction(vars(settings))
    pairs = load_pairs(
        found.source_lang,
        found.target_lang,
        train=settings.train_file,
        validation=settings.validation_file,
        test=settings.test_file,
        dataset_name=settings.dataset_name,
        dataset_config=settings.dataset_config_name,
        source_column=found.source_column,
        target_column=found.target_column,
        limit=settings.max_samples,
        revision=settings.dataset_revision,
    )
    first_split = pairs.get("train") or next(iter(pairs.values()))
    texts = first_split[: translation_languages.SAMPLE_PAIRS]
    sample = list(zip(texts["source"], texts["target"], strict=True))
    return dict(pairs), translation_languages.settle_languages(found, sample, vars(settings))


def _choose_evaluation_pairs(pairs: dict[str, Any], settings: Any) -> dict[str, Any]:
    if settings.paper_protocol and not settings.validation_file:
        pairs = hold_out_training_pairs(pairs, settings.validation_stride)
    if getattr(settings, "hold_out", False):
        pairs = hold_out_missing_splits(pairs)
    splits = dict(pairs)
    for name, most in (("validation", settings.max_eval_samples), ("test", settings.max_predict_samples)):
        split = pairs.get(name, pairs.get("validation"))
        if split is not None:
            splits[name] = split.select(range(most)) if most and most < len(split) else split
    return splits


def _log_pairs(direction: Direction, splits: Mapping[str, Any]) -> None:
    logger.info("%s: %s.", translation_languages.describe_translation(direction), describe_splits(splits))
    for warning in translation_languages.list_contradictions(direction):
        logger.warning("%s", warning)
    if "validation" not in splits:
        missing = "validation loss" if "test" in splits else "validation loss and no scores"
        logger.warning(
            "There are no validation pairs, so the run has no %s. Give --validation_file, or add --hold_out "
            "to take some out of the training pairs.",
            missing,
        )


def find_scored_split(splits: Mapping[str, Any]) -> str | None:
    """Return which pairs are translated and scored: ``"test"``, ``"validation"``, or None."""
    if "test" not in splits:
        return None
    if "validation" not in splits:
        return "test"
    count = min(len(splits["validation"]), len(splits["test"]))
    return "validation" if splits["validation"][:count] == splits["test"][:count] else "test"


def describe_splits(splits: Mapping[str, Any]) -> str:
    """Return the size of each split, as in "480 training, 60 validation, 60 test pairs"."""
    names = {"train": "training", "validation": "validation"}
    if find_scored_split(splits) == "test":
        names["test"] = "test"
    sizes = (f"{len(splits[split]):,} {name}" for split, name in names.items() if split in splits)
    return f"{', '.join(sizes)} pairs"


def describe_scores(settings: Any, splits: Mapping[str, Any]) -> str:
    """Return a title for a run's results, such as "English to French, scored on 60 test pairs"."""
    title = describe_direction(settings.source_lang, settings.target_lang)
    if scored := find_scored_split(splits):
        title += f", scored on {len(splits['test']):,} {scored} pairs"
    return title
