"""Give all runs of an experiment one commit of each dataset on the Hub.

After a new commit, even one with equal files, `datasets` copies the data again, and it is tokenized again.
The commits are recorded beside the runs' folders, and are no part of the runs' settings.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from hf_decentral.errors import DataError
from hf_decentral.tools.experiments.locks import lock_folder
from hf_decentral.tools.text import hub
from hf_decentral.utils.files import read_config_dict, write_json

REVISIONS = "data_revisions.json"


def read_pinned_commits(output_dir: Path) -> dict[str, str]:
    """Return the commit of each dataset that an experiment has pinned, by its id.

    Raises:
        DataError: the record is damaged.
    """
    path = output_dir / REVISIONS
    try:
        commits = read_config_dict(path) if path.exists() else {}
    except ValueError as error:
        raise _make_damage_error(path, str(error)) from error
    if not all(map(hub.is_commit, commits.values())):
        raise _make_damage_error(path, "a value is not a commit")
    return commits


def pin_datasets(output_dir: Path, ids: Iterable[str]) -> dict[str, str]:
    """Record the latest commit of each dataset that has none yet, if the Hub answers; return all."""
    with lock_folder(output_dir, wait=True):  # jobs may start at the same time
        pinned = read_pinned_commits(output_dir)
        added = {name: commit for name in ids if name not in pinned and (commit := hub.find_commit(name))}
        if added:
            write_json(output_dir / REVISIONS, pinned | added)
    return pinned | added


def _make_damage_error(path: Path, cause: str) -> DataError:
    return DataError(
        f"{str(path)!r} cannot be used: {cause}",
        "expected the id of each dataset with a commit of 40 hexadecimal digits",
        "restore it from dataset_revision in a run's summary.json, or delete it",
    )
