"""Who was lost first, and who only waits.

When a worker dies, its partners see a broken connection, end with an error, and by that break the
connections of their own partners. Each worker that fails therefore leaves a note in the store of the run, and
reads the others' notes before it names the lost one: a worker that left a note is a witness, not the cause.

So is a worker that has waited for long: it leaves a note of what it waits for, and renews it as long as it
lives. Where everybody who could be the cause waits too, nobody was lost: they wait for different things.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import count

import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore

from hf_decentral.errors import PeerLost, refer_to_worker

_PATIENCE_SECONDS = 3.0  # longer than a living worker takes to renew its note
_WITNESS, _WAITS, _ENDED = "witness", "waits", "ended"
# Where in its sources gloo failed, and its guess at the reason: the notes know that better.
_PLACE, _GUESS = re.compile(r"^\[[^\]]*\] "), re.compile(r"\. This is typically caused by .*$")
# Most of gloo's errors name their source file; the words serve for those that do not, or that we quoted.
_WIRE = re.compile(
    r"gloo[/\\](?:transport|common|rendezvous)|gloo \w+ failed|nccl (?:error|communicator)"
    r"|operation timed out!|connection (?:closed|reset) by peer|timeout caused pair closure"
    r"|timed out waiting \d+ms|socket (?:unexpectedly )?closed|pair is not connected",
    re.I,
)
_LOCAL = re.compile("ncclInvalid|ncclUnhandledCudaError|out of memory")


def is_connection_error(error: Exception) -> bool:
    """Return whether a connection failed or timed out; any other error is this process's own."""
    text = str(error)
    if _LOCAL.search(text):
        return False
    # Subclasses are ours or torch.compile's, whose messages quote any code.
    return isinstance(error, dist.DistError) or (type(error) is RuntimeError and bool(_WIRE.search(text)))


def describe_cause(error: Exception) -> str:
    """What the wire said, in one line."""
    lines = str(error).strip().splitlines()
    return _GUESS.sub("", _PLACE.sub("", lines[0])) if lines else type(error).__name__


class Notes:
    """Short notes of the workers of one group, in the store that the launcher keeps."""

    def __init__(self, me: int, name: str) -> None:
        self._me = me
        self._process = os.getpid()
        self._renewals = count()
        store = dist.distributed_c10d._get_default_store()
        self._store = PrefixStore(f"hf_decentral/{name}", store)

    def ended(self, step: int) -> None:
        """This worker ends of its own will."""
        self._leave(_ENDED, str(step))

    def waits(self, round: int, peers: Sequence[int]) -> None:
        """This worker lives, and has waited for long; said again about every second while it is so."""
        self._leave(_WAITS, f"{round} {next(self._renewals)} {','.join(map(str, peers))}")

    def explain(self, suspects: Sequence[int], round: int, cause: str) -> PeerLost:
        """The error to raise when ``suspects`` did not answer; ``cause`` is what the wire said."""
        self._leave(_WITNESS, ",".join(map(str, suspects)))
        lost, witnesses = self._follow(suspects)
        steps = {worker: int(note) for worker in lost if (note := self._read(_ENDED, worker)) is not None}
        waits = {worker: note for worker in witnesses if (note := self._read(_WAITS, worker)) is not None}
        rounds = {worker: int(note.split()[0]) for worker, note in waits.items()}
        if steps:
            worker = min(steps)
            error = _peer_ended(worker, steps[worker], self._me, round)
        elif not lost and len(set(rounds.values())) > 1:
            error = _waits_differ(rounds, round)
        else:
            error = _peer_lost(lost or sorted(suspects), self._me, round, cause)
        with suppress(RuntimeError):  # the first worker that has an error shows it in full
            if (teller := int(self._store.compare_set("teller", "", str(self._me)))) != self._me:
                refer_to_worker(teller, error)
        return error

    def _follow(self, suspects: Sequence[int]) -> tuple[list[int], list[int]]:
        """Replace witnesses among the suspects by those whom they suspect, until nothing changes.

        Returns:
            The workers that say nothing, and the witnesses, this one included.
        """
        until = time.monotonic() + _PATIENCE_SECONDS
        first: dict[int, str] = {}
        while True:
            seen, lost = {self._me}, []
            queue = list(suspects)
            while queue:
                worker = queue.pop(0)
                if worker in seen:
                    continue
                seen.add(worker)
                testimony = self._testimony(worker, first)
                if testimony is None:
                    lost.append(worker)
                else:
                    queue += [int(w) for w in testimony.split(",") if w]
            certain = len(lost) == 1 and len(suspects) > 1 and lost[0] not in first
            if not lost or certain or time.monotonic() > until:
                return sorted(lost), sorted(seen.difference(lost))
            time.sleep(0.1)

    def _testimony(self, worker: int, first: dict[int, str]) -> str | None:
        """Whom a worker has given up or waits for; a note of a wait counts when it was renewed since the
        ``first`` look, as that of a worker that was killed is not."""
        if (suspects := self._read(_WITNESS, worker)) is not None:
            return suspects
        waits = self._read(_WAITS, worker) if self._read(_ENDED, worker) is None else None
        return waits.split()[-1] if waits and waits != first.setdefault(worker, waits) else None

    def _leave(self, kind: str, text: str) -> None:
        if os.getpid() != self._process:
            return  # a forked child is not a worker, and would write into the parent's connection
        with suppress(RuntimeError):  # the store died with its host; what we know ourselves must do
            self._store.set(f"{kind}/{self._me}", text)

    def _read(self, kind: str, worker: int) -> str | None:
        key = f"{kind}/{worker}"
        try:
            return self._store.get(key).decode() if self._store.check([key]) else None
        except RuntimeError:
            return None


