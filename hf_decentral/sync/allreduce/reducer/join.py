"""Let the processes of a node run different numbers of backward passes in a step.

Each process announces what it does next: average a model's gradients, clip them, or apply them. A process
that has finished its passes takes part in the others' further exchanges, as under torch's ``Join``. It
contributes the mean so far, so the last exchange gives the mean of all passes.
"""

from __future__ import annotations

from functools import partial
from itertools import count
from typing import Protocol
from weakref import WeakValueDictionary

from hf_decentral.errors import MismatchError
from hf_decentral.sync.allreduce.reducer.usage import UsageExchange
from hf_decentral.sync.transport import messages
from hf_decentral.sync.transport.link.core import find_gloo_backend
from hf_decentral.sync.transport.nodes import Node
from hf_decentral.utils.log import warn_once

# The exchange of a model is announced by the model's number, from 2 on. The highest announcement comes first.
STEP = 0
CLIPPING = 1
STEP_IN_BACKWARD = 1 << 32  # plus a checksum of the names of the parameters that it updates


class Joinable(Protocol):
    """A model whose gradients the processes of a node average."""

    def join_exchange(self) -> None:
        """Take part in the exchange that follows another process's backward pass."""

    def broadcast_gradients(self, source: int) -> None:
        """Give all processes the gradients of the one at place ``source`` in the node. Collective."""


class NodeJoin:
    """Keeps the gradient exchanges of a node's processes in one order. Creating it is collective."""

    def __init__(self, node: Node) -> None:
        # Buckets may be in flight, and NCCL has no tags to keep the announcements apart from them.
        group = node.group if find_gloo_backend(node.group) else node.create_group(owner=self)
        self._gather = partial(messages.gather, group=group)
        self._announcements = UsageExchange(group, self._gather, timeout=None)
        self._models: WeakValueDictionary[int, Joinable] = WeakValueDictionary()
        self._numbers = count(CLIPPING + 1)
        self._joined: set[int] = set()  # the models whose last exchange followed no pass of this process
        self._is_closed = False

    def close(self) -> None:
        """Ignore further announcements, since each process frees a finished model at another time."""
        self._is_closed = True

    def add_model(self, model: Joinable) -> int:
        """Return the number that announces a model's exchanges. All processes add models in one order."""
        number = next(self._numbers)
        self._models[number] = model
        return number

    def announce(self, action: int) -> None:
        """Join the other processes' exchanges until it is the turn of ``action``. Collective.

        Args:
            action: a model's number, or one of this module's constants.

        Raises:
            MismatchError: the processes update different parameters during their backward passes.
        """
        if self._is_closed:
            return
        while True:
            wait = self._announcements.start(action, [bool(self._joined)])
            actions, (has_any_joined,) = wait()
            first = max(actions)
            if first >= STEP_IN_BACKWARD and len(set(actions)) > 1:
                raise MismatchError(
                    "this node's processes update different parameters during their backward passes",
                    "they share their optimizers, and so must step the same ones in the same order",
                    "step after the backward pass, or set gossip_between=gpus",
                )
            if first == action:
                break
            if first > CLIPPING:
                self._models[first].join_exchange()
                self._joined.add(first)
        self._joined.discard(action)
        if action == STEP and has_any_joined:
            self._share_clipped_gradients()

    def _share_clipped_gradients(self) -> None:
        """Take the gradients of a process that ran the last pass, since the others may have clipped early."""
        joined = self._gather(self._joined)
        for number in sorted(set().union(*joined)):
            source = next(place for place, numbers in enumerate(joined) if number not in numbers)
            self._models[number].broadcast_gradients(source)
        self._joined.clear()
        warn_once(
            "This node's processes ran different numbers of backward passes in a step, and the gradients of "
            "all were averaged. Put a pass that is not for training inside accelerator.no_sync(model). "
            "Clip with accelerator.clip_grad_norm_() on all processes, since only that waits for all passes."
        )
