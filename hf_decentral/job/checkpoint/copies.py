"""Choose the checkpoint to resume among those on all disks, and give it to the machines that lack it."""

from __future__ import annotations

import fnmatch
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from hf_decentral.errors import CheckpointError
from hf_decentral.job.checkpoint import edits, workers
from hf_decentral.job.checkpoint.directory import CheckpointDir
from hf_decentral.job.checkpoint.disks import find_writer_of_each_rank
from hf_decentral.job.checkpoint.folder import (
    MANIFEST,
    RECEIVED,
    REPLACED_SUFFIX,
    RESCUED,
    SHARDS,
    TRAINER_STATE,
    WORKER,
    get_saved_world_size,
    is_checkpoint_complete,
    parse_file_rank,
    read_manifest,
)
from hf_decentral.job.checkpoint.missing import is_local_file, list_missing_files
from hf_decentral.job.checkpoint.position import read_position, read_state_entry
from hf_decentral.job.checkpoint.rollback import find_deleted_checkpoints
from hf_decentral.job.checkpoint.transfer import FileSource, is_sendable, send_checkpoint_files
from hf_decentral.job.checkpoint.user_files import list_received_files
from hf_decentral.job.checkpoint.workers import CheckpointablePlugin
from hf_decentral.sync.replicas.machines import describe_ranks_by_machine, get_machine
from hf_decentral.utils.log import print_status, warn_once

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class _LocalCopy:
    """What one rank sees of a checkpoint.

    Attributes:
        sizes: by file name; empty unless the checkpoint is complete.
        origin: the run and the call of ``train()`` that saved it.
        step: the Trainer's, which a renamed folder does not show.
        missing: the files that the script wrote only on another disk.
        edited: the CRC-32 of each file that was rewritten since.
        contents: a checksum of each file that workers may load; empty unless this rank compares them.
    """

    name: str
    manifest: dict[str, Any]
    sizes: dict[str, int]
    origin: tuple[int, int]
    step: int | None
    missing: list[str]
    edited: dict[str, int]
    contents: dict[str, int]

    @classmethod
    def read(cls, folder: Path, compares: bool = False) -> _LocalCopy:
        try:
            paths = sorted(folder.rglob("*")) if is_checkpoint_complete(folder) else []
            sizes = {p.relative_to(folder).as_posix(): p.stat().st_size for p in paths if p.is_file()}
            edited = edits.find_edited_files(folder) if sizes else {}
            contents = edits.compute_contents(folder, edited) if sizes and compares else {}
        except OSError:  # loading reports it, on every rank
            sizes = {}
            edited = {}
            contents = {}
        sizes = {n: size for n, size in sizes.items() if not is_local_file(n)}
        position = read_position(folder)
        step = read_state_entry(folder, "global_step")
        origin = (position.run, position.call or 1)
        missing = list_missing_files(folder)
        return cls(folder.name, read_manifest(folder), sizes, origin, step, missing, edited, contents)

    def get_checksum(self, name: str) -> int | None:
        """Return the CRC-32 that a file must have, if that is known."""
        saved: int | None = self.manifest.get("crc32", {}).get(name)
        compared = None if name == TRAINER_STATE else self.contents.get(name)  # that one covers only a part
        return self.edited.get(name, saved or compared)

    def includes(self, name: str) -> bool:
        """Return whether a file was saved on this disk. If it is gone, the copy is damaged, not partial."""
        return name in self.sizes or name in self.manifest.get("files", ())

    def can_regain(self, name: str) -> bool:
        """Return whether a resume takes a file from another disk, if this copy has lost it."""
        if edits.holds_weights(name):
            # A script may have replaced the model by other weights, such as its adapter.
            has_other_weights = any(map(edits.holds_weights, self.sizes))
            return not has_other_weights or any(other.endswith(".index.json") for other in self.sizes)
        if name in edits.OPTIMIZER_FILES[:2]:
            return not edits.has_lost_worker_states(self.manifest, self.sizes)
        return edits.is_loaded_by_trainer(name)


def _fill_in_state(copy: _LocalCopy, copies: Sequence[_LocalCopy]) -> _LocalCopy:
    """Give a copy the step and origin of its save, if only another disk has the Trainer's state."""
    if copy.step is None and (token := copy.manifest.get("token")):
        for other in copies:
            if other.step is not None and other.manifest.get("token") == token:
                return replace(copy, step=other.step, origin=other.origin)
    return copy


