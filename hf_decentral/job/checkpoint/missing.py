"""Compare the disks' copies of a new checkpoint, since a script may write a file on only one machine.

Such a file may be large, so it is sent only when a resume needs it. Until then, a note in each other copy
names it, in case that copy is the only one left.
"""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.job.checkpoint.file_sums import list_files
from hf_decentral.job.checkpoint.folder import JIT_MARKER, OWN_PREFIX, REPLACED_SUFFIX, parse_file_rank
from hf_decentral.job.checkpoint.random_states import UNNUMBERED
from hf_decentral.job.checkpoint.user_files import MISSING_NOTE, RECEIVED_NOTE, read_note


def list_shared_files(folder: Path) -> set[str]:
    """Return the files of a checkpoint, except this package's own and single ranks' random states."""
    # The script may be moving the folder at this moment.
    with suppress(OSError):
        names = list_files(folder)
        others = (
            n
            for n in names
            if not n.startswith((OWN_PREFIX, JIT_MARKER, UNNUMBERED)) and parse_file_rank(n) is None
        )
        return {name for name in others if not name.endswith(REPLACED_SUFFIX)}
    return set()


def gather_shared_files(folder: Path, written: set[str], gather: Gather) -> set[str]:
    """Return the shared files that a checkpoint has on any disk. Collective.

    Args:
        written: files that the save has written on this disk. One that the first rank lacks was deleted.
    """
    own = list_shared_files(folder)
    found: list[tuple[set[str], set[str]]] = gather((own, written - own))
    return set().union(*(files for files, _ in found)) - found[0][1]


def note_missing_files(folder: Path, everywhere: set[str]) -> list[str]:
    """Record in this disk's copy which of the files ``everywhere`` it lacks, and return them."""
    missing = sorted(everywhere - list_shared_files(folder)) if folder.is_dir() else []
    with suppress(OSError):  # the checkpoint itself is complete
        if missing:
            (folder / MISSING_NOTE).write_text(json.dumps(missing) + "\n", encoding="utf-8")
        else:
            (folder / MISSING_NOTE).unlink(missing_ok=True)
    return missing


def list_missing_files(folder: Path) -> list[str]:
    """Return the files that only another disk had after the save, and that this one still lacks."""
    return [name for name in read_note(folder / MISSING_NOTE) if not (folder / name).is_file()]


def is_local_file(name: str) -> bool:
    """Return whether a checkpoint's file concerns only its own disk, so that it is never copied."""
    return name in (MISSING_NOTE, RECEIVED_NOTE) or name.endswith(REPLACED_SUFFIX)
