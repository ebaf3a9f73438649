"""Give a step that only some workers of a loop have skipped its turn of gossip.

Scripts branch on values that DDP makes equal everywhere, such as the gradient's norm. Under gossip a worker
that skips sends nothing, and the others wait for it. But it cannot know by itself whether they have stepped.

So each process publishes its progress to the process group's store, which sends no reply. A process that has
gradients without a step reads the others' progress wherever it could otherwise wait for them forever:

- before a collective of all processes;
- before a ``save_state`` that the others may join;
- before the step of another optimizer.

For each step that another worker took before that point, it takes an *empty turn*: an exchange without an
update. Which turns it takes there follows from the script, and not from timing.
"""

from __future__ import annotations

import atexit
import json
import logging
import sys
import threading
import time
import uuid
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.optim import Optimizer

from hf_decentral.sync.gossip.reads.activity import activity
from hf_decentral.sync.handlers.deadlocks import DeadlockWatch, Status
from hf_decentral.sync.handlers.skip_records import (
    Attempts,
    Position,
    Progress,
    Step,
    classify_pass,
    collect_status,
    find_call_site,
)
from hf_decentral.sync.replicas.listeners import add_backward_listener, call_after_gradients_are_averaged
from hf_decentral.sync.replicas.steps import is_dummy_step, is_inside_step, is_nested_step
from hf_decentral.sync.transport import interception

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.handle import Gossip

logger = logging.getLogger(__name__)
END = "end"
"""The call after which a script takes no step."""
_CALLS_OF_ALL = END, "switch"
GRACE_SECONDS = 30.0
"""How long a worker waits for the others in a call that the script may make on that worker alone."""
_PUBLISHED_STEPS = 16
# A broadcast is not among these, since its root may leave before the others arrive.
_BLOCKING_COLLECTIVES = "allgather", "all_gather", "allreduce", "barrier"
_POLL_SECONDS = 0.005
_EMPTY_TURN = (
    "Worker %d has skipped an optimizer step that others took, so it exchanges its weights without an "
    "update. Under gossip, values such as the gradient's norm differ between workers. Step the scheduler "
    "outside such a condition, so that the learning rates stay equal."
)
_ProgressByRank = dict[int, Progress]


