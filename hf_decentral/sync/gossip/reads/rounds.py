"""Let all processes take part in one process's read, whatever their scripts are doing.

Reads happen in *rounds*, one at a time. A reader begins a round by waking the next process, whose thread
wakes the next, and so on around a ring. Then all gather who is reading, and answer together.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import cache, wraps
from itertools import count
from typing import Any, NamedTuple, Protocol
from weakref import WeakValueDictionary

import torch
import torch.distributed as dist

from hf_decentral.errors import DecentralizedError, PeerLost
from hf_decentral.sync.gossip import stopping
from hf_decentral.sync.gossip.bucket import defer_signal_handlers
from hf_decentral.sync.gossip.reads.activity import Position, activity
from hf_decentral.sync.gossip.reads.means import Connections, Note, compute_means
from hf_decentral.sync.replicas.listeners import add_backward_listener
from hf_decentral.sync.transport import ProcessTransport, interception
from hf_decentral.sync.transport.groups import TransportGroups, get_backend_string_with_gloo, remove_nccl
from hf_decentral.sync.transport.layout import ShardLayout, create_groups_and_get_own
from hf_decentral.sync.transport.link import tags
from hf_decentral.sync.transport.link.core import Link
from hf_decentral.sync.transport.nodes import NodeRanks
from hf_decentral.sync.transport.routes import get_staged_backend
from hf_decentral.utils.log import print_notice_once

POLL_SECONDS = 0.002
_HEARTBEAT_SECONDS = 0.5  # between the rounds with which an ended process asks whether it is still needed
_BLOCKED_SECONDS = 5.0  # after which a script that is behind a reader may be waiting for it
_FOREVER = timedelta(days=3650)
_WAKE_TAG = tags.get_first_channel_tag(1)
_WAITS_FOR_EDIT = (
    "A save or read of edited weights waits up to five minutes for process {} to edit them too. "
    "If only one process edits them, call accelerator.wait_for_everyone() on all, right after its save."
)


class Request(NamedTuple):
    """A read that waits for its answer.

    Attributes:
        number: that of the models, which is equal on all processes.
        has_written: whether the reader has written weights since its last step, as the others may yet do.
    """

    number: int
    position: Position
    has_written: bool
    barriers: int


class _Status(NamedTuple):
    request: Request | None
    position: Position
    has_ended: bool


class _Models(Protocol):
    @property
    def may_be_read_alone(self) -> bool: ...

    def answer(self, rounds: ReadRounds, is_reader: bool) -> bool: ...

    def read(self) -> None: ...

    def mark_equal(self) -> None: ...


class ReadRounds:
    """This process's thread that answers reads, and its connections. Use :func:`open_read_rounds`.

    Attributes:
        request: this process's own read, until a round has answered it.
        kept: models that another process may still read, which must outlive the script's ``main()``.
        has_ended: whether the script has ended.
        is_closed: whether no further round is possible.
    """

    def __init__(self, connections: Connections, link: Link, groups: Sequence[Any]) -> None:
        self.connections = connections
        self.groups = groups
        self.request: Request | None = None
        self.kept: _Models | None = None
        self.has_ended = False
        self.is_closed = False
        self._link = link
        self._pid = os.getpid()
        self._numbers = count()
        self._models = WeakValueDictionary[int, _Models]()
        self._statuses: list[_Status] = []
        self._condition = threading.Condition()
        self._begun = 0
        self._barriers = 0  # those of the readers in the present round
        self._deadline = 0.0
        self._is_running = False
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._listen, name="hf_decentral reads", daemon=True)
        self._thread.start()
        atexit.register(self.end)

    @property
    def stands_still(self) -> bool:
        """Whether the script has ended, or waits for a reader in a barrier, as a signal's handler may."""
        return self.has_ended or (activity.barriers > self._barriers and time.monotonic() > self._deadline)

    def register(self, models: _Models) -> int:
        """Answer the reads of a new training, and return its number. All processes must call it."""
        number = next(self._numbers)
        self._models[number] = models
        self.kept = None
        activity.position = Position()
        return number

    # ---- rounds ----

    def ask(self, request: Request, has_answer: Callable[[], bool]) -> None:
        """Run rounds until one has answered a request.

        Args:
            has_answer: whether another reader's round has brought the mean, too late to see the request.

        Raises:
            PeerLost: a process has failed or ended.
        """

        def is_open() -> bool:
            return self.request is not None and not has_answer()

        self.request = request
        try:
            while self._take_turn(is_open):
                self._run_round()
            if is_open():
                if isinstance(self._error, DecentralizedError):
                    raise self._error
                cause = RuntimeError(str(self._error or "it ended"))
                raise self.connections.everybody.make_peer_lost_error(cause)
        finally:
            self.request = None

    def _listen(self) -> None:
        signal = torch.zeros(1, device="cpu")
        previous = (self._link.rank - 1) % self._link.size
        try:
            for number in count(1):
                with interception.leave_collectives_to_torch():
                    self._link.receive(signal, previous, _WAKE_TAG).wait(_FOREVER)
                if self._take_turn(lambda: self._begun < number):  # noqa: B023
                    self._run_round()
        except Exception as error:
            with self._condition:  # a round in progress may still get all its messages
                self._condition.wait_for(lambda: not self._is_running)
            self._close(error)

    def _take_turn(self, is_needed: Callable[[], bool]) -> bool:
        """Wait for the round in progress, and return whether this thread is to run another."""
        with self._condition:
            self._condition.wait_for(lambda: not (self._is_running and is_needed()))
            if self.is_closed or not is_needed():
                return False
            self._begun += 1
            self._is_running = True
            return True

    def _run_round(self) -> None:
        link = self._link
        transport = self.connections.everybody
        try:
            with interception.leave_collectives_to_torch(), torch.inference_mode(False), torch.no_grad():
                with transport.translate_errors():
                    waking = link.send(torch.zeros(1, device="cpu"), (link.rank + 1) % link.size, _WAKE_TAG)
                statuses = transport.gather(_Status(self.request, activity.position, self.has_ended))
                with transport.translate_errors():
                    waking.wait()
                requests = [status.request for status in statuses if status.request]
                if requests:
                    number = min(request.number for request in requests)
                    self._answer(number, [request for request in requests if request.number == number])
                self._statuses = statuses
        except BaseException as error:
            self._close(error)
            raise
        finally:
            with self._condition:
                self._is_running = False
                self._condition.notify_all()

    def _answer(self, number: int, requests: Sequence[Request]) -> None:
        """Wait until this process's weights are those of the readers' point in the script, and offer them."""
        # The earliest readers come first, since the others may need their turns to reach a later point.
        steps = min(request.position.steps for request in requests)
        earliest = [request for request in requests if request.position.steps == steps]
        writers = [request.position for request in earliest if request.has_written]
        self._barriers = min(request.barriers for request in requests)
        self._deadline = time.monotonic() + _BLOCKED_SECONDS
        while self.request is None and not (self.stands_still or self.is_closed):
            is_late = time.monotonic() > self._deadline
            is_overdue = time.monotonic() > self._deadline + 60 * _BLOCKED_SECONDS  # a save may come first
            # What a reader has written, this script may write too before it reads, or goes past that point.
            is_past = is_overdue or all(map(activity.position.is_past, writers))
            if activity.position.steps >= steps and is_past:
                break
            if is_late and not (activity.has_complete_weights or self.stands_still):
                # The awaited worker may have begun a read since, which only a new round would see.
                self.connections.everybody.gather(Note(is_blocked=True))
                return
            if is_late and not is_past:
                print_notice_once(_WAITS_FOR_EDIT.format(self._link.rank))
            time.sleep(POLL_SECONDS)

        own = self.request
        # A read that has come in late may follow writes for which the others have not waited.
        is_reader = own is not None and own.number == number and (bool(writers) or not own.has_written)
        models = self._models.get(number)
        if models is None:
            compute_means(self.connections, self.connections.everybody.gather(Note()), {}, [])
        elif models.answer(self, is_reader) and is_reader:
            self.request = None

    # ---- the end ----

    def end(self) -> None:
        """Keep answering at the script's end, until the others have ended too or have gone past it."""
        if self.has_ended or os.getpid() != self._pid:
            return
        self.has_ended = True
        is_needed = any(models.may_be_read_alone for models in self._models.values())
        with suppress(DecentralizedError):
            while is_needed and not _is_failing():
                with defer_signal_handlers():
                    if self._take_turn(lambda: True):
                        self._run_round()
                is_needed = self._wait_for_others()
        if not _is_failing():
            with self._condition:  # the round in progress may be another's last read
                self._condition.wait_for(lambda: not self._is_running)
        self._close(None)
        self._thread.join(_HEARTBEAT_SECONDS)  # a thread that wakes during the interpreter's exit aborts it

    def _wait_for_others(self) -> bool:
        """Wait between two heartbeats; return False once no process can need this one's weights."""

        def is_over() -> bool:
            has_all_ended = all(status.has_ended for status in self._statuses)
            # Such a process is about to wait for this one in vain, and must get its error.
            is_left_behind = any(status.position.is_past(activity.position) for status in self._statuses)
            return self.is_closed or has_all_ended or is_left_behind

        with self._condition:
            return not self._condition.wait_for(is_over, _HEARTBEAT_SECONDS)

    def end_before_groups_are_destroyed(self) -> None:
        """Take the trained models for whatever the script does without process groups, and end."""
        if not (self.has_ended or _is_failing()):
            for models in list(self._models.values()):
                with suppress(PeerLost):
                    models.read()
                    models.mark_equal()
        self.end()

    def _close(self, error: BaseException | None) -> None:
        """Close the connections, which ends the other processes' rounds too."""
        with self._condition:
            self._error = self._error or error
            self.is_closed = True
            self._condition.notify_all()
        with interception.leave_collectives_to_torch():
            self._link.abort()


