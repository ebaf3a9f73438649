"""Load what only `datasets` reads: datasets on the Hub, saved datasets, and dataset cards.

An id is ``OWNER/NAME`` or ``OWNER/NAME:CONFIG``. Well-known corpora such as wmt14 and c4 need no owner.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from hf_decentral.errors import DataError
from hf_decentral.text import decoding, readers
from hf_decentral.utils.files import get_docs_page_path

logger = logging.getLogger(__name__)

# Papers and tutorials still use these ids, but the Hub's client refuses an id without an owner.
ALIASES = {
    **{f"wmt{year}": f"wmt/wmt{year}" for year in range(14, 20)},
    "c4": "allenai/c4",
    "news_commentary": "Helsinki-NLP/news_commentary",
    "openwebtext": "Skylion007/openwebtext",
    "opus100": "Helsinki-NLP/opus-100",
    "opus_books": "Helsinki-NLP/opus_books",
    "wikitext": "Salesforce/wikitext",
}


def resolve_dataset_id(name: str) -> str:
    """Expand a well-known dataset's short name to its Hub id (``wmt14`` to ``wmt/wmt14``); a local path of
    that name takes precedence.
    """
    path = Path(name).expanduser()
    return str(path) if path.exists() else ALIASES.get(name.lower(), name)


def looks_like_path(name: str) -> bool:
    """Return whether a dataset name looks like a local path rather than a Hub id."""
    return (
        name.startswith(("/", ".", "~"))
        or name.endswith(os.sep)
        or name.count("/") > 1
        or decoding.get_extension(Path(name)) in (".txt", *readers.EXTENSIONS)
    )


def is_save_to_disk_folder(folder: Path) -> bool:
    """Return whether ``save_to_disk`` wrote this folder."""
    return any((folder / file).exists() for file in ("dataset_info.json", "dataset_dict.json"))


def load_splits(name: str, config: str | None = None, *, streaming: bool = False) -> dict[str, Any]:
    """Return the splits of a dataset on the Hub, or of a folder that `datasets` reads or has saved."""
    import datasets  # slow to import

    name = resolve_dataset_id(name)
    with _reraise_as_data_error(name, config):
        if is_save_to_disk_folder(Path(name)):
            splits: Any = datasets.load_from_disk(name)
            return splits if isinstance(splits, dict) else {"train": splits}
        splits = datasets.load_dataset(name, config, streaming=streaming)
    if any(split.info.builder_name == "csv" for split in splits.values()):
        logger.warning(
            "%s is parsed by `datasets`, which blanks cells such as None and may merge lines at quotes; "
            "to avoid that, give a folder with its plain CSV or TSV files",
            name,
        )
    return dict(splits)


def read_split_files_from_dataset_card(folder: Path, config: str | None) -> dict[str, list[Path]]:
    """Return the files of each split according to a folder's dataset card; empty if it declares none."""
    import datasets

    card = folder / "README.md"
    if not card.is_file() or not re.search(rb"^configs:", card.read_bytes(), re.MULTILINE):
        return {}
    with _reraise_as_data_error(str(folder), config):
        files = datasets.load_dataset_builder(str(folder), config).config.data_files
        return {str(split): [Path(path) for path in paths] for split, paths in files.items()}


@contextmanager
def _reraise_as_data_error(name: str, config: str | None) -> Iterator[None]:
    """Re-raise any error from loading a dataset as a DataError with advice."""
    try:
        yield
    except Exception as error:  # `datasets` passes on the errors of all its dependencies
        # Its list of available configurations is on the second line.
        cause = " ".join(str(error).splitlines()[:2]) or "no reason given"
        if Path(name).exists():
            advice = f"check its files and the configuration; see {get_docs_page_path('reproducing.md')}#data"
        elif "/" not in name:
            advice = f"there is no such folder, and an id needs its owner: OWNER/{name}"
        else:
            advice = (
                "check the id, its configuration (wmt/wmt14 has de-en, fr-en, …) and the network; a dataset "
                "that was downloaded before loads with HF_HUB_OFFLINE=1"
            )
        raise DataError(
            f"dataset {name if config is None else f'{name}:{config}'!r} cannot be loaded "
            f"({type(error).__name__}: {cause})",
            "expected the id of a dataset on the Hub, or a folder of data files",
            advice,
        ) from error
