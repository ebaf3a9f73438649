"""Tell the checkpoints that a user has deleted on the first machine from those that it never had.

An ordinary save completes on every disk of its run, or on none. So if a machine of that run lacks the folder
but still has an earlier checkpoint, the folder was deleted. A rescue is saved only by the survivors.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from hf_decentral.job.checkpoint.directory import CheckpointDir
from hf_decentral.job.checkpoint.disks import Gather
from hf_decentral.job.checkpoint.folder import RESCUED, is_checkpoint_complete, read_manifest
from hf_decentral.job.checkpoint.position import hash_hostname, read_position
from hf_decentral.job.checkpoint.random_states import was_saved_by_one_process


class _Save(NamedTuple):
    name: str
    recency: tuple[int, int, int]
    run: int
    hosts: Sequence[str]
    is_complete: bool
    is_rescued: bool
    is_of_one_process: bool

    @classmethod
    def read(cls, directory: CheckpointDir, folder: Path) -> _Save:
        position = read_position(folder)
        manifest = read_manifest(folder)
        return cls(
            name=folder.name,
            recency=directory.get_recency_key(folder),
            run=position.run,
            hosts=position.hosts,
            is_complete=is_checkpoint_complete(folder),
            is_rescued=RESCUED in manifest,
            is_of_one_process=was_saved_by_one_process(folder),
        )

    def was_written_on(self, host: str, kept: Sequence[_Save]) -> bool:
        """Return whether a host, which still has the checkpoints ``kept``, took part in this save."""
        if self.is_rescued or self.is_of_one_process:
            return False
        # Accelerate loops and earlier releases record no hosts.
        return host in self.hosts if self.hosts else any(save.run == self.run for save in kept)


def find_deleted_checkpoints(directory: CheckpointDir, gather: Gather) -> set[str]:
    """Return the names of the latest checkpoints that the first disk has had, and lacks now. Collective."""
    local = [_Save.read(directory, folder) for folder in directory.list_all_checkpoints().values()]
    (host, first), *others = gather((hash_hostname(), local))
    kept = [save for save in first if save.is_complete]
    if not kept:  # the machine is new, or has lost its disk
        return set()
    latest = max(save.recency for save in kept)
    present = {save.name for save in first}
    remote = [save for _, saves in others for save in saves if save.is_complete]
    later = [save for save in remote if save.recency > latest and save.name not in present]
    deleted = [save for save in later if save.was_written_on(host, kept)]
    # Going back also discards the rescues of the abandoned steps.
    last_run = max((save.run for save in deleted), default=-1)
    rescues = [save for save in later if save.is_rescued and save.run <= last_run]
    return {save.name for save in deleted + rescues}