class SkippedSteps:
    """Follows this process's backward passes, steps and collectives, and takes its empty turns.

    Attributes:
        is_local: whether the script is inside ``accelerator.no_sync()``.
        empty_turns: how many this process has taken.
    """

    def __init__(self) -> None:
        self.is_local = False
        self.empty_turns = 0
        # Each optimizer has a number, which is equal on all processes.
        self._optimizers: dict[int, Attempts] = {}
        self._watched_world_groups = WeakSet[Any]()
        self._progress = Progress(0, [0, 0], 0, "", [], {})
        self._attempts_by_kind = Counter[int]()
        self._steps = deque[Step](maxlen=_PUBLISHED_STEPS)
        self._stepped_since_backward: list[int] = []
        # This is the number of the optimizer whose step is waiting for earlier turns.
        self._waiting_optimizer: int | None = None
        self._gradient_versions: dict[int, list[tuple[int, int]]] = {}
        # Each entry has a call's name, and whether this worker may have made that call alone.
        self._timed_out: set[tuple[str, bool]] = set()
        self._world_collectives = 0

    def watch(
        self, handle: Gossip, model: nn.Module, gather: Callable[[Any], list[Any]], timeout: float
    ) -> None:
        """Follow a decentralized optimizer too, and wait up to ``timeout`` seconds for others. Collective."""
        self._timeout = timeout
        self._has_warned = False
        # The node is set before the gather below, which would otherwise wait for an earlier model's node.
        self._node = handle.transport.shard_group
        self._thread = threading.get_ident()
        # The keys get a new prefix, since the store may outlive a restart of the workers.
        self._key_prefix = f"hf_decentral/steps/{gather(uuid.uuid4().hex)[0]}"
        self._is_sharded = len(self._node) > 1 and handle.slices.replica_transport is None
        self._watched_world_groups.add(dist.group.WORLD)
        self._progress = Progress(0, [0, 0], 0, "", [], {})
        self._attempts_by_kind = Counter()
        self._timed_out = set()
        self._steps.clear()
        self._world_collectives = 0
        number = max(self._optimizers, default=0) + 1
        attempts = Attempts(handle, model)
        self._optimizers[number] = attempts

        hook = handle.optimizer.register_step_pre_hook(partial(self._before_step, number, attempts))
        handle.optimizer._optimizer_step_pre_hooks.move_to_end(hook.id, last=False)  # type: ignore[attr-defined]
        handle.before_collective = self.catch_up_before_collective
        self._publish_progress()
        add_backward_listener(self)
        interception.wrap_process_group_methods()
        if self._observe_collective not in interception.waiting_observers:
            interception.waiting_observers.insert(0, self._observe_collective)
            deadlock_watch = DeadlockWatch(self._read_status)
            deadlock_watch.start()
            atexit.register(deadlock_watch.close)
            atexit.register(self._catch_up_at_exit)

    def stop_watching(self, handles: Sequence[Gossip]) -> None:
        """Stop following these optimizers. All processes must do so at the same point."""
        self._optimizers = {
            number: attempts
            for number, attempts in self._optimizers.items()
            if attempts.find_handle() not in handles
        }

    @property
    def _is_active(self) -> bool:
        is_running = (
            bool(self._optimizers)
            and dist.is_initialized()
            and dist.group.WORLD in self._watched_world_groups
        )
        return is_running and threading.get_ident() == self._thread

    @property
    def _is_in_script_code(self) -> bool:
        """Whether the script itself runs, outside any backward pass and optimizer step."""
        return self._is_active and torch._C._current_graph_task_id() == -1 and not is_inside_step()

    # ---- what the script does ----

    @contextmanager
    def watch_backward(self, losses: Sequence[Tensor]) -> Iterator[None]:
        """Return the context of a backward pass, which begins or continues an attempt."""
        if not self._is_active:
            yield
            return
        model = self._optimizers[max(self._optimizers)].find_model()
        kind = classify_pass(losses, [self.is_local, model is None or model.training])
        before = self._list_gradient_versions()
        is_new = bool(self._stepped_since_backward) or kind != self._progress.position[0]
        is_new |= before != self._gradient_versions or not any(before.values())
        self._attempts_by_kind[kind] += is_new
        self._stepped_since_backward = []
        self._publish_progress(position=[kind, self._attempts_by_kind[kind]], calls=0, call="")

        def record_pass() -> None:
            after = self._list_gradient_versions()
            self._gradient_versions = after
            # A process may hold none of a sharded model's gradients, and must still act as its node does.
            reached = [number for number in after if self._is_sharded or after[number] != before.get(number)]
            for number in reached:
                self._optimizers[number].record_pass((kind, *reached), is_new)

        call_after_gradients_are_averaged(record_pass)
        yield

    def _list_gradient_versions(self) -> dict[int, list[tuple[int, int]]]:
        """Return, for each optimizer, values that change whenever its gradients do."""
        alive = {number: attempts for number, attempts in self._optimizers.items() if attempts.find_handle()}
        return {n: [(id(g), g._version) for g in attempts.list_gradients()] for n, attempts in alive.items()}

    @_disable_dynamo
    def _before_step(self, number: int, attempts: Attempts, optimizer: Optimizer, *_: Any) -> None:
        handle = attempts.find_handle()
        if (
            not self._is_active
            or self._optimizers.get(number) is not attempts
            or not handle
            or handle.is_step_without_update
        ):
            return
        if (attempts.stepped_at == handle.step and is_nested_step()) or (
            not optimizer.state and is_dummy_step()
        ):
            return
        others = [each for each in self._optimizers.values() if each is not attempts and each.find_handle()]
        if any(each.missed or (each.pending and number not in each.follows) for each in others):
            self._catch_up_before_step(number, attempts)
        attempts.record_step(self._stepped_since_backward)
        attempts.stepped_at = handle.step
        self._stepped_since_backward.append(number)
        self._record_turn(self._make_step(number), call="")

    def _observe_collective(self, name: str, group: dist.ProcessGroup) -> None:
        if group is dist.group.WORLD and not name.startswith(("send", "recv", "monitored")):
            self.catch_up_before_collective(is_script_collective=True)
            if self._is_active and name.lstrip("_").startswith(_BLOCKING_COLLECTIVES):
                self._world_collectives += 1
        elif "barrier" in name and self._is_active and group.size() == dist.get_world_size():
            self._world_collectives += 1

    def _read_status(self) -> Status | None:
        optimizers = list(self._optimizers.values())
        if not optimizers or dist.group.WORLD not in self._watched_world_groups:
            return None
        return collect_status(self._key_prefix, self._world_collectives, optimizers)

    def _catch_up_at_exit(self) -> None:
        # After an error, this process waits for no other worker.
        if getattr(sys, "last_type", None) is None:
            self.catch_up(END, GRACE_SECONDS)

    # ---- where a process catches up ----

    @_disable_dynamo
    def catch_up_before_collective(self, is_script_collective: bool = False) -> None:
        """Take the turns of the steps that other workers took before this point. Collective.

        Args:
            is_script_collective: whether the script's own collective follows, which may precede every step.
        """
        activity.count_collective()
        if not self._is_in_script_code:
            return
        meetings = self._progress.meetings
        all_attempts = self._optimizers.values()
        self._publish_progress(meetings=meetings + 1)
        if len(self._node) > 1:
            from hf_decentral.sync.allreduce.reducer.join import announce_collective

            # The node's other processes may still need this one for further backward passes.
            announce_collective("meeting")
        early = [
            attempts for attempts in all_attempts if is_script_collective and attempts.record_collective()
        ]
        if any(attempts.missed or (attempts.pending and attempts not in early) for attempts in all_attempts):
            self._take_due_turns(
                lambda other: (step for step in other.steps if step.meetings <= meetings),
                lambda other: other.meetings > meetings,
            )

    def _catch_up_before_step(self, number: int, attempts: Attempts) -> None:
        """Take the turns that precede an optimizer's step, so that all exchange in the same order."""
        position = self._progress.position

        def is_this_step(step: Step) -> bool:
            is_next = step.number > attempts.turns and not attempts.missed
            return step.optimizer == number and (is_next or step.position == position)

        def is_earlier_step(step: Step) -> bool:
            other = self._optimizers.get(step.optimizer)
            if step.position != position or not step.is_waiting or other is None:
                return self._has_reached(step.position)
            return step.optimizer in attempts.follows or (
                step.optimizer < number and number not in other.follows
            )

        self._waiting_optimizer = number
        try:
            self._publish_progress()
            self._take_due_turns(
                lambda other: filter(
                    is_earlier_step, takewhile(lambda step: not is_this_step(step), other.steps)
                ),
                lambda other: self._is_ahead(other) or any(map(is_this_step, other.steps)),
            )
        finally:
            self._waiting_optimizer = None

    def _take_due_turns(
        self, list_due: Callable[[Progress], Iterable[Step]], is_settled: Callable[[Progress], bool]
    ) -> None:
        """Take an empty turn for each due step of the others, until the progress of all is settled."""
        deadline = time.monotonic() + self._timeout
        while self._may_lack_turns:
            others = self._read_others_progress()
            if not others or time.monotonic() >= deadline:
                return
            step = self._find_step_without_turn(step for other in others.values() for step in list_due(other))
            if step:
                self._take_empty_turn(step)
            elif all(map(is_settled, others.values())):
                for attempts in self._optimizers.values():
                    attempts.missed = 0
                return
            else:
                time.sleep(_POLL_SECONDS)

    @_disable_dynamo
    def catch_up(self, call: str, seconds: float) -> None:
        """Take the turns that precede a call which the others may not make, such as a save."""
        if not self._is_in_script_code:
            return
        site = f"{call} {find_call_site()}"
        sites = self._progress.sites
        deadline = time.monotonic() + seconds
        count = sites.get(site, 0) + 1
        self._publish_progress(calls=self._progress.calls + 1, call=call, sites=sites | {site: count})

        def has_arrived(other: Progress) -> bool:
            # A worker that has repeated a backward pass has another position in the same call.
            return self._is_in_call(other) or (other.call == call and other.sites.get(site) == count)

        while self._may_lack_turns:
            others = self._read_others_progress()
            if not others:
                return
            may_be_alone = self._may_call_alone(site, others)
            due = (step for other in others.values() for step in other.steps if self._precedes(step, other))
            is_node_here = all(has_arrived(others[rank]) for rank in self._node if rank in others)
            step = self._find_step_without_turn(due) if is_node_here and not may_be_alone else None
            is_behind = any(self._is_ahead(other) and not has_arrived(other) for other in others.values())
            if not (step or is_behind or all(map(has_arrived, others.values()))):
                if time.monotonic() < deadline and (call, may_be_alone) not in self._timed_out:
                    time.sleep(_POLL_SECONDS)
                    continue
                if seconds:
                    # The others are blocked elsewhere, and waiting for them again would be just as futile.
                    self._timed_out.add((call, may_be_alone))
            step = self._agree_in_node(step)
            if step is None:
                return
            self._take_empty_turn(step)

    def count_dropped(self, handle: Gossip) -> int:
        """Return at most how many turns this worker lacks, between a step and the next backward pass."""
        found = (attempts for attempts in self._optimizers.values() if attempts.find_handle() is handle)
        return sum(
            attempts.missed + bool(attempts.pending and attempts.has_dropped_gradients())
            for attempts in found
        )

    # ---- comparing with the others ----

    @property
    def _may_lack_turns(self) -> bool:
        return any(
            attempts.missed or attempts.pending
            for attempts in self._optimizers.values()
            if attempts.find_handle()
        )

    def _has_reached(self, position: Position) -> bool:
        return position[1] <= self._attempts_by_kind[position[0]]

    def _is_ahead(self, other: Progress) -> bool:
        """Return whether another process is at a collective or attempt that this one has not reached."""
        return other.meetings > self._progress.meetings or not self._has_reached(other.position)

    def _is_in_call(self, other: Progress) -> bool:
        """Return whether another process evaluates or saves after the same attempts as this one."""
        return (
            bool(other.call)
            and other.position[1] == self._attempts_by_kind[other.position[0]]
            and not self._is_ahead(other)
        )

    def _may_call_alone(self, site: str, others: _ProgressByRank) -> bool:
        """Return whether the main process has stepped since its skips, and makes a call that no other has.

        Its loop may count only the steps that it takes. The others' further steps then belong after this
        call, and an empty turn for one of them would leave this worker a turn ahead.
        """
        if dist.get_rank() or self._progress.call in _CALLS_OF_ALL or not self._stepped_since_backward:
            return False
        return not any(site in other.sites for other in others.values())

    def _precedes(self, step: Step, other: Progress) -> bool:
        """Return whether another's step came before this process's present call."""
        progress = self._progress
        attempts = self._optimizers.get(step.optimizer)
        if attempts is None or step.number <= attempts.turns or not self._has_reached(step.position):
            return False
        if step.position != progress.position or progress.call == END:
            return True
        # With its gradients in place, this process may still take that step itself.
        is_same_call = (other.position, other.calls, other.call) == progress[1:4]
        return (is_same_call and step.calls < other.calls) or attempts.has_dropped_gradients()

    def _find_step_without_turn(self, steps: Iterable[Step]) -> Step | None:
        """Return the first of these steps for which this process has had gradients, but no turn."""
        for step in steps:
            attempts = self._optimizers.get(step.optimizer)
            if (
                attempts
                and attempts.find_handle()
                and step.number > attempts.turns
                and (attempts.missed or attempts.pending)
            ):
                return step
        return None

    def _agree_in_node(self, step: Step | None) -> Step | None:
        """Return the step that the first of this node's processes to decide has chosen here, if any."""
        if len(self._node) == 1:
            return step
        turns = [attempts.turns for attempts in self._optimizers.values()]
        key = f"{self._key_prefix}/node {self._node[0]}/{self._progress[:2]} {turns}"
        chosen = json.loads(_get_store().compare_set(key, "", json.dumps(step)))
        return Step(*chosen) if chosen else None

    def _take_empty_turn(self, step: Step) -> None:
        attempts = self._optimizers[step.optimizer]
        handle = attempts.find_handle()
        if handle is None:
            return
        # The worker's first process warns, since the host's first process may not have skipped a step.
        if not self._has_warned and dist.get_rank() == self._node[0]:
            logger.warning(_EMPTY_TURN, handle.worker)
        self._has_warned = True
        attempts.record_empty_turn()
        self.empty_turns += 1
        # Until the optimizers' order is known, a worker may have taken a turn too many, which all must match.
        for each in self._optimizers.values():
            each.missed = max(each.missed, int(each is not attempts))
        self._record_turn(step._replace(number=attempts.turns + 1, is_waiting=False))
        handle.exchange_without_update()

    # ---- the store ----

    def _make_step(self, number: int, is_waiting: bool = False) -> Step:
        return Step(number, self._optimizers[number].turns + 1, *self._progress[:3], is_waiting)

    def _record_turn(self, step: Step, **changes: Any) -> None:
        self._optimizers[step.optimizer].turns += 1
        self._steps.append(step)
        self._publish_progress(**changes)

    def _publish_progress(self, **changes: Any) -> None:
        steps = list(self._steps)
        if self._waiting_optimizer is not None:
            steps.append(self._make_step(self._waiting_optimizer, is_waiting=True))
        self._progress = self._progress._replace(steps=steps, **changes)
        with suppress(RuntimeError):  # training without skips does not need the store
            _get_store().set(f"{self._key_prefix}/{dist.get_rank()}", json.dumps(self._progress))

    def _read_others_progress(self) -> _ProgressByRank:
        """Return the other processes' progress; none if the store is gone, as after a machine failure."""
        ranks = [rank for rank in range(dist.get_world_size()) if rank != dist.get_rank()]
        with suppress(RuntimeError):
            texts = _get_store().multi_get([f"{self._key_prefix}/{rank}" for rank in ranks])
            return dict(zip(ranks, map(Progress.decode, texts), strict=True))
        return {}


def _get_store() -> Any:
    return dist.distributed_c10d._get_default_store()


skipped_steps = SkippedSteps()
