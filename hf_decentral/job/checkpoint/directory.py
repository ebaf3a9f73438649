"""Find, choose and delete the numbered checkpoints of a run.

output_dir/checkpoint-500               the Trainer
output_dir/checkpoints/checkpoint_3     Accelerate, with automatic checkpoint naming
output_dir/checkpoints/step_00000500    ``RunFolder``
output_dir/slot-K/...                   with a lighthouse: the same layouts, once for the host in slot K
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

from hf_decentral.job.checkpoint.commit import CheckpointWriter
from hf_decentral.job.checkpoint.disks import Gather, elect_one_writer_per_disk
from hf_decentral.job.checkpoint.folder import (
    REPLICAS,
    describe_unreadable_checkpoint,
    is_checkpoint_complete,
    read_manifest,
    run_on_all_ranks,
)
from hf_decentral.job.checkpoint.position import ScriptPosition, read_position

TRAINER_PREFIX = "checkpoint-"
ACCELERATE_PREFIX = "checkpoints/checkpoint_"
RUN_FOLDER_PREFIX = "checkpoints/step_"
_SLOT_PREFIX = "slot-"
# A checkpoint that is being overwritten is backed up under such a hidden name.
_BACKUP_NAME = re.compile(r"\.(.+)\.(former|old)")


class CheckpointDir:
    """Finds and deletes a run's numbered checkpoints, ``root/<prefix><number>``, on this process's disk.

    Args:
        root: the run's output directory, which need not exist.
        prefix: the path from ``root`` up to the number.
        by_run: whether a Trainer's later run counts as newer than an earlier run's higher step.

    Attributes:
        folder: the directory that directly contains the checkpoints.
    """

    def __init__(self, root: str | Path, prefix: str, by_run: bool = False) -> None:
        self.root = Path(root)
        self._prefix = prefix
        self._by_run = by_run
        self.folder = (self.root / prefix).parent
        self._name_prefix = Path(prefix).name

    def get_checkpoint_path(self, number: int, digits: int = 1) -> Path:
        """Return the path of checkpoint ``number``, which is zero-padded to ``digits`` digits in the name."""
        return self.folder / f"{self._name_prefix}{number:0{digits}d}"

    def parse_checkpoint_number(self, path: Path) -> int | None:
        """Return the number in a checkpoint's name, or None for any other name."""
        digits = path.name.removeprefix(self._name_prefix)
        return int(digits) if digits != path.name and digits.isdecimal() else None

    def get_recency_key(self, path: Path) -> tuple[int, int, int]:
        """Return a key that is highest for the latest checkpoint. It ends with the checkpoint's number."""
        number = self.parse_checkpoint_number(path) or 0
        positions = [read_position(path) if self._by_run else ScriptPosition()]
        if self._by_run and not positions[0].run:
            # A checkpoint without a record belongs to the latest run that began before it was saved.
            others = map(read_position, self.list_all_checkpoints().values())
            positions += [other for other in others if other.run and other.unrecorded_step < number]
        return max((position.run, position.call or 1, number) for position in positions)

    def list_all_checkpoints(self) -> dict[int, Path]:
        """Return all checkpoints by number, oldest first, including incomplete ones."""
        numbers = {
            path: self.parse_checkpoint_number(path) for path in self.folder.glob(f"{self._name_prefix}*")
        }
        return dict(sorted((n, path) for path, n in numbers.items() if n is not None and path.is_dir()))

    def list_complete_checkpoints(self) -> dict[int, Path]:
        """Return the complete checkpoints by number, oldest first."""
        return {
            number: path
            for number, path in self.list_all_checkpoints().items()
            if is_checkpoint_complete(path)
        }

    def find_latest(self, *others: CheckpointDir) -> Path | None:
        """Return the latest complete checkpoint in this directory or ``others``; this one wins a tie.

        A checkpoint that an interrupted save left under its backup name counts too; see
        :meth:`restore_backups`.
        """
        found = {n: path for each in (*others, self) for n, path in each.list_complete_checkpoints().items()}
        found |= {
            self.parse_checkpoint_number(path) or 0: path for path, _ in self._list_backed_up_checkpoints()
        }
        return found[max(found)] if found else None

    def _list_backed_up_checkpoints(self) -> list[tuple[Path, bool]]:
        """Return the checkpoints that an interrupted overwrite left under a backup name.

        Each item is the original path, and whether the new checkpoint was being written directly to it.
        """
        matches = filter(None, (_BACKUP_NAME.fullmatch(path.name) for path in self.folder.glob(".*")))
        found = [(self.folder / match[1], match[2] == "former") for match in matches]
        return sorted(entry for entry in found if self.parse_checkpoint_number(entry[0]) is not None)

    def restore_backups(self, rank: int, gather: Gather, folder_name: str | None = None) -> None:
        """Restore the checkpoints that a killed process was overwriting, from their backups. Collective.

        If the interrupted save had completed on every disk, the new checkpoint is kept instead. Pass a folder
        name as ``folder_name`` to recover just that checkpoint.
        """
        local_backups = [
            (path.name, in_place)
            for path, in_place in self._list_backed_up_checkpoints()
            if folder_name in (None, path.name)
        ]
        for name, in_place in sorted(set().union(*gather(local_backups))):
            target = self.folder / name
            exists = target.exists() or (name, in_place) in local_backups
            writer = CheckpointWriter(target, rank, gather, in_place)
            replacements = set().union(*gather([writer.get_id_of_save_in_target()] if exists else []))
            # Only one rank on each disk acts, since a second one could delete what the first has restored.
            is_writer = rank in elect_one_writer_per_disk(self.folder, rank, gather)
            actions = [writer.recover_interrupted_save]
            if len(replacements) > 1:
                # The disks hold different saves, so all of them return to the backup.
                actions.insert(0, writer.discard_new_checkpoint)
            for action in actions:
                run_on_all_ranks(
                    gather, action if is_writer else lambda: None, describe_unreadable_checkpoint(target)
                )

    def find_latest_on_all_ranks(
        self, gather: Gather, is_usable: Callable[[Path], bool] = is_checkpoint_complete
    ) -> Path | None:
        """Return the latest checkpoint that every rank has, complete and from the same save. Collective.

        Hosts without a shared disk may have stopped at different ones.
        """
        usable = sorted(filter(is_usable, self.list_all_checkpoints().values()), key=self.get_recency_key)
        local_checkpoints = {
            (folder.name, read_manifest(folder).get("token"), *self.get_recency_key(folder)): folder
            for folder in usable
        }
        common = set.intersection(*map(set, gather(list(local_checkpoints))))
        return next((path for key, path in reversed(local_checkpoints.items()) if key in common), None)

    def get_host_directory(self, host_index: int | None) -> CheckpointDir:
        """Return the checkpoint directory of host ``host_index`` in a fault-tolerant (lighthouse) run."""
        return CheckpointDir(self.root / f"{_SLOT_PREFIX}{host_index}", self._prefix)

    def list_host_directories(self) -> list[CheckpointDir]:
        """Return the per-host checkpoint directories that a fault-tolerant (lighthouse) run has created."""
        return [CheckpointDir(path, self._prefix) for path in sorted(self.root.glob(f"{_SLOT_PREFIX}*"))]

    def rotate_checkpoints(
        self, limit: int | None, best: Path | None = None, candidates: Sequence[Path] | None = None
    ) -> None:
        """Delete the oldest checkpoints until ``limit`` remain; None keeps all.

        Up to four are kept even beyond the limit: ``best``, the latest, the latest with finite weights, and
        the latest with finite weights that were averaged over the workers.

        Args:
            candidates: the checkpoints to consider, oldest first. Default: all, by number.
        """
        if limit is None:
            return
        paths = list(self.list_all_checkpoints().values() if candidates is None else candidates)
        manifests = {
            path: read_manifest(path, any_version=True) for path in paths if is_checkpoint_complete(path)
        }
        finite = [
            path
            for path, manifest in manifests.items()
            if (manifest["finite"] if manifest else read_position(path).is_finite)
        ]
        averaged = [path for path in finite if REPLICAS not in manifests[path]]
        protected = {*paths[-1:], *finite[-1:], *averaged[-1:], best}

        deletable = [path for path in paths if path not in protected]
        excess = max(0, len(paths) - limit)
        for path in deletable[:excess]:
            shutil.rmtree(path, ignore_errors=True)

    def delete_oldest_to_make_room(self, limit: int) -> None:
        """Delete the oldest checkpoints so that one more fits into ``limit``, as stock Accelerate does."""
        paths = list(self.list_all_checkpoints().values())
        for path in paths[: max(0, len(paths) + 1 - limit)]:
            shutil.rmtree(path)
