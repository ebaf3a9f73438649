"""Find the worker that failed first, among those that failed or wait because of it.

When a worker dies, its peers see a broken connection and end with an error, which breaks the connections of
their own peers. So each worker that fails posts a note in the run's store, and reads the others' notes before
it names the lost one: a worker that has posted a note is not the cause.

A worker that has waited for long also posts what it waits for, and renews that note while it lives. If all
suspects are waiting, none was lost: they wait for different things.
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

from hf_decentral.errors import DivergenceError, PeerLost, get_output_id, shorten_duplicate_error

NOTE_SECONDS = 0.5  # a worker posts its note once it has waited so long, and renews it as often
_PATIENCE_SECONDS = 6 * NOTE_SECONDS  # twice what a worker that begins to wait needs to post and renew it
_FAILED = "witness"
_WAITING = "waits"
_ENDED = "ended"
# Begins the text of a LinkError. Only the text survives torch's futures, which drop the class.
_LINK_FAILED = "the link between workers failed"
# Cut from gloo's messages: its source location, and its guess at the reason, which the notes replace.
_GLOO_SOURCE = re.compile(r"^(?:Got the following error when running the callback: \w+: )*\[[^\]]*\] ")
_GLOO_GUESS = re.compile(r"\. This is typically caused by .*$")
# Most of gloo's errors name their source file; the words serve for those that do not, or that we quoted.
_CONNECTION_ERROR = re.compile(
    r"gloo[/\\](?:transport|common|rendezvous)|gloo \w+ failed"
    r"|nccl (?:(?:last )?error|communicator|operation timed)"
    r"|operation timed out!|connection (?:closed|reset) by peer|timeout caused pair closure"
    r"|timed out waiting \d+ms|socket (?:unexpectedly )?closed|pair is not connected"
    f"|{_LINK_FAILED}",
    re.I,
)
# From torch 2.15 on, NCCL's errors have a description in place of their name.
_LOCAL_ERROR = re.compile(
    r"ncclInvalid|ncclUnhandledCudaError|out of memory|unhandled cuda error|invalid \w+ \(run with NCCL_DEBUG"
)


class LinkError(RuntimeError):
    """Raised when a wait on a link times out, or a closed link is used.

    Callers treat it like gloo's errors for a broken connection, and raise an error for the user in its place.
    """

    def __str__(self) -> str:
        """Return the cause, after the words by which a quoted error is recognized."""
        return f"{_LINK_FAILED}: {super().__str__()}"


def is_connection_error(error: Exception) -> bool:
    """Return whether a torch.distributed error comes from a broken or timed-out connection, rather than from
    a local problem such as lack of memory.
    """
    text = str(error)
    if _LOCAL_ERROR.search(text):
        return False
    # Other subclasses are ours or torch.compile's, whose messages quote any code.
    return isinstance(error, dist.DistError | LinkError) or (
        type(error) is RuntimeError and bool(_CONNECTION_ERROR.search(text))
    )


def summarize_distributed_error(error: Exception) -> str:
    """Return the first line of a torch.distributed error, without the source location and the generic advice
    that gloo adds.
    """
    lines = str(error).strip().splitlines()
    return _GLOO_GUESS.sub("", _GLOO_SOURCE.sub("", lines[0])) if lines else type(error).__name__


class PeerDiverged(PeerLost, DivergenceError):
    """Raised when another worker has ended with a :class:`DivergenceError`."""


def post_divergence(problem: str) -> None:
    """Tell the other workers why this one is about to end, so that they raise the same class of error."""
    if dist.is_initialized():
        with suppress(RuntimeError):
            dist.distributed_c10d._get_default_store().set(_get_divergence_key(), problem)


def _read_divergence() -> str:
    with suppress(RuntimeError, ValueError):  # The store or the process group may be gone.
        store = dist.distributed_c10d._get_default_store()
        if store.check([_get_divergence_key()]):
            return store.get(_get_divergence_key()).decode()
    return ""


def _get_divergence_key() -> str:
    # The store may outlive a restart of the workers.
    return f"hf_decentral/diverged/{os.environ.get('TORCHELASTIC_RESTART_COUNT', '0')}"


class WorkerStatusStore:
    """Shares each worker's status (failed, waiting or ended) through the launcher's store, to find out which
    worker caused a communication failure.
    """

    def __init__(self, me: int, name: str) -> None:
        self._me = me
        self._process = os.getpid()
        self._world_size = dist.get_world_size()
        self._renewals = count()
        store = dist.distributed_c10d._get_default_store()
        self._store = PrefixStore(f"hf_decentral/{name}", store)

    def post_ended_status(self, step: int) -> None:
        """Record in the shared store that this worker ends normally after ``step`` steps."""
        self._write_status(_ENDED, str(step))

    def post_waiting_status(self, round: int, peers: Sequence[int]) -> None:
        """Record in the shared store that this worker is alive and waiting for ``peers``. During a long wait
        it is called repeatedly, as a heartbeat.
        """
        self._write_status(_WAITING, f"{round} {next(self._renewals)} {','.join(map(str, peers))}")

    def make_peer_lost_error(self, suspects: Sequence[int], round: int, cause: str) -> PeerLost:
        """Find out which worker caused a failed wait for ``suspects``, and return the :class:`PeerLost` that
        names it; ``cause`` is the backend's message.
        """
        self._write_status(_FAILED, ",".join(map(str, suspects)))
        divergence = _read_divergence()
        if divergence:
            expected = "expected finite gradients on all workers, so that worker has ended the run"
            advice = "check its data and device, and resume from a checkpoint before that"
            return PeerDiverged(divergence, expected, advice, tuple(suspects), round)
        lost, alive = self._trace_lost_workers(suspects)
        steps = {
            worker: int(note) for worker in lost if (note := self._read_status(_ENDED, worker)) is not None
        }
        waits = {
            worker: note for worker in alive if (note := self._read_status(_WAITING, worker)) is not None
        }
        rounds = {worker: int(note.split()[0]) for worker, note in waits.items()}
        if steps:
            worker = min(steps)
            error = _make_worker_ended_error(worker, steps[worker], self._me, round)
        elif not lost and len(set(rounds.values())) > 1:
            error = _make_deadlock_error(rounds, round)
        else:
            error = _make_worker_lost_error(lost or sorted(suspects), self._me, round, cause)
        with suppress(RuntimeError):  # each node's first worker that has an error shows it in full
            key = f"reporter/{get_output_id()}"
            if (reporter := int(self._store.compare_set(key, "", str(self._me)))) != self._me:
                shorten_duplicate_error(reporter, error)
        return error

    def _trace_lost_workers(self, suspects: Sequence[int]) -> tuple[list[int], list[int]]:
        """Find the workers that are really lost: starting from ``suspects``, follow each one that reports a
        failure or a wait to the workers that it blames in turn.

        Returns:
            The workers that have posted no status, and those that have posted one (including this worker).
        """
        until = time.monotonic() + _PATIENCE_SECONDS
        first: dict[int, str] = {}
        while True:
            seen = {self._me}
            lost = []
            queue = list(suspects)
            while queue:
                worker = queue.pop(0)
                if worker in seen:
                    continue
                seen.add(worker)
                blamed = self._read_blamed_workers(worker, first)
                if blamed is None:
                    lost.append(worker)
                else:
                    queue += [int(w) for w in blamed.split(",") if w]
            # Unless all are accounted for, the silent one may have just begun to wait for yet another.
            certain = len(lost) == 1 and len(seen) == self._world_size > 2 and lost[0] not in first
            if not lost or certain or time.monotonic() > until:
                return sorted(lost), sorted(seen.difference(lost))
            time.sleep(0.1)

    def _read_blamed_workers(self, worker: int, first_seen: dict[int, str]) -> str | None:
        """Return the comma-separated workers that ``worker`` blames or waits for; None if it is silent.

        A killed worker leaves its last waiting status in the store, while a live one keeps updating it. So a
        waiting status counts only if it has changed since the first read, which ``first_seen`` records.
        """
        if (suspects := self._read_status(_FAILED, worker)) is not None:
            return suspects
        waits = self._read_status(_WAITING, worker) if self._read_status(_ENDED, worker) is None else None
        return waits.split()[-1] if waits and waits != first_seen.setdefault(worker, waits) else None

    def _write_status(self, kind: str, text: str) -> None:
        if os.getpid() != self._process:
            return  # a forked child is not a worker, and would write into the parent's connection
        with suppress(RuntimeError):  # the store died with its host; report from local knowledge
            self._store.set(f"{kind}/{self._me}", text)

    def _read_status(self, kind: str, worker: int) -> str | None:
        key = f"{kind}/{worker}"
        try:
            return self._store.get(key).decode() if self._store.check([key]) else None
        except RuntimeError:
            return None


def _format_workers(numbers: Sequence[int]) -> str:
    return f"worker{'s' if len(numbers) > 1 else ''} {', '.join(map(str, numbers))}"


def _describe_awaited_operation(round: int) -> str:
    return f"round {round}" if round >= 0 else "a collective call (a mean, an evaluation, a decision)"


def _make_worker_lost_error(
    lost_workers: Sequence[int], waiting_worker: int, round: int, cause: str
) -> PeerLost:
    peer = (
        _format_workers(lost_workers)
        if list(lost_workers) != [waiting_worker]
        else f"another process of worker {waiting_worker}"
    )
    return PeerLost(
        f"{peer} did not answer worker {waiting_worker} in {_describe_awaited_operation(round)} ({cause})",
        "every worker takes part in every round",
        "look at the log of that worker for its own error, then resume all workers from the last "
        "checkpoint; if it was only slow, raise the deadline (--comm_timeout SECONDS, or for launch "
        "--set comm_timeout=SECONDS)",
        tuple(lost_workers),
        round,
    )


def _make_worker_ended_error(ended_worker: int, steps: int, waiting_worker: int, round: int) -> PeerLost:
    """Return the error for a worker that finished while another still waits for it, as with uneven data."""
    return PeerLost(
        f"worker {ended_worker} ended after {steps} steps; worker {waiting_worker} still waits for "
        f"{_describe_awaited_operation(round)}",
        "all workers take the same number of optimizer steps",
        "look at the log of that worker for an error that ended it; if there is none, give every "
        "worker equally many batches (even_batches or drop_last of the loader, or a fixed number of "
        "steps), and stop all of them at the same step",
        (ended_worker,),
        round,
    )


def _make_deadlock_error(round_by_worker: dict[int, int], own_round: int) -> PeerLost:
    """Return the error for a deadlock: all workers are alive, but they wait in different gossip rounds or
    collectives.
    """
    parts = []
    for number in sorted(set(round_by_worker.values()), reverse=True):
        workers = [worker for worker, other in sorted(round_by_worker.items()) if other == number]
        verb = "wait" if len(workers) > 1 else "waits"
        parts.append(f"{_format_workers(workers)} still {verb} for {_describe_awaited_operation(number)}")
    return PeerLost(
        "; ".join(parts),
        "all workers take the same steps and make the same calls, in the same order",
        "look for what only some workers do: skip a batch, end an epoch, evaluate, save, freeze or add "
        "parameters; a longer deadline does not help",
        tuple(worker for worker, number in sorted(round_by_worker.items()) if number != own_round),
        own_round,
    )