def _workers(numbers: Sequence[int]) -> str:
    return f"worker{'s' if len(numbers) > 1 else ''} {', '.join(map(str, numbers))}"


def _wait(round: int) -> str:
    return f"round {round}" if round >= 0 else "a collective call (a mean, an evaluation, a decision)"


def _peer_lost(lost: Sequence[int], waiting: int, round: int, cause: str) -> PeerLost:
    peer = _workers(lost) if list(lost) != [waiting] else f"another process of worker {waiting}"
    return PeerLost(
        f"{peer} did not answer worker {waiting} in {_wait(round)} ({cause})",
        "every worker takes part in every round",
        "look at the log of that worker for its own error, then resume all workers from the last "
        "checkpoint; if it was only slow, raise the deadline (--comm_timeout, seconds)",
        tuple(lost),
        round,
    )


def _peer_ended(ended: int, steps: int, waiting: int, round: int) -> PeerLost:
    """A worker that finished while another still waits for it: their data had different lengths."""
    return PeerLost(
        f"worker {ended} ended after {steps} steps; worker {waiting} still waits for {_wait(round)}",
        "all workers take the same number of optimizer steps",
        "look at the log of that worker for an error with which it left; if there is none, give every "
        "worker equally many batches (even_batches or drop_last of the loader, or a fixed number of "
        "steps), and stop all of them at the same step",
        (ended,),
        round,
    )


def _waits_differ(rounds: dict[int, int], round: int) -> PeerLost:
    """Workers that all live and wait, but not for the same thing."""
    parts = []
    for number in sorted(set(rounds.values()), reverse=True):
        workers = [worker for worker, other in sorted(rounds.items()) if other == number]
        parts.append(f"{_workers(workers)} still wait{'' if len(workers) > 1 else 's'} for {_wait(number)}")
    return PeerLost(
        "; ".join(parts),
        "all workers take the same steps and make the same calls, in the same order",
        "look for what only some workers do: skip a batch, end an epoch, evaluate, save, freeze or add "
        "parameters; a longer deadline does not help",
        tuple(worker for worker, number in sorted(rounds.items()) if number != round),
        round,
    )
