"""Cache sentence pairs and what is computed from them. One process writes an entry, and the others wait.

The cache of `datasets` would not do: each worker would compute the result again and replace the file that
others are reading, and for a saved dataset that file would be in the user's folder.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from hf_decentral.tools.text import packing


def get_entry_folder(**key: object) -> Path:
    """Return the folder of the cache entry with this key."""
    import datasets  # slow to import

    return Path(datasets.config.HF_DATASETS_CACHE) / "hf_decentral_pairs" / packing.make_cache_key(**key)


def map_once(rows: Any, function: Callable[..., Any], key: dict[str, Any], **arguments: Any) -> Any:
    """Return the dataset of the columns that ``function`` computes from each batch of ``rows``.

    Args:
        key: what determines the result, besides the rows.
        arguments: further arguments of ``function``.
    """
    import datasets

    folder = get_entry_folder(rows=_identify(rows), **key)

    def compute(file: str | None) -> Any:
        return rows.map(
            function,
            batched=True,
            fn_kwargs=arguments,
            remove_columns=rows.column_names,
            cache_file_name=file,
            new_fingerprint=folder.name,
        )

    if not rows.cache_files or len(rows) == 0:  # rows in memory stay there
        return compute(None)
    packing.build_cache_once(
        folder,
        lambda temporary: compute(str(temporary / "rows.arrow")),
        lambda entry: (entry / "rows.arrow").exists(),
    )
    return datasets.Dataset.from_file(str(folder / "rows.arrow"))


def compute_once(rows: Any, function: Callable[[Any], Any], key: dict[str, Any]) -> Any:
    """Return ``function(rows)``, which JSON must be able to hold; ``key`` is as for :func:`map_once`."""
    if not rows.cache_files:
        return function(rows)
    folder = packing.build_cache_once(
        get_entry_folder(rows=_identify(rows), **key),
        lambda temporary: (temporary / "value.json").write_text(json.dumps(function(rows))),
        lambda entry: (entry / "value.json").exists(),
    )
    return json.loads((folder / "value.json").read_text())


def _identify(rows: Any) -> list[object]:
    # A saved dataset keeps its stored fingerprint, even if its files are replaced.
    stats = (Path(file["filename"]).stat() for file in rows.cache_files)
    return [rows._fingerprint, *((stat.st_size, stat.st_mtime_ns) for stat in stats)]
