"""The version of each stored format, and the upgrade of older records to today's keys.

Each reader passes what it has parsed through the format's ``upgrade_*`` function, so the rest of the package
knows only today's keys. Nothing here writes a file. To change a format, store an example of the old one in
``tests/fixtures/``, raise its version, and add a step to its function.
"""

from __future__ import annotations

from typing import Any

from hf_decentral.errors import CheckpointError, DecentralizedError, SettingsError

Record = dict[str, Any]

CLUSTER_VERSION = 1

_RENAMED_CLUSTER_KEYS = {
    "crowding": "contention",
    "drag_seconds": "message_overhead_seconds",
    "crowd_seconds": "fanout_overhead_seconds",
    "collective_seconds": "collective_overhead_seconds",
    "reduce_seconds": "allreduce_overhead_seconds",
}


def check_version(
    version: object, newest: int, subject: str, error: type[DecentralizedError] = CheckpointError
) -> None:
    """Raise ``error`` unless this release can read a record of ``version``. ``subject`` names the record."""
    if version not in range(1, newest + 1):
        raise error(
            f"{subject} has format version {version!r}",
            f"this release reads up to version {newest}",
            "install the release of hf-decentral that wrote it, on every machine, or move it away",
        )


def upgrade_cluster(content: Record, path: str) -> Record:
    """Return the sections of a cluster file, with today's names for the keys of release 0.1."""
    sections = dict(content)
    check_version(sections.pop("version"), CLUSTER_VERSION, f"the cluster file {path}", SettingsError)
    sections["model"] = sections.get("model") or ""
    for section in ("cluster", "work"):
        values = sections.get(section)
        if isinstance(values, dict):
            sections[section] = {_RENAMED_CLUSTER_KEYS.get(key, key): value for key, value in values.items()}
    return sections
