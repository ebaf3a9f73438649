"""Record a process's progress, so that it can tell a step that it alone has skipped from one that all have.

An *attempt* is a run of backward passes whose gradients are then applied or dropped together. Its *kind*
tells the training loss from others, such as a saliency map that one worker computes alone. A *position* is
the latest attempt's kind and count, and is equal on workers that are at the same point of their loop.
"""

from __future__ import annotations

import json
import sys
import weakref
import zlib
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from torch import Tensor, nn

from hf_decentral.sync.gossip.registry import list_gossip_handles
from hf_decentral.sync.handlers.deadlocks import Exchanges, Status
from hf_decentral.sync.replicas.call_site import identify_call_site
from hf_decentral.sync.replicas.parameters import get_params
from hf_decentral.sync.transport.processes import ProcessTransport

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.handle import Gossip

Position = list[int]
PassKey = tuple[int, ...]  # a kind, and the optimizers that got gradients
_KIND_DEPTH = 4  # operations before the loss
_LIBRARIES = {"accelerate", "deepspeed", "hf_decentral", "torch", "transformers", *sys.stdlib_module_names}


class Step(NamedTuple):
    """A step that a process has begun. ``meetings``, ``position`` and ``calls`` are as in its Progress.

    Attributes:
        optimizer: the number of its optimizer, which is equal on all processes.
        number: that optimizer's turns, including this one.
        is_waiting: whether the process may still take another optimizer's empty turn first.
    """

    optimizer: int
    number: int
    meetings: int
    position: Position
    calls: int
    is_waiting: bool = False


class Progress(NamedTuple):
    """How far a process has got.

    Attributes:
        meetings: the collectives of all processes that it has reached.
        calls: the evaluations and saves that it has reached since its last backward pass.
        call: the name of the latest of them; empty if it has stepped since.
        steps: its latest steps, oldest first.
        sites: how often it has reached an evaluation or save, by the script's call site.
    """

    meetings: int
    position: Position
    calls: int
    call: str
    steps: list[Step]
    sites: dict[str, int]

    @classmethod
    def decode(cls, text: bytes) -> Progress:
        """Return the progress that a process has published as JSON."""
        progress = cls(*json.loads(text))
        return progress._replace(steps=[Step(*step) for step in progress.steps])


def find_call_site() -> str:
    """Return the line numbers of the script's frames on the stack.

    Libraries' frames are left out, since their versions and wrappers may differ between processes.
    """
    return identify_call_site(_LIBRARIES)


def classify_pass(losses: Sequence[Tensor], flags: Sequence[bool]) -> int:
    """Return the kind of a backward pass, from its call site, its loss's last operations and the modes."""
    node = losses[0].grad_fn if losses else None
    names = list[str]()
    while node is not None and len(names) < _KIND_DEPTH:
        names.append(node.name())
        node = next((child for child, _ in node.next_functions if child is not None), None)
    return zlib.crc32(f"{find_call_site()} {names} {flags}".encode())


def collect_status(run: str, world_collectives: int, optimizers: Iterable[Attempts]) -> Status:
    """Return what this process has begun, for the watch for deadlocks. Any thread may call it."""
    collectives = {"world": world_collectives}
    exchanges = {}
    skipped_steps = []
    for attempts in optimizers:
        handle = attempts.find_handle()
        # A spare process is no member of its transport's groups.
        if handle is None or type(handle.transport) is not ProcessTransport:
            continue
        for transport in (handle.transport, handle.transport_for_unsliced_tensors):
            if isinstance(transport, ProcessTransport):
                collectives[transport.name] = transport.collectives
        round, peers = handle.transport.find_awaited_round_and_peers()
        exchanges[handle.transport.name] = Exchanges(
            handle.worker, attempts.turns, handle.step, round, list(peers)
        )
        skipped_steps.append(attempts.skipped_step)
    return Status(run, collectives, exchanges, next(filter(None, skipped_steps), 0))


class Attempts:
    """The attempts of one optimizer that no step has followed.

    Attributes:
        turns: its steps so far, with the empty ones.
        missed: the earlier attempts for which another worker may have stepped.
        pending: the latest attempt, unless a step has followed it.
        follows: the optimizers that have stepped between a backward pass and its step.
        stepped_at: the handle's count of steps when the script's latest step began.
        skipped_step: the number of the step whose skip has led to the first empty turn, or 0.
    """

    def __init__(self, handle: Gossip, model: nn.Module) -> None:
        self._handle = weakref.ref(handle)
        self.find_model = weakref.ref(model)
        self.turns = 0
        self.missed = 0
        self.pending: PassKey | None = None
        self.follows: set[int] = set()
        self.stepped_at = -1
        self.skipped_step = 0
        self._latest_missed_step = 0
        # The passes that a step has followed, that another attempt has followed, and only the latter.
        self._stepped = set[PassKey]()
        self._unstepped = set[PassKey]()
        self._never_stepped = set[PassKey]()
        self._collectives_since_pass = 0
        # This is the fewest collectives that the script has ever run between a pass and its step.
        self._fewest_collectives_before_step: int | None = None

    def find_handle(self) -> Gossip | None:
        """Return the optimizer's handle, unless it has stopped gossiping."""
        handle = self._handle()
        return handle if handle in list_gossip_handles() else None

    def list_gradients(self) -> list[Tensor]:
        """Return the optimizer's present gradients."""
        handle = self.find_handle()
        params = get_params(handle.optimizer) if handle else []
        return [p.grad for p in params if p.grad is not None]

    def has_dropped_gradients(self) -> bool:
        """Return whether the script has cleared the gradients. It waits for the device."""
        return not any(gradient.any() for gradient in self.list_gradients())

    def record_pass(self, key: PassKey, is_new_attempt: bool) -> None:
        """Record a pass that gave the optimizer gradients, unless its kind is known to lead to no step."""
        self._collectives_since_pass = 0
        if key not in self._never_stepped:
            if self.pending and is_new_attempt:
                self.missed += 1
                self._latest_missed_step = self.turns + 1
                self._unstepped.add(self.pending)
            self.pending = key

    def record_collective(self) -> bool:
        """Count a collective of the script, and return whether the step is known to come after it."""
        self._collectives_since_pass += 1
        return self._collectives_since_pass <= (self._fewest_collectives_before_step or 0)

    def record_step(self, earlier: Sequence[int]) -> None:
        """Record a step of the script, and the ``earlier`` optimizers that stepped since the last pass."""
        if self.pending:
            self._stepped.add(self.pending)
            self._never_stepped = self._unstepped - self._stepped
            fewest = self._fewest_collectives_before_step
            if fewest is None or self._collectives_since_pass < fewest:
                self._fewest_collectives_before_step = self._collectives_since_pass
        self.follows.update(earlier)
        self.pending = None

    def record_empty_turn(self) -> None:
        """Record that the oldest attempt without a step has had its turn."""
        if not self.skipped_step:
            self.skipped_step = (self.missed and self._latest_missed_step) or self.turns + 1
        self.pending = self.pending if self.missed else None
        self.missed = max(0, self.missed - 1)
