"""Read the sentence pairs that the flags of finetune_translation.py name, and describe them."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import xxhash

from hf_decentral.errors import DataError
from hf_decentral.tools.experiments import identity, translation_languages
from hf_decentral.tools.experiments.kept_flags import read_saved_flags
from hf_decentral.tools.experiments.translation_scores import check_scoring
from hf_decentral.tools.text import load_pairs
from hf_decentral.tools.text.direction import Direction
from hf_decentral.tools.text.held_out import describe_overlap, hold_out_missing_splits
from hf_decentral.tools.text.languages import describe_direction
from hf_decentral.tools.text.pair_cache import compute_once
from hf_decentral.tools.text.paper_protocol import hold_out_training_pairs
from hf_decentral.tools.text.readers import read_json_object

logger = logging.getLogger(__name__)

# The rules for reading and holding out pairs, which a resumed run keeps: 1 in 0.8.0, and 2 in 0.10.0.
DATA_VERSION = 3
# A run records checksums of its first pairs, and of as many that are spread evenly.
_SAMPLED_PAIRS = 32
_MIN_COMMON_PAIRS = 8  # Unrelated data may have a few short pairs in common.


def read_pairs(settings: Any) -> dict[str, Any]:
    """Return the splits as text, and set ``source_lang`` and ``target_lang`` to the data's languages.

    ``test`` holds the pairs to translate and score. Without test pairs, these are validation pairs.
    """
    settings.data_version = getattr(settings, "data_version", DATA_VERSION)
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
    splits = _choose_evaluation_pairs(pairs, vars(settings))
    if "train" in splits:
        settings.training_pairs = _describe_training_pairs(splits)  # for the checkpoints
        settings.training_sample = _sample_training_pairs(splits["train"])
        has_given_pairs_to_score = "test" in pairs or "validation" in pairs
        is_held_out = len(splits["train"]) < len(pairs["train"])
        if (
            settings.model
            and is_held_out
            and (vars(settings).get("hold_out") or not has_given_pairs_to_score)
        ):
            _check_model_has_not_seen_held_out_pairs(settings, pairs)
    if "test" in splits:
        check_scoring(settings)
    elif settings.eval_only:
        raise DataError(
            "--eval_only was given with training pairs only",
            "expected pairs to score",
            "give pairs that the model was not trained on as --test_file",
        )
    overlap = _describe_overlap(splits)  # on all workers, which would otherwise wait in a collective
    if settings.process_index == 0:
        _log_pairs(direction, splits)
        if overlap:
            logger.warning("%s", overlap)
    return splits


def _load_pairs(settings: Any) -> tuple[dict[str, Any], Direction]:
    strict = settings.data_version > 1
    found = translation_languages.find_direction(vars(settings), may_download=True, strict=strict)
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
        strict=strict,
        as_stored=settings.data_version < 3,
    )
    first_split = pairs.get("train") or next(iter(pairs.values()))
    texts = first_split[: translation_languages.SAMPLE_PAIRS]
    sample = list(zip(texts["source"], texts["target"], strict=True))
    translation_languages.check_languages(found, sample, vars(settings))
    return dict(pairs), found


def _choose_evaluation_pairs(pairs: dict[str, Any], flags: Mapping[str, Any]) -> dict[str, Any]:
    if flags["paper_protocol"] and not flags["validation_file"]:
        pairs = hold_out_training_pairs(pairs, flags["validation_stride"])
    if flags.get("hold_out"):
        pairs = hold_out_missing_splits(pairs, keep_marks=flags["data_version"] > 1)
    splits = dict(pairs)
    for name, most in (("validation", flags["max_eval_samples"]), ("test", flags["max_predict_samples"])):
        split = pairs.get(name, pairs.get("validation"))
        if split is not None:
            splits[name] = split.select(range(most)) if most and most < len(split) else split
    return splits


def _describe_training_pairs(splits: Mapping[str, Any]) -> str:
    return identity.describe_translation_data({"train": splits["train"]})


def _sample_training_pairs(train: Any) -> str:
    """Return checksums by which a later run recognizes this data, even if rows were added or moved."""
    rows = range(len(train))
    indices = {*rows[:_SAMPLED_PAIRS], *rows[:: len(rows) // _SAMPLED_PAIRS + 1]}
    return " ".join(sorted(set(_hash_pairs(train.select(sorted(indices))))))


def _iterate_pairs(split: Any) -> Iterator[tuple[str, str]]:
    for batch in split.iter(batch_size=10_000):
        yield from zip(batch["source"], batch["target"], strict=True)


def _hash_pairs(split: Any) -> Iterator[str]:
    return (
        xxhash.xxh64_hexdigest(f"{source}\t{target}".encode()) for source, target in _iterate_pairs(split)
    )


def _describe_overlap(splits: Mapping[str, Any]) -> str:
    names = ["validation", "test"] if find_scored_split(splits) == "test" else ["validation"]
    held_out = {name: list(_iterate_pairs(splits[name])) for name in names if name in splits}
    if "train" not in splits or not held_out:
        return ""
    key = {"value": "overlap", "pairs": held_out}
    return str(
        compute_once(splits["train"], lambda rows: describe_overlap(_iterate_pairs(rows), held_out), key)
    )


def _check_model_has_not_seen_held_out_pairs(settings: Any, pairs: dict[str, Any]) -> None:
    """Refuse to score a fine-tuned --model on pairs from a file that it may have been trained on.

    Scoring alone needs a record that the model's run held out the same pairs. Further training usually has
    new data, so it is refused only if the record shows that the run trained on some of these pairs.
    """
    folder = Path(settings.model).expanduser()
    if not (folder / "training_args.bin").exists() or settings.resume_from_checkpoint:
        return
    # A checkpoint records its training pairs, and a finished run all of its splits.
    recorded = read_saved_flags(folder / "trainer_state.json") or {}
    trained_pairs = recorded.get("training_pairs")
    run_folder = folder.parent if folder.name.startswith("checkpoint-") else folder
    summary = read_json_object(run_folder / "summary.json") or {}
    sample = set((recorded.get("training_sample") or summary.get("training_sample") or "").split())
    limits = {
        name: summary.get("settings", {}).get(name) for name in ("max_eval_samples", "max_predict_samples")
    }

    def was_trained_with(flags: Mapping[str, Any]) -> bool:
        splits = _choose_evaluation_pairs(pairs, {**flags, **limits})
        if trained_pairs:
            return bool(trained_pairs == _describe_training_pairs(splits))
        return bool(summary.get("identity", {}).get("data") == identity.describe_translation_data(splits))

    if was_trained_with(vars(settings) | {"hold_out": False, "paper_protocol": False}):
        problem = "was trained on all of them"
    elif was_trained_with(vars(settings)):
        return
    elif settings.eval_only:
        problem = "was fine-tuned, and has no record that its run held out the same ones"
    elif sample and len(sample.intersection(_hash_pairs(pairs["train"]))) >= _MIN_COMMON_PAIRS:
        problem = "was trained on some of them"
    else:
        return
    raise DataError(
        f"the pairs to score would come from the training pairs, but the model {settings.model!r} {problem}",
        "expected pairs that the model has not seen",
        "give such pairs as --test_file and leave out --hold_out, or train the model again with --hold_out",
    )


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
