"""Let the processes of a node run different numbers of backward passes in a step.

Each process announces what it does next: average a model's gradients, clip them, apply them, or call a
collective of all processes. A process that has finished its passes takes part in the others' further
exchanges, as under torch's ``Join``. It contributes the mean so far, so the last exchange gives the mean of
all passes.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Protocol
from weakref import WeakKeyDictionary, WeakValueDictionary

import torch
import torch.distributed as dist

from hf_decentral.errors import MismatchError
from hf_decentral.sync.allreduce.reducer.usage import UsageExchange, read_timeout
from hf_decentral.sync.transport import interception, messages
from hf_decentral.sync.transport.link.core import find_gloo_backend
from hf_decentral.sync.transport.nodes import Node
from hf_decentral.utils.log import warn_once

if TYPE_CHECKING:
    from torch.distributed.checkpoint.stateful import Stateful

# The exchange of a model is announced by the model's number, from 3 on. The highest announcement comes first.
STEP = 0
COLLECTIVE = 1
CLIPPING = 2
STEP_IN_BACKWARD = 1 << 32  # plus a checksum of the names of the parameters that it updates
_UNEQUAL_PASSES = (
    "This node's processes ran different numbers of backward passes in a step, and the gradients of "
    "all were averaged. Put a pass that is not for training inside accelerator.no_sync(model). "
    "Clip with accelerator.clip_grad_norm_() on all processes, since only that waits for all passes."
)
# By default group. The reference is strong, since all processes must stop announcing at the same point.
_latest_joins: WeakKeyDictionary[Any, NodeJoin] = WeakKeyDictionary()


class Joinable(Protocol):
    """A model whose gradients the processes of a node average."""

    def join_exchange(self) -> None:
        """Take part in the exchange that follows another process's backward pass."""

    def broadcast_gradients(self, source: int) -> None:
        """Give all processes the gradients of the one with local rank ``source``. Collective."""


class NodeJoin:
    """Keeps the gradient exchanges of a node's processes in one order. Creating it is collective.

    Args:
        list_clipping_states: returns the state of clipping, which the processes keep equal.
    """

    def __init__(self, node: Node, list_clipping_states: Callable[[], Sequence[Stateful]] = list) -> None:
        self._list_clipping_states = list_clipping_states
        # Buckets may be in flight, and NCCL has no tags to keep the announcements apart from them.
        group = node.group if find_gloo_backend(node.group) else node.create_group(owner=self)
        self._gather = partial(messages.gather, group=group)
        self._announcements = UsageExchange(group, self._gather, timeout=None)
        self._models: WeakValueDictionary[int, Joinable] = WeakValueDictionary()
        self._numbers = count(CLIPPING + 1)
        self._joined: set[int] = set()  # the models whose last exchange followed no pass of this process
        self._is_closed = False
        self._node = node
        self._thread = threading.get_ident()

    def close(self) -> None:
        """Ignore further announcements, since each process frees a finished model at another time."""
        if not self._is_closed:
            self._is_closed = True
            del self._gather, self._announcements  # they keep the group's threads alive

    def add_model(self, model: Joinable) -> int:
        """Return the number that announces a model's exchanges. All processes add models in one order."""
        number = next(self._numbers)
        self._models[number] = model
        return number

    def announce_collective(self, group: dist.ProcessGroup | None = None) -> None:
        """Join the others' remaining exchanges before a collective, if its group has all processes."""
        # On a single node, the groups of the exchanges themselves have all processes too.
        is_for_all = (
            group is None
            or group is dist.group.WORLD
            or group.size() == dist.get_world_size() > len(self._node.ranks)
        )
        is_in_script = threading.get_ident() == self._thread and torch._C._current_graph_task_id() == -1
        if is_for_all and is_in_script:
            self.announce(COLLECTIVE, None if group is None else read_timeout(group))

    def announce(self, action: int, timeout: timedelta | None = None) -> None:
        """Join the other processes' exchanges until it is the turn of ``action``. Collective.

        Args:
            action: a model's number, or one of this module's constants.
            timeout: how long to wait for the others; by default ``comm_timeout``.

        Raises:
            MismatchError: the processes step their optimizers at different points.
        """
        if self._is_closed:
            return
        while True:
            wait = self._announcements.start(action, [bool(self._joined)], timeout)
            actions, (has_any_joined,) = wait()
            first = max(actions)
            if first >= STEP_IN_BACKWARD and len(set(actions)) > 1:
                raise MismatchError(
                    "this node's processes update different parameters during their backward passes",
                    "they share their optimizers, and so must step the same ones in the same order",
                    "step after the backward pass, or set gossip_between=gpus",
                )
            if first == COLLECTIVE and STEP in actions:
                raise MismatchError(
                    "one of this node's processes calls a collective while another steps its optimizer",
                    "they take each step together, and so must do both in the same order",
                    "call the collective at the same point on all processes, or set gossip_between=gpus",
                )
            if first == action:
                break
            if first > CLIPPING:
                self._models[first].join_exchange()
                self._joined.add(first)
        self._joined.discard(action)
        if has_any_joined:
            warn_once(_UNEQUAL_PASSES)
        if action == STEP and has_any_joined:
            self._share_clipped_gradients()

    def _share_clipped_gradients(self) -> None:
        """Take the gradients of a process that ran the last pass, since the others may have clipped early."""
        joined = self._gather(self._joined)
        for number in sorted(set().union(*joined)):
            source = next(local_rank for local_rank, numbers in enumerate(joined) if number not in numbers)
            self._models[number].broadcast_gradients(source)
            for state in self._list_clipping_states():
                state.load_state_dict(self._gather(state.state_dict())[source])
        self._joined.clear()


def announce_collectives_to(join: NodeJoin | None) -> None:
    """Make a new model's join the one that sees later collectives; None if that model has no join."""
    _latest_joins.clear()
    if join is not None:
        _latest_joins[dist.group.WORLD] = join
        interception.wrap_process_group_methods()
        if announce_collective not in interception.waiting_observers:
            interception.waiting_observers.append(announce_collective)


def close_latest_join() -> None:
    """Stop announcing collectives, before the node's group is destroyed. All processes must do so at once."""
    if join := _latest_joins.pop(dist.group.WORLD, None):
        join.close()


def announce_collective(name: str, group: dist.ProcessGroup | None = None) -> None:
    """Announce a call to the latest join. Without a group, it is one of this package for all processes."""
    # A monitored barrier must keep its own deadline.
    if dist.group.WORLD in _latest_joins and not name.startswith(("send", "recv", "monitored")):
        _latest_joins[dist.group.WORLD].announce_collective(group)