def _is_failing() -> bool:
    """Return whether the script ends by an error or a signal, and so must wait for nobody."""
    has_error = sys.exc_info()[0] not in (None, SystemExit) or getattr(sys, "last_type", None) is not None
    return has_error or stopping.is_stop_requested()


_opened: dict[tuple[Any, float, NodeRanks | None], ReadRounds | None] = {}


def open_read_rounds(comm_timeout: float, nodes: NodeRanks | None) -> ReadRounds | None:
    """Return the rounds that this process's trainings share; None if gloo cannot connect. Collective.

    Args:
        nodes: the ranks of each node, if nodes are the workers.
    """
    key = dist.group.WORLD, comm_timeout, nodes
    if key in _opened:
        return _opened[key]
    backend = remove_nccl(get_staged_backend() or get_backend_string_with_gloo())
    if "gloo" not in (backend or dist.get_backend_config()):
        return _opened.setdefault(key, None)
    timeout = timedelta(seconds=comm_timeout)
    groups = []

    def open_transport(layout: ShardLayout) -> ProcessTransport:
        group = layout.new_group([range(len(layout.ranks_by_worker))], timeout, backend)
        groups.append(group)
        # One thread uses it at a time, so one group can carry both gathers and messages.
        return ProcessTransport(
            comm_timeout, groups=TransportGroups(layout, None, group, None, lambda _: group)
        )

    everybody = open_transport(ShardLayout.from_mesh(None))
    connections = Connections(everybody, everybody, None)
    if nodes is not None:
        between = open_transport(ShardLayout.from_nodes(nodes))
        groups.append(create_groups_and_get_own(nodes, timeout, backend))
        connections = Connections(everybody, between, groups[-1])
    link = Link.open(groups[0], is_striped=False)
    _watch_script()
    return _opened.setdefault(key, None if link is None else ReadRounds(connections, link, groups))


@cache
def _watch_script() -> None:
    """Follow the script's position, and end the rounds when ``destroy_process_group`` is called."""
    original = dist.ProcessGroup.shutdown

    @wraps(original)
    def shutdown(group: dist.ProcessGroup) -> None:
        for key, rounds in list(_opened.items()):
            if rounds is not None and any(group is own for own in rounds.groups):
                del _opened[key]
                rounds.end_before_groups_are_destroyed()
        original(group)

    dist.ProcessGroup.shutdown = shutdown  # type: ignore[method-assign, assignment]
    add_backward_listener(activity)
    interception.wrap_process_group_methods()
    interception.observers.append(activity.observe_collective)
