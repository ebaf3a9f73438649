"""Read a checkpoint folder: its files' names, its manifest, and whether it is complete and undamaged."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Any

from hf_decentral.errors import CheckpointError, join_worker_messages
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.job.checkpoint.file_sums import compute_checksum as compute_checksum
from hf_decentral.migrations import upgrade_manifest
from hf_decentral.sync.gossip.averaging import is_stream

MANIFEST = "decentral.json"
# The names of the files that this package adds start with this prefix.
OWN_PREFIX = "decentral"
# The stock Trainer's enable_jit_checkpoint leaves this file in an unfinished checkpoint.
JIT_MARKER = "checkpoint-is-incomplete.txt"
WORKER = "decentral_worker_{}.pt"
# The state that is equal on all nodes is written once, by the ranks of the first node.
COMMON = "decentral_common{}.pt"

# The following names are keys of the manifest.
# A sharded run records what an export needs to write its library's files.
LAYOUT = "library"
# If DDP has made each node one worker, this lists the ranks of each node.
NODE_RANKS = "nodes"
# A checkpoint without the averaged model records the CRC-32 of every worker's file.
REPLICAS = "replicas"
# This marks a rescue: a checkpoint that one worker saved after another was lost.
RESCUED = "rescued"
# A rescue under gossip names the worker whose replica it holds.
SURVIVOR = "survivor"
# A rescue under FSDP2 lists the files that make up one replica.
SHARDS = "shards"
# A rescue lists the files of scheduled saves that it could not write.
LACKS = "lacks"
# A rescue before any scheduled save lists the script's saving methods that did not run.
SKIPPED = "skipped"
# This lists the files that came from another machine.
RECEIVED = "received"

# A file gets this suffix when another disk's copy replaces it.
REPLACED_SUFFIX = ".replaced"
# A checkpoint without the averaged model holds this note instead.
NO_MODEL_NOTE = "NO_MODEL_HERE.txt"
# Such a checkpoint of a Trainer also holds the frozen weights, which the workers' files omit.
FROZEN_WEIGHTS = "frozen_weights.pt"
TRAINER_STATE = "trainer_state.json"
WEIGHTS = re.compile(r"(adapter_|pytorch_)?model.*\.(safetensors|bin)(\.index\.json)?")
# A resume does not load these files. They may differ between machines, in paths or in the order of a set.
DESCRIPTIONS = re.compile(
    r"(.*/)?(((adapter|generation|tokenizer)_)?config\.json|tokenizer\.json|README\.md|training_args\.bin)"
)
# As the system says it, and as torch.save does when it is given a path.
_FULL_DISK = re.compile(r"No space left on device|Disk quota exceeded|unexpected pos \d|failed writing file")
_RANK_FILE = re.compile(r"(?:decentral_[a-z]+|rng_state)_([0-9]+)\.[a-z]+")
_SHARD_FILE = re.compile(r"(?:decentral_common|decentral_shard_|.*/__)([0-9]+)\w*\.(?:pt|distcp)")
# An empty file with such a name marks a save as unfinished.
TOKEN_GLOB = "[0-9a-f]" * 32
CHOSEN_FOR = "chosen_for"
"""The manifest's entry on the conditions of the choice. It is None if the user has named the method."""
FIRST_RANK = "first_rank"  # in a worker's file that lacks what the file of this rank has
UNSAVED_PARAMETERS = "decentral_parameters.safetensors"  # of a rescue, by their place in the optimizer


class UnusableCheckpointError(Exception):
    """One rank cannot load a checkpoint. Its text becomes part of the CheckpointError on all ranks."""


def make_run_mismatch_error(setting_name: str, saved: str, expected: str) -> UnusableCheckpointError:
    """Return the error for a checkpoint that comes from a different run."""
    return UnusableCheckpointError(
        f"it comes from another run: {setting_name} was {saved}, here it is {expected}"
    )


def run_on_all_ranks[T](gather: Gather, action: Callable[[], T], error_parts: tuple[str, str, str]) -> T:
    """Call ``action`` on every rank and return its result; if it fails on any, raise on all. Collective.

    Args:
        error_parts: what happened, what was expected and what to do. Each rank's problem is added to them.

    Raises:
        CheckpointError: on every rank.
    """
    problem = None
    cause = None
    result = None
    try:
        result = action()
    # Every failure is reported, since the other ranks would otherwise wait forever.
    except Exception as error:
        text = " ".join(str(error).split())
        if isinstance(error, UnusableCheckpointError):
            problem = text
        else:
            problem = f"{type(error).__name__}: {text}".removesuffix(": ")
        cause = error
    problems = {worker: text for worker, text in enumerate(gather(problem)) if text is not None}
    if problems:
        happened, expected, advice = error_parts
        if any(map(_FULL_DISK.search, problems.values())):
            advice = "make room on the disk, or name another folder"
        raise CheckpointError(f"{happened} ({join_worker_messages(problems)})", expected, advice) from cause
    return result  # type: ignore[return-value]


def describe_unreadable_checkpoint(folder: Path) -> tuple[str, str, str]:
    """Return the error text for an unreadable checkpoint: the problem, what was expected, and the fix."""
    return (
        f"the checkpoint {folder} cannot be loaded",
        "expected a complete folder from this run's save_state() or Trainer; nothing was loaded, on any "
        "worker, and nothing in the folder was changed",
        "name another checkpoint, or copy the missing files from where it was written",
    )


