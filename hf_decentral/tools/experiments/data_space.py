"""Estimate the disk space of the paper's datasets, and compare an experiment's needs with the free space."""

from __future__ import annotations

import inspect
import os
import shutil
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hf_decentral.tools.experiments.experiment import get_hub_dataset, is_flag_on
from hf_decentral.tools.text import hub, packing, pair_cache
from hf_decentral.tools.text.sources import TextSource
from hf_decentral.utils.log import format_with_unit

# The sizes in Arrow's format, from the datasets' cards. WMT14's depend on the configuration.
_TEXT_BYTES = {
    "Skylion007/openwebtext": 39.8e9,
    "wmt/wmt14:de-en": 1.36e9,
    "wmt/wmt14:fr-en": 14.8e9,
}
# Multiples of that size. A token of GPT-2 has 4.4 bytes of text, and is stored in 2. Pairs are assumed to
# have 4.5 a token, half in each language; a token of the source is stored in 5, and one of the target in 8.
_DOWNLOAD = 0.6
_TOKENS = 2 / 4.4
_PAIR_TOKENS = (5 + 8) / 2 / 4.5

NO_SPACE = "NOT ENOUGH SPACE"


class DiskUse(NamedTuple):
    """The bytes that a folder will hold, and what they are."""

    content: str
    folder: Path
    size: float
    is_only_for_preparing: bool = False


def estimate_data_caches(values: Mapping[str, object]) -> list[DiskUse]:
    """Return the copies of a run's data, given its flags; nothing unless it stores one of the paper's."""
    name = get_hub_dataset(values)
    config = str(values.get("dataset_name")).partition(":")[2] or values.get("dataset_config_name")
    text = _TEXT_BYTES.get(f"{name}:{config}") or _TEXT_BYTES.get(str(name))
    if name is None or text is None or is_flag_on(values, "streaming"):
        return []
    copies = [
        DiskUse("the download", locate_download("dataset", name), _DOWNLOAD * text),
        DiskUse("its Arrow copy", _locate_arrow_copy(name), text),
    ]
    if values.get("dataset_name"):
        pairs = pair_cache.get_entry_folder().parent
        return [*copies, DiskUse("the pairs and their tokens", pairs, (1 + _PAIR_TOKENS) * text)]
    tokens = packing.get_cache_root(str(values.get("cache_dir") or "")) / "tokens"
    if _has_recorded_tokens(values):  # a copy that was deleted is then not made again
        copies = [use for use in copies if os.path.exists(use.folder)]
    spare = [use._replace(is_only_for_preparing=True) for use in copies]
    return [*spare, DiskUse("the tokens", tokens, _TOKENS * text)]


def locate_download(kind: str, name: str) -> Path:
    """Return the folder in the Hub's cache of a ``"model"`` or a ``"dataset"``."""
    from huggingface_hub import constants

    return Path(constants.HF_HUB_CACHE, f"{kind}s--{name.replace('/', '--')}")


def _locate_arrow_copy(name: str) -> Path:
    import datasets  # slow to import
    from datasets.naming import camelcase_to_snakecase

    owner, slash, dataset = name.rpartition("/")
    folder = f"{owner}{slash}{camelcase_to_snakecase(dataset)}".replace("/", "___")
    return Path(datasets.config.HF_DATASETS_CACHE, folder)


def has_cached_dataset(name: str, values: Mapping[str, object]) -> bool:
    """Return whether a run with these flags can read its dataset without the Hub."""
    if is_flag_on(values, "streaming"):
        return False
    return _locate_arrow_copy(name).exists() or (bool(values.get("dataset")) and _has_recorded_tokens(values))


def _has_recorded_tokens(values: Mapping[str, object]) -> bool:
    """Return whether the cache has tokens of a GPT-2 run's text that load without its download."""
    from hf_decentral.tools.text.pretraining import load_text  # imports torch

    # The script's flags have the defaults of the function that it passes them to.
    given = {name: parameter.default for name, parameter in inspect.signature(load_text).parameters.items()}
    given.update(values)
    try:
        fraction = float(given["validation_fraction"])
    except (TypeError, ValueError):
        return False  # the script refuses it
    names = str(given["dataset"]), str(given["tokenizer"]), str(given["text_column"])
    source = TextSource(*names, fraction, is_flag_on(given, "paper_protocol"), str(given["cache_dir"] or ""))
    revision = str(given.get("dataset_revision"))
    return bool(source.list_records(revision if hub.is_commit(revision) else None))


def check_free_space(uses: Iterable[DiskUse]) -> list[str]:
    """Return a line for each file system, on whether it has room for what the folders do not hold yet."""
    missing: dict[int, float] = defaultdict(float)
    places: dict[int, Path] = {}
    for use in uses:
        existing = _find_existing_parent(use.folder)
        device = existing.stat().st_dev
        places.setdefault(device, existing)
        missing[device] += max(0, use.size - _count_bytes(use.folder))
    return [_describe_room(places[device], size) for device, size in missing.items() if size]


def list_unwritable_folders(folders: Iterable[Path]) -> list[str]:
    """Return a line for each of these folders that could not be made or written to. Nothing is written."""
    return [
        f"The runs would fail here: {str(place)!r} is not a folder that they can write to."
        for place in dict.fromkeys(map(_find_existing_parent, folders))
        if not (place.is_dir() and os.access(place, os.W_OK))
    ]


def _find_existing_parent(folder: Path) -> Path:
    folder = folder.absolute()
    return next(path for path in (folder, *folder.parents) if os.path.exists(path))


def _describe_room(place: Path, size: float) -> str:
    free = shutil.disk_usage(place).free
    figures = (
        f"the disk of {str(place)!r} has {format_with_unit(free, 'B')} free, and about "
        f"{format_with_unit(size, 'B')} are still to be written"
    )
    if size <= free:
        return f"Enough space, unless you have a quota: {figures}."
    return f"{NO_SPACE}: {figures}. Put --output-dir or HF_HOME on a larger disk."


def _count_bytes(folder: Path) -> int:
    size = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(OSError):  # a running job deletes old checkpoints
                size += Path(parent, name).lstat().st_size
    return size