def _select_one_save(copies: Sequence[_LocalCopy]) -> dict[int, _LocalCopy]:
    """Return by rank the copies of the save to resume; none if the ranks see different checkpoints.

    After a cut link, each half may hold its own save of a step. That of the lowest rank then wins.
    """
    copies = [_fill_in_state(copy, copies) for copy in copies]
    # An earlier train() may have used this name too.
    origin = max((copy.origin for copy in copies if copy.sizes), default=None)
    held = {rank: copy for rank, copy in enumerate(copies) if copy.sizes and copy.origin == origin}
    was_cut = any(RESCUED in copy.manifest for copy in held.values())
    saves = list(held.values())
    if all(copy.manifest for copy in saves):  # one machine's part of a scheduled sharded save is not enough
        saves.sort(key=lambda copy: SHARDS not in copy.manifest)
    compared = saves[:1] if was_cut else saves
    tokens = {copy.manifest.get("token") for copy in compared}
    if len(tokens) != 1 or len({copy.name for copy in copies}) != 1 or len({c.step for c in saves}) != 1:
        return {}
    return {rank: copy for rank, copy in held.items() if copy.manifest.get("token") in tokens}


def _lacks_worker_files(held: dict[int, _LocalCopy]) -> bool:
    """Return whether some workers' files, but not all, are on none of the disks."""
    saved = range(get_saved_world_size(held[min(held)].manifest)[1])
    return len({any(copy.includes(WORKER.format(k)) for copy in held.values()) for k in saved}) > 1


def find_latest_checkpoint(
    plugin: CheckpointablePlugin,
    directory: CheckpointDir,
    is_usable: Callable[[Path], bool] = is_checkpoint_complete,
) -> Path | None:
    """Return this rank's path for the latest checkpoint that is complete on any disk. Collective.

    One that all have is preferred to a later one that lacks a worker's state, as after an interrupted save.
    Those that were deleted on the first machine do not count.
    """
    gather = plugin.handler.gather
    deleted = find_deleted_checkpoints(directory, gather)
    common = directory.find_latest_on_all_ranks(gather, is_usable)
    own = [
        (directory.get_recency_key(path), path.name)
        for path in directory.list_complete_checkpoints().values()
    ]
    for recency, name in sorted(set().union(*gather(own)), reverse=True):
        folder = directory.folder / Path(name).name
        if common and recency <= directory.get_recency_key(common):
            break
        if name in deleted:
            if plugin.accelerator.is_main_process:
                warn_once(
                    f"{folder} was deleted on {get_machine()[0]}, so an earlier checkpoint is resumed. "
                    "Another machine still has it; to resume from that copy, give its path."
                )
            continue
        held = _select_one_save(gather(_LocalCopy.read(folder)))
        can_send_checkpoint = held and plugin.stock_files.can_send_checkpoint(held[min(held)].manifest)
        if held and (not common or (can_send_checkpoint and not _lacks_worker_files(held))):
            return folder
    return common


def share_checkpoint(plugin: CheckpointablePlugin, folder: Path, compares: bool = False) -> None:
    """Send each disk the files of ``folder`` that its ranks need and another disk has. Collective.

    If no rank has the checkpoint, or they have different ones, it is left to loading to say so.

    Args:
        compares: whether this rank checks that its disk has the same weights and state as the first one.

    Raises:
        CheckpointError: on every rank, if a copy is needed and cannot be made.
    """
    gather = plugin.handler.gather
    ranks = range(plugin.accelerator.num_processes)
    held = _select_one_save(gather(_LocalCopy.read(folder, compares))) if len(ranks) > 1 else {}
    if not held:
        return
    manifest = held[min(held)].manifest
    lacking = [rank for rank in ranks if rank not in held]
    if not plugin.stock_files.can_send_checkpoint(manifest):
        if lacking:
            machines = gather(get_machine())
            raise CheckpointError(
                f"the checkpoint {folder} is on {describe_ranks_by_machine(list(held), machines)}, but not "
                f"complete on {describe_ranks_by_machine(lacking, machines)}",
                "every machine needs it, and that of a sharded model is not sent",
                "copy that folder there, for example with rsync -a",
            )
        return
    workers.record_lost_worker_files(manifest, _lacks_worker_files(held))
    is_exact = not manifest or workers.has_file_for_each_rank(plugin, manifest)
    first = held[min(held)]
    name = edits.OPTIMIZER_FILES[0]
    leaves_gossip = workers.has_differing_replicas(manifest) and not plugin.handler.replicas_differ
    if leaves_gossip and name in first.contents and not fnmatch.filter(first.sizes, WORKER.format("*")):
        first.edited[name] = first.contents[name]  # each disk has its own moments, and all need the same
    needed = [_list_needed_files(rank, held, is_exact) for rank in ranks]
    if any(needed):
        _send_needed_files(plugin, folder, held, needed)
    if 0 in held and held[0].contents:  # the disks are compared
        if compares and (local_copy := held.get(plugin.accelerator.process_index)):
            _set_aside_deleted_files(folder, local_copy, held[0])
        gather(None)  # no rank may read the folder before its deleted files have been set aside