def parse_file_rank(name: str) -> int | None:
    """Return the rank whose own state a checkpoint's file holds, or None for a file that all share."""
    match = _RANK_FILE.fullmatch(name)
    return int(match[1]) if match else None


def parse_writing_rank(name: str) -> int | None:
    """Return the rank that writes a checkpoint's file, or None if that is each disk's writer rank."""
    match = _SHARD_FILE.fullmatch(name)
    return int(match[1]) if match else parse_file_rank(name)


def read_manifest(folder: Path, any_version: bool = False) -> dict[str, Any]:
    """Return the manifest of a checkpoint, or an empty dict if it is missing or unreadable.

    Args:
        any_version: accept a later release's format, for a caller that loads nothing from the checkpoint.

    Raises:
        CheckpointError: this release does not know the checkpoint's format.
    """
    try:
        content = json.loads((folder / MANIFEST).read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return {}
    if not content or not isinstance(content, dict):
        return {}
    return upgrade_manifest(content, folder, any_version)


def list_ranks_by_worker(manifest: dict[str, Any]) -> list[list[int]]:
    """Return the ranks of each saved worker: one process, those of a sharded model, or a DDP node's."""
    workers, processes = get_saved_world_size(manifest)
    size = processes // max(1, workers)
    return manifest.get(NODE_RANKS) or [list(range(k * size, (k + 1) * size)) for k in range(workers)]


def get_saved_world_size(manifest: dict[str, Any]) -> tuple[int, int]:
    """Return the numbers of workers and of processes that saved a checkpoint."""
    return manifest.get("workers", 0), manifest.get("processes", 0)


def has_shared_model(manifest: dict[str, Any]) -> bool:
    """Return whether streamed gossip has saved a checkpoint."""
    return is_stream(str(manifest.get("averaging")))


def lacks_averaged_weights(folder: Path) -> bool:
    """Return whether a checkpoint holds each worker's own weights, but not their average.

    A gossip run saves such a checkpoint when a stop signal leaves no time to average.
    """
    return REPLICAS in read_manifest(folder)


def has_rescued_shards(folder: Path) -> bool:
    """Return whether the processes of one FSDP2 replica saved this checkpoint after a loss."""
    return SHARDS in read_manifest(folder)


def verify_file_checksums(
    folder: Path, rank_files: Collection[str], is_local_main: bool, changed: Collection[str] = ()
) -> None:
    """Check the size and CRC-32 of the checkpoint files that this rank needs.

    Args:
        rank_files: the names of this rank's own files. Files that all ranks share are checked too.
        is_local_main: True on the first rank of each host. The others check only the shared files' sizes.
        changed: files that were edited or deleted on purpose.

    Raises:
        UnusableCheckpointError: a file is missing or damaged.
    """
    manifest = read_manifest(folder)
    if not manifest and (folder / MANIFEST).exists():
        raise UnusableCheckpointError(f"{MANIFEST} is damaged: it cannot be read as a JSON object")
    if not manifest:
        raise UnusableCheckpointError(f"{folder} holds no {MANIFEST}, which every complete checkpoint has")
    checksums = manifest["crc32"]
    for name, size in manifest["files"].items():
        path = folder / name
        is_shared = not name.startswith("decentral_") or bool(_SHARD_FILE.fullmatch(name))
        if name in changed:
            continue
        if not path.is_file():
            if is_shared or name in rank_files:
                raise UnusableCheckpointError(f"{name} is missing")
        elif path.stat().st_size != size:
            raise UnusableCheckpointError(f"{name} has {path.stat().st_size} bytes, not {size}")
        elif (
            name in checksums
            and (name in rank_files or (is_shared and is_local_main))
            and compute_checksum(path) != checksums[name]
        ):
            raise UnusableCheckpointError(f"{name} is damaged: its checksum differs from the manifest's")


def has_manifest(folder: Path) -> bool:
    """Return whether a checkpoint folder has the manifest file, which a save writes last."""
    return (folder / MANIFEST).is_file()


def was_save_interrupted(folder: Path) -> bool:
    """Return whether a save to this folder began but never finished, leaving its marker file behind."""
    # The marker may vanish during this check, if the save ends just now.
    with suppress(FileNotFoundError):
        # A marker is empty, which tells it from a user's file with a similar name.
        return any(not path.stat().st_size for path in folder.glob(TOKEN_GLOB))
    return False


def was_written_by_hf_decentral(folder: Path) -> bool:
    """Return whether hf_decentral, rather than the stock Trainer alone, wrote to this checkpoint.

    Such a checkpoint is complete only if it has a manifest, the file that a save writes last.
    """
    return has_manifest(folder) or was_save_interrupted(folder) or any(folder.glob("decentral_worker_*.pt"))


def is_checkpoint_complete(folder: Path) -> bool:
    """Return whether a checkpoint, ours or the stock Trainer's, was saved completely."""
    if was_written_by_hf_decentral(folder):
        return has_manifest(folder)
    # The stock Trainer writes its state last, and not atomically, so the file must also parse.
    try:
        json.loads((folder / TRAINER_STATE).read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return False
    return not (folder / JIT_MARKER).exists()
