"""Find what can be told about an experiment's data before its runs, without downloading or caching it."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from pathlib import Path

from hf_decentral.errors import DecentralizedError
from hf_decentral.tools.experiments import translation_languages
from hf_decentral.tools.experiments.data_space import has_cached_dataset, locate_download
from hf_decentral.tools.experiments.experiment import (
    DATA_FLAGS,
    GPT2_BATCH_SIZE,
    Experiment,
    get_hub_dataset,
    is_flag_on,
)
from hf_decentral.tools.experiments.resume import RunFolderState
from hf_decentral.tools.text import corpus, folders, hub, pairs
from hf_decentral.tools.text.direction import DEFAULT_SOURCE, DEFAULT_TARGET, Direction
from hf_decentral.tools.text.held_out import check_enough_to_hold_out, describe_overlap
from hf_decentral.tools.text.languages import UNKNOWN, describe_direction
from hf_decentral.tools.text.token_files import TokenFiles, find_token_files
from hf_decentral.utils.log import format_with_unit

Values = Mapping[str, object]
_WITHOUT_VALIDATION_PAIRS = ("hold_out", "paper_protocol", "time_only")
_MANY_EPOCHS = 10
_ANSWER_SECONDS = 10
_MOST_BYTES = 20_000_000  # to read, so that a dry run stays quick
_MOST_PAIRS = 200_000


def list_data_notes(experiment: Experiment) -> list[str]:
    """Return a sentence for each problem of the data: missing, unreadable, too small, or not validated."""
    values = experiment.merge_with_recipe(experiment.list_jobs()[0].flags)
    flag = next((name for name in DATA_FLAGS if values.get(name)), None)
    if flag is None or (name := str(values[flag])) == "tiny":
        return []
    path = hub.locate_dataset(name)
    if flag != "train_file" and not path.exists() and not hub.looks_like_path(name):
        is_given = flag in experiment.flags or experiment.recipe is not None
        if not is_given:
            return []
        return [f"There is no file or folder {name!r} here, so the runs look for it on the Hub."]
    if hub.is_save_to_disk_folder(path):
        return []
    try:
        if experiment.task == "translation":
            check_pairs(experiment)
        return list(_check_local_data(experiment, values, name))
    except DecentralizedError as error:
        return [f"The runs would fail here: {' '.join(str(error).split())}"]


def list_unreachable_downloads(experiment: Experiment, runs: Sequence[RunFolderState]) -> list[str]:
    """Return a sentence for each dataset, model and tokenizer that neither the cache nor the Hub gives."""
    from huggingface_hub import HfApi

    missing: dict[tuple[str, str], str] = {}
    for state in runs:
        values = experiment.merge_with_recipe(state.job.flags)
        dataset = get_hub_dataset(values)
        if dataset and not has_cached_dataset(dataset, values):
            missing["dataset", dataset] = "dataset"
        for flag in ("model", "tokenizer"):
            name = str(values.get(flag) or "bpe:")
            is_local = name.startswith("bpe:") or os.path.exists(os.path.expanduser(name))
            if not is_local and not locate_download("model", name).exists():
                missing["model", name] = flag

    notes = []
    for (kind, name), content in missing.items():
        try:
            HfApi().repo_info(name, repo_type=kind, timeout=_ANSWER_SECONDS)
        except Exception as error:  # of the Hub or its HTTP client
            notes.append(
                f"The runs would fail here: the {content} {name!r} is not in the cache, and the Hub does not "
                f"give it ({type(error).__name__}). Check its name, or run --prepare-only on a machine that "
                "reaches the Hub and has the same HF_HOME."
            )
    return notes


def _check_local_data(experiment: Experiment, values: Values, name: str) -> Iterator[str]:
    if experiment.task == "gpt2":
        if _find_token_files(values):
            return
        texts = corpus.open_corpus(name, str(values.get("text_column") or "text")).documents(0)
        contexts = _get_count(values, "batch_size", GPT2_BATCH_SIZE) * experiment.workers
        contexts *= _get_count(values, "gradient_accumulation_steps", 1)
        step_tokens = _get_count(values, "global_batch_size", contexts) * _get_count(values, "block_size")
    else:
        splits = _open_pairs(values, translation_languages.find_direction(values))
        needs_validation = not any(is_flag_on(values, flag) for flag in _WITHOUT_VALIDATION_PAIRS)
        if splits and "validation" not in splits and needs_validation:
            yield (
                f"{name!r} has no validation pairs, so the runs get no validation loss to compare. "
                "Add a file with `valid` in its name, or end the command with: -- --hold_out"
            )
        if "train" not in splits:
            if splits:
                yield f"{name!r} has no training pairs."
            return
        texts = (max(pair, key=len) for pair in splits["train"])
        step_tokens = _get_count(values, "max_tokens")
    steps = 1 if experiment.seconds else _get_count(values, "max_steps", 1)
    yield from _check_size(name, texts, steps * step_tokens)


def describe_local_files(experiment: Experiment) -> list[str]:
    """Return sentences that name the files of each split, and the held-out pairs that are trained on.

    Raises:
        DataError, SettingsError: the runs would fail on the data.
    """
    values = experiment.merge_with_recipe(experiment.list_jobs()[0].flags)
    overlap = ""
    files: Mapping[str, Sequence[Path]] = {}
    if experiment.task == "translation":
        found = translation_languages.find_direction(values)
        files = {split: list(chain(*groups)) for split, groups in _find_files(values, found).items()}
        splits = _open_pairs(values, found)
        overlap = describe_overlap(islice(splits.pop("train", ()), _MOST_PAIRS), splits)
    elif tokens := _find_token_files(values):
        files = {"train": tokens.train, "validation": tokens.valid}
    elif values.get("dataset") not in (None, "tiny"):
        name = str(values["dataset"])
        path = hub.locate_dataset(name)
        if path.exists() and not hub.is_save_to_disk_folder(path):
            files = corpus.open_corpus(name, str(values.get("text_column") or "text")).paths
    if not files:
        return []
    folder = Path(os.path.commonpath([path.absolute().parent for own in files.values() for path in own]))
    return list(filter(None, [f"The files are {folders.describe_splits(folder, files)}.", overlap]))


def _find_token_files(values: Values) -> TokenFiles | None:
    trains_tokenizer = str(values.get("tokenizer") or "bpe:").startswith("bpe:")
    return find_token_files(str(values.get("dataset") or ""), trains_tokenizer)


def check_pairs(experiment: Experiment) -> list[str]:
    """Read the first pairs of local data as the runs will, and return sentences that say what they translate.

    Raises:
        DataError, SettingsError: the runs would fail on the data, or need to be told its languages.
    """
    values = experiment.merge_with_recipe(experiment.list_jobs()[0].flags)
    found = translation_languages.find_direction(values)
    splits = _open_pairs(values, found)
    if "train" in splits:
        count = min(translation_languages.SAMPLE_PAIRS, _get_count(values, "max_samples", sys.maxsize))
        sample = list(islice(filter(all, splits["train"]), count))
        if is_flag_on(values, "hold_out") and len(sample) < count:
            check_enough_to_hold_out([source for source, _ in sample])
        translation_languages.check_languages(found, sample, values)
    elif UNKNOWN in (found.source_lang, found.target_lang):
        return []  # the runs decide, once they have the text
    notes = [f"{translation_languages.describe_translation(found)}."]
    if is_flag_on(values, "hold_out"):
        notes.append("All runs hold the same pairs out of training.")
    return [*notes, *translation_languages.list_contradictions(found), *_check_prefix(values, found)]


def _check_prefix(values: Values, found: Direction) -> Iterator[str]:
    """Say if the model has no prefix for the languages, which the runs would only put in their logs."""
    # The recipes' models know the default languages, and the check takes seconds.
    is_default = (found.source_lang, found.target_lang) == (DEFAULT_SOURCE, DEFAULT_TARGET)
    if is_default or not values.get("model") or values.get("prefix") is not None:
        return
    from hf_decentral.tools.text.models import lacks_task_prefix  # imports torch

    if lacks_task_prefix(str(values["model"]), found.source_lang, found.target_lang):
        direction = describe_direction(found.source_lang, found.target_lang)
        yield (
            f"{values['model']} has no prefix for {direction}, so it was probably not trained for it and "
            "will score low. Give a --model for these languages."
        )


def _open_pairs(values: Values, found: Direction) -> dict[str, Iterator[list[str]]]:
    return {split: pairs.read_local_pairs(own, found) for split, own in _find_files(values, found).items()}


def _find_files(values: Values, found: Direction) -> dict[str, list[tuple[Path, ...]]]:
    text = {name: str(value) for name, value in values.items() if value is not None}
    return pairs.find_local_files(
        found,
        text.get("dataset_name"),
        text.get("dataset_config_name"),
        **{split: text.get(f"{split}_file") for split in ("train", "validation", "test")},
    )


def _get_count(values: Values, name: str, default: int = 0) -> int:
    """Return a flag's whole number. The script refuses any other value, with its own message."""
    return int(text) if (text := str(values.get(name))).isdecimal() and int(text) else default


def _check_size(name: str, texts: Iterable[str], tokens: int) -> Iterator[str]:
    """Say if a run would repeat the text many times. A token has at least one byte."""
    size = 0
    for text in texts:
        size += len(text.encode(errors="replace"))
        if size > min(_MOST_BYTES, tokens / _MANY_EPOCHS):
            return
    if not size:
        yield f"{name!r} holds no text to train on."
        return
    yield (
        f"{name!r} is far too small: a run trains on {tokens:,} tokens, and would read its "
        f"{format_with_unit(size, 'B')} of text at least {tokens // size:,} times. "
        "Give more data, or fewer --steps."
    )