def _set_aside_deleted_files(folder: Path, local_copy: _LocalCopy, first: _LocalCopy) -> None:
    """Rename the optional files that were deleted on the first disk, so that no worker loads them."""
    received = {*local_copy.manifest.get(RECEIVED, ()), *list_received_files(folder)}
    expected = {*first.manifest.get("files", ()), *received}
    for name in expected.intersection(local_copy.contents).difference(first.sizes, first.missing):
        if not edits.is_loaded_by_trainer(name):
            (folder / name).replace(folder / (name + REPLACED_SUFFIX))
            warn_once(
                f"{folder / name} was deleted on the first machine, so {get_machine()[0]} keeps its copy "
                f"as *{REPLACED_SUFFIX}."
            )


def warn_of_missing_files(folder: Path) -> None:
    """Warn if a script had written files of a checkpoint only on a disk that has not sent them."""
    if missing := list_missing_files(folder):
        warn_once(
            f"{folder} is not complete on {get_machine()[0]}. It lacks {', '.join(missing)}, which the "
            "script wrote only on another machine. If it loads that, stop the run and copy it from there."
        )


def _send_needed_files(
    plugin: CheckpointablePlugin,
    folder: Path,
    held: dict[int, _LocalCopy],
    needed: list[dict[str, FileSource]],
) -> None:
    gather = plugin.handler.gather
    ranks = range(len(needed))
    manifest = held[min(held)].manifest
    if plugin.accelerator.is_main_process:
        names = {name for files in needed for name in files} - {MANIFEST, "training_args.bin"}
        if unsent := sorted(name for name in names if not is_sendable(name)):
            print_status(f"Pickles and hidden files of {folder} are not sent: {', '.join(unsent)}.")
        differing = {name for rank, copy in held.items() for name in needed[rank] if name in copy.sizes}
        if replaced := sorted(filter(is_sendable, differing)):
            logger.warning(
                "The machines' copies of %s differ in %s. All take the first one's, and keep theirs as *%s.",
                *(folder, ", ".join(replaced), REPLACED_SUFFIX),
            )
    writers = find_writer_of_each_rank(folder.parent, plugin.accelerator.process_index, gather)
    for writer in sorted(set(writers)):
        files = {n: s for k in ranks if writers[k] == writer for n, s in needed[k].items() if is_sendable(n)}
        if files:
            known = held[writer].manifest if writer in held else _forget_files(manifest)
            send_checkpoint_files(plugin.handler, folder, files, writer, known, writer in held)


def _forget_files(manifest: dict[str, Any]) -> dict[str, Any]:
    """Return a manifest that lists only the files that all ranks share and that can be sent."""
    files = manifest.get("files", {})
    shared = {name: files[name] for name in files if parse_file_rank(name) is None and is_sendable(name)}
    return manifest and manifest | {"files": shared}


def _list_needed_files(rank: int, held: dict[int, _LocalCopy], is_exact: bool) -> dict[str, FileSource]:
    """Return the files that ``rank`` reads in a resume and does not have, each with a rank that has it."""
    holders = _find_shared_file_holders(held.get(rank), held)
    if rank not in held:
        sizes = held[min(held)].sizes
        # Where replicas are equal, only one worker's file on each disk holds the weights.
        states = [name for name in sizes if name == WORKER.format(parse_file_rank(name))]
        donor = parse_file_rank(max(states, key=sizes.__getitem__, default=""))
        if states and workers.has_differing_replicas(held[min(held)].manifest):
            # The lowest rank's moments are those of optimizer.pt, so they are sent only once.
            donor = min(parse_file_rank(name) or 0 for name in states)
        holders |= {name: min(held) for name in sizes if donor is not None and parse_file_rank(name) == donor}
    if is_exact:
        for holder, copy in held.items():
            for name in copy.sizes:
                if parse_file_rank(name) == rank and not (rank in held and held[rank].includes(name)):
                    holders.setdefault(name, holder)
    return {
        name: FileSource(k, held[k].sizes[name], held[k].get_checksum(name)) for name, k in holders.items()
    }


def _find_shared_file_holders(own: _LocalCopy | None, held: dict[int, _LocalCopy]) -> dict[str, int]:
    """Return the shared files that a copy lacks or has in an outdated form, each with a rank that has it.

    A script that expects one disk writes, edits and deletes on the first rank, so that rank's copy decides.
    But the training state is lost only if no disk has it.
    """
    first = held[min(held)]
    holders = {name: rank for rank, copy in held.items() for name in first.missing if name in copy.sizes}
    holders |= {name: rank for rank, copy in held.items() for name in copy.sizes if first.can_regain(name)}
    holders |= {name: min(held) for name in first.sizes if parse_file_rank(name) is None}
    if own is None:
        return holders

    def is_outdated(name: str) -> bool:
        # Equal optimizer states need not be equal bytes, so only an edit counts there.
        is_compared = name in first.contents and (name in first.edited or name not in edits.OPTIMIZER_FILES)
        return is_compared and own.contents.get(name, first.contents[name]) != first.contents[name]

    return {name: rank for name, rank in holders.items() if name not in own.sizes or is_outdated(name)}
