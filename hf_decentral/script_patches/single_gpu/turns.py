"""Let the first worker of a machine run ahead of the others wherever the script touches files.

It then finds the disk as the script alone would, and takes the same branches. The others follow when it waits
for them, and keep what it has written. No wait is endless, since a script may itself wait for another worker.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress

from hf_decentral.script_patches.single_gpu.journal import Journal, SkippedChange, list_folders

HEAD_START_SECONDS = 60.0
_POLL_SECONDS = 0.01
_POLLING_LOOKS, _POLLING_SECONDS = 5, 1.0  # looks in a row at one path that count as waiting for it
_MOST_POLLED_PATHS = 16  # a loop that looks at more is at work
_Looks = tuple[int, float]  # how many, and since when


class FileTurns:
    """Decides when this worker may touch a path. All paths are absolute."""

    def __init__(self, journal: Journal, workers: int) -> None:
        self._journal = journal
        self._others = [rank for rank in range(workers) if rank != journal.local_rank]
        self._earlier = list(range(journal.local_rank))
        self._deadlines: dict[tuple[int, int], float] = {}  # by stage and awaited worker
        self._scratch: set[tuple[int, str]] = set()  # by stage, the paths that earlier workers have vacated
        self._in_a_row: dict[str, _Looks] = {}  # at the latest path
        self._recent: dict[str, _Looks] = {}
        self._excused: set[tuple[int, type[OSError], str]] = set()

    @property
    def _stage(self) -> int:
        return self._journal.read_progress(self._journal.local_rank).stage

    def wait_for_first(self) -> None:
        """Wait until the machine's first worker has finished this stage."""
        for rank in self._earlier[:1]:
            self._wait_for(rank)

    def wait_to_change(self, path: str) -> None:
        """Wait for the first worker. If it has used the path and left nothing, the others take turns too."""
        self.wait_for_first()
        is_left_by_first = os.path.lexists(path) and not self._was_changed(self._earlier[1:], path)
        if self.was_changed_earlier(path) and not is_left_by_first:
            for rank in self._earlier:
                self._wait_for(rank)
            if not os.path.lexists(path):
                self._scratch.add((self._stage, path))

    def wait_to_read(self, path: str) -> None:
        """Wait for each worker that is ahead and has changed the path, so that its work is complete."""
        # Another worker is ahead of the first only if it has given up waiting.
        for rank in self._earlier[:1] or self._others:
            worker = self._journal.read_progress(rank)
            if worker.has_affected(path, self._stage) or (rank == 0 and path in worker.writing):
                self._wait_for(rank)
                self._wait_until_written(rank, path, since=0.0)

    def find_awaited_changes(self, path: str) -> dict[str, SkippedChange]:
        """Count a look of the first worker, and return the skipped changes for which it keeps polling."""
        if self._earlier:
            return {}
        if _count_look(self._in_a_row, path, most_paths=1) >= _POLLING_SECONDS:
            self._journal.record("poll")
            self._in_a_row.clear()
        if _count_look(self._recent, path, _MOST_POLLED_PATHS) < HEAD_START_SECONDS:
            return {}
        stage = self._stage
        related = {path, *list_folders(path)}
        return {
            source: change
            for source, change in self._journal.skipped.items()
            if change.stage == stage and time.monotonic() - change.noticed_at >= HEAD_START_SECONDS
            if not related.isdisjoint((source, change.target)) or os.path.dirname(source) == path
        }

    def record_skip(self, path: str, target: str = "", content: bytes | None = None) -> None:
        """Note a deletion, move or write that this worker skips, in case the first comes to wait for it."""
        if not self._journal.read_progress(0).has_finished(self._stage):
            self._journal.record("skip", [path, target, None if content is None else content.hex()])

    def wait_until_closed(self, path: str) -> None:
        """Wait until the earlier workers have closed a file that this one has just closed."""
        for rank in self._earlier:
            self._wait_until_written(rank, path, since=time.time())

    def was_changed_earlier(self, path: str) -> bool:
        """Return whether an earlier worker has changed the path in this stage, or is still writing it."""
        return self._was_changed(self._earlier, path)

    def _was_changed(self, ranks: list[int], path: str) -> bool:
        workers = map(self._journal.read_progress, ranks)
        return any(worker.has_changed(path, self._stage) or path in worker.writing for worker in workers)

    def is_taken(self, path: str) -> bool:
        """Return whether the path holds an earlier worker's result, which must stay."""
        if not (self.was_changed_earlier(path) and os.path.lexists(path)):
            return False
        first = self._journal.read_progress(0)
        # The first worker may be waiting for this very change, as when a deleted file is the answer.
        is_awaited = first.polled_in == self._stage and not first.has_finished(self._stage)
        return (self._stage, path) not in self._scratch and not (is_awaited and os.path.isfile(path))

    def excuse_once(self, error: OSError, path: str) -> bool:
        """Return whether another worker has caused an error by changing the path first.

        A second such error is the script's, which would get it alone too.
        """
        case = (self._stage, type(error), path)
        stages = (self._journal.read_progress(rank).changed.get(path, -1) for rank in self._others)
        is_excused = case not in self._excused and max(stages) >= self._stage
        self._excused.add(case)
        return is_excused

    def renew_excuses(self) -> None:
        """Excuse each error once more, since this worker has left something that the script believes gone."""
        self._excused.clear()

    def _wait_for(self, rank: int) -> None:
        stage = self._stage
        deadline = self._deadlines.setdefault((stage, rank), time.monotonic() + HEAD_START_SECONDS)
        while not self._journal.read_progress(rank).has_finished(stage) and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)

    def _wait_until_written(self, rank: int, path: str, since: float) -> None:
        """Wait while a worker writes a file, which may outlast the head start as long as the file grows."""
        with suppress(OSError):
            while path in (writer := self._journal.read_progress(rank)).writing:
                idle_seconds = time.time() - max(since, os.path.getmtime(path))
                if writer.has_finished(self._stage) or idle_seconds > HEAD_START_SECONDS:
                    return
                time.sleep(_POLL_SECONDS)


def _count_look(recent: dict[str, _Looks], path: str, most_paths: int) -> float:
    """Add a look, and return for how many seconds the script has been polling that path."""
    if path not in recent and len(recent) == most_paths:
        recent.clear()
    looks, since = recent.get(path, (0, time.monotonic()))
    recent[path] = (looks + 1, since)
    return time.monotonic() - since if looks + 1 >= _POLLING_LOOKS else 0.0
