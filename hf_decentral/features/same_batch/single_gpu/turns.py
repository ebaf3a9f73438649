"""Let the first worker of a machine run ahead of the others wherever the script touches files.

It then finds the disk as the script alone would. The others follow when it waits for them, and keep what it
has written. It also pauses for them before a change that could alter their branches or remove their input.
No wait is endless, since a script may itself wait for another worker.
"""

from __future__ import annotations

import os
import time
import zlib
from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from os.path import dirname

from hf_decentral.features.same_batch.single_gpu.journal import Journal, Progress, SkippedChange, list_folders

HEAD_START_SECONDS = 60.0
_POLL_SECONDS = 0.002
# Looks in a row at one path that count as waiting for it.
_POLLING_LOOKS = 5
_POLLING_SECONDS = 1.0
_MOST_POLLED_PATHS = 16  # a loop that looks at more is at work
_Looks = tuple[int, float]  # how many, and since when


class FileTurns:
    """Decides when this worker may touch a path. All paths are absolute."""

    def __init__(self, journal: Journal, workers: int) -> None:
        self._journal = journal
        self._workers = [journal.workers[rank] for rank in range(workers)]
        self._first = self._workers[0]
        self._own = self._workers[journal.local_rank]
        self._others = [worker for worker in self._workers if worker is not self._own]
        self._earlier = self._workers[: journal.local_rank]
        self._waited = defaultdict[tuple[int, str], float](float)  # seconds, by stage and purpose
        self._scratch: set[tuple[int, int, str]] = set()  # the paths that earlier workers have vacated
        self._drafts: set[str] = set()  # the sources of moves
        self._seen = deque[str](maxlen=1024)  # the paths that the script has last looked at
        self._locks: dict[int, os.stat_result] = {}  # by file descriptor
        self._in_a_row: dict[object, _Looks] = {}  # at the latest path
        self._recent: dict[object, _Looks] = {}
        self._excused: set[tuple[int, int, type[OSError], str]] = set()

    def wait_to_lock(self, descriptor: int) -> None:
        """Wait for the first worker before taking a lock, which it may need. Closing the file unlocks it."""
        self.wait_for_first()
        self._locks[descriptor] = os.fstat(descriptor)

    def _holds_lock(self) -> bool:
        for descriptor, locked in list(self._locks.items()):
            with suppress(OSError):
                if os.path.samestat(os.fstat(descriptor), locked):
                    continue
            del self._locks[descriptor]
        return bool(self._locks)

    def wait_to_change(self, path: str, removed: str = "", mode: str = "") -> None:
        """Wait for a turn to change a path.

        Args:
            removed: that path if it is deleted, or a move's source.
            mode: that of ``open``, if the script writes to the path.
        """
        stage = self._journal.read_stage()
        first = self._first
        call = _identify_call("delete" if removed == path else "write", path)
        if removed != path:
            self._drafts.add(removed)
        # Native code reads unseen, so the others may still need what this stage has written.
        overwrites = "w" in mode and self._own.changed.get(path) == stage and path not in self._drafts
        # No branch depends on a new file that the script writes without having looked at it.
        if not (self._earlier or self._holds_lock()) and (not mode or overwrites or path in self._seen):
            self._pause_for_others(stage, [path, removed])

        def can_follow() -> bool:
            paused, draft = first.pause or ("", "")
            if first.has_changed(removed, stage) and not os.path.lexists(removed):
                return True
            if removed and not any(worker.has_changed(removed, stage) for worker in (first, self._own)):
                return False  # the first may still need it
            is_behind = self._own.calls[call] < first.calls[call]
            if (path, removed == path) == (paused, draft == paused) and not is_behind:
                return False  # this is the very change that the first has yet to make
            if first.has_changed(path, stage):
                return removed == path or os.path.lexists(path)
            # A temporary file has another name on each worker.
            is_beside_draft = first.has_changed(draft, stage) and dirname(draft) == dirname(path)
            return (bool(mode) and is_beside_draft) or self._own.changed.get(path) == stage

        if not (self.wait_for_first(can_follow) or can_follow() or self._own.polled_in == stage):
            self._journal.record("poll")
        self._journal.record("call", call)
        is_left_by_first = os.path.lexists(path) and not self.was_changed_earlier(path, start=1)
        if self.was_changed_earlier(path) and not is_left_by_first:  # a scratch file, used in turns
            self._wait_until("scratch", lambda: all(map(self._has_caught_up, self._earlier[1:])))
            if not os.path.lexists(path):
                self._scratch.add((stage, self._first.turn, path))

    def _pause_for_others(self, stage: int, change: list[str]) -> None:
        """Let the others run up to the first worker's next change, so that they see the files before it."""

        def is_over() -> bool:
            is_polling = any(worker.polled_in == stage for worker in self._workers)
            is_late = self._waited[stage, "pause"] >= HEAD_START_SECONDS
            return is_polling or is_late or all(map(self._has_caught_up, self._others))

        # A subprocess does not know whether the other workers are training.
        if self._own.processes == {os.getpid()} and not is_over():
            self._journal.record("turn", [self._own.turn + 1, change])
            self._wait_until("pause", is_over)
            self._journal.record("turn", [self._own.turn + 1, None])

    def _has_caught_up(self, worker: Progress) -> bool:
        is_waiting = self._first.pause is not None and worker.turn == self._first.turn
        return is_waiting or worker.has_finished(self._own.stage)

    def wait_to_read(self, path: str, opens: bool) -> None:
        """Wait for each worker that is ahead and has changed the path, so that its work is complete."""
        self._seen.append(path)
        stage = self._journal.read_stage()
        first = self._first

        def is_coming() -> bool:  # as a file that only the first writes, like that of save_metrics()
            folders = (first.pause[0], dirname(first.pause[0])) if opens and first.pause else ()
            return dirname(path) in folders and not os.path.exists(path)

        def is_early() -> bool:  # if the first has had a write of its own, the count of writes misleads
            is_rewritten = first.pause is not None and first.pause[0] == path != first.pause[1]
            has_written = self._own.calls[_identify_call("write", path)] > 0
            return opens and is_rewritten and has_written and self._own.calls[read] >= first.calls[read]

        read = _identify_call("read", path)
        if self._earlier and (first.has_affected(path, stage) or path in first.writing or is_coming()):
            self.wait_for_first(lambda: not (is_coming() or is_early()))
            self.wait_until_closed(path, since=0.0, writer=first)
        if opens and first.changed.get(path) == stage:
            self._journal.record("call", read)
        if self._earlier:
            return
        for worker in self._others:
            if worker.polled_in == stage and worker.has_affected(path, stage):
                self._wait_until("read", partial(worker.has_finished, stage))
                self.wait_until_closed(path, since=0.0, writer=worker)

    def find_awaited_changes(self, path: str) -> dict[str, SkippedChange]:
        """Count a look at a path, and return the skipped changes for which the first worker keeps polling."""
        stage = self._journal.read_stage()
        if _count_look(self._in_a_row, (stage, self._first.turn, path), most_paths=1) >= _POLLING_SECONDS:
            self._journal.record("poll")
            self._in_a_row.clear()
        if self._earlier or _count_look(self._recent, path, _MOST_POLLED_PATHS) < HEAD_START_SECONDS:
            return {}
        related = {path, *list_folders(path)}
        return {
            source: change
            for source, change in self._journal.skipped.items()
            if change.stage == stage and time.monotonic() - change.noticed_at >= HEAD_START_SECONDS
            if not related.isdisjoint((source, change.target)) or dirname(source) == path
        }

    def record_skip(self, path: str, target: str = "", content: bytes | None = None) -> None:
        """Note a deletion, move or write that this worker skips, in case the first comes to wait for it."""
        self._excused.clear()  # this worker leaves something that the script believes gone
        if not self._first.has_finished(self._journal.read_stage()):
            self._journal.record("skip", [path, target, None if content is None else content.hex()])

    def wait_until_closed(self, path: str, since: float, writer: Progress | None = None) -> None:
        """Wait until a writer, or each earlier worker, has closed a file, or the file has stopped growing."""
        if self._first.pause and writer is None:
            self.wait_for_first(lambda: path not in self._first.writing)
        writers = [writer] if writer else self._earlier
        for other in writers:
            with suppress(OSError):
                while not other.has_finished(self._journal.read_stage()) and path in other.writing:
                    idle_seconds = time.time() - max(since, os.path.getmtime(path))
                    if idle_seconds > HEAD_START_SECONDS or self._has_caught_up(other):
                        break
                    time.sleep(_POLL_SECONDS)

    def was_changed_earlier(self, path: str, start: int = 0) -> bool:
        """Return whether an earlier worker, from rank ``start`` on, changes the path in this stage."""
        stage = self._journal.read_stage()
        return any(other.has_changed(path, stage) or path in other.writing for other in self._earlier[start:])

    def is_taken(self, path: str) -> bool:
        """Return whether the path holds an earlier worker's result, which must stay."""
        is_result = self.was_changed_earlier(path) and os.path.lexists(path)
        stage = self._own.stage
        first = self._first
        # The first worker may be waiting for this very change, as when a deleted file is the answer.
        is_awaited = first.polled_in == stage and not first.has_finished(stage) and os.path.isfile(path)
        return is_result and (stage, first.turn, path) not in self._scratch and not is_awaited

    def excuse_once(self, error: OSError, path: str) -> bool:
        """Return whether another worker has caused an error by changing the path first.

        A second such error is the script's, which would get it alone too.
        """
        case = (self._journal.read_stage(), self._first.turn, type(error), path)
        stages = (worker.changed.get(path, -1) for worker in self._others)
        is_excused = case not in self._excused and max(stages) >= self._own.stage
        self._excused.add(case)
        return is_excused

    def wait_for_first(self, can_follow: Callable[[], bool] = lambda: True) -> bool:
        """Wait until the first worker ends its stage, or pauses while ``can_follow``; False on a timeout."""

        def is_turn() -> bool:
            if self._first.pause and (can_follow() or self._holds_lock()):  # the first may need that lock
                return True
            if self._first.pause and self._own.turn != self._first.turn:
                self._journal.record("turn", [self._first.turn, None])
            return self._first.has_finished(self._own.stage)

        if self._first.pause:  # which renews its head start
            self._waited[self._own.stage, "follow"] = 0.0
        return not self._earlier or self._wait_until("follow", is_turn)

    def _wait_until(self, purpose: str, is_ready: Callable[[], bool]) -> bool:
        while self._waited[key := (self._journal.read_stage(), purpose)] < HEAD_START_SECONDS:
            if is_ready():
                return True
            began = time.monotonic()
            time.sleep(_POLL_SECONDS)
            self._waited[key] += time.monotonic() - began
        return is_ready()


def _identify_call(kind: str, path: str) -> int:
    """Return a checksum, which keeps the journal shorter than the path would."""
    return zlib.crc32(os.fsencode(kind + path))


def _count_look(recent: dict[object, _Looks], path: object, most_paths: int) -> float:
    """Add a look, and return for how many seconds the script has been polling that path."""
    if path not in recent and len(recent) == most_paths:
        recent.clear()
    looks, since = recent.get(path, (0, time.monotonic()))
    recent[path] = (looks + 1, since)
    return time.monotonic() - since if looks + 1 >= _POLLING_LOOKS else 0.0
