"""The package's exceptions, and factories for the errors that several modules raise.

Every message has three lines: what was given, what was expected, and what to do.

DecentralizedError
├── SettingsError     (ValueError)    an invalid or unknown setting
├── TopologyError     (ValueError)    a topology that these workers cannot form
├── DataError         (ValueError)    a dataset that cannot be trained on
├── MismatchError     (RuntimeError)  workers that disagree
├── ParameterError    (RuntimeError)  parameters used in a way that would silently lose updates
├── DivergenceError   (RuntimeError)  a run whose loss is no longer finite
├── PeerLost          (RuntimeError)  a worker that no longer responds
│   └── LeftBehind                    the run has continued without this host
├── LaunchError       (RuntimeError)  a run that was launched in a way that cannot work
└── CheckpointError   (RuntimeError)  a checkpoint that cannot be written or read
"""

from __future__ import annotations

import difflib
import os
import platform
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

_PART_SEPARATOR = "\n  "
# With more known names than this, a message lists only the closest matches.
_MAX_LISTED_NAMES = 20
_MAX_SUGGESTIONS = 5


class DecentralizedError(Exception):
    """Base class of all errors that this package raises on purpose.

    Args:
        given: what was given or happened.
        expected: what was expected instead.
        advice: what to do next.
    """

    is_consequence = False  # of another worker's error, which the launcher shows instead
    is_permanent = False  # a restart would raise it again; some classes always count as that
    obstacle = ""  # a refusal's cause as a noun phrase, if method=auto runs the stock job instead

    def __init__(self, given: str, expected: str, advice: str) -> None:
        super().__init__(_PART_SEPARATOR.join(map(_capitalize_and_punctuate, (given, expected, advice))))

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the formatted message, since ``__init__`` needs the three parts and they are not kept."""
        return unpickle_error, (type(self), str(self)), self.__dict__


class SettingsError(DecentralizedError, ValueError):
    """An invalid setting, such as a misspelt name or a number out of range."""


class TopologyError(DecentralizedError, ValueError):
    """A topology that cannot be built for the given workers and hosts."""


class DataError(DecentralizedError, ValueError):
    """A dataset that is missing, unreadable, or too small to train on."""


class MismatchError(DecentralizedError, RuntimeError):
    """Raised when workers disagree on the model, the topology or the settings."""


class ParameterError(DecentralizedError, RuntimeError):
    """Parameters or an optimizer are used in a way that would silently discard the averaged weights."""


class DivergenceError(DecentralizedError, RuntimeError):
    """Raised when a run's loss or gradients are no longer finite, so that training cannot continue."""

    is_permanent = True


class PeerLost(DecentralizedError, RuntimeError):
    """Raised when another worker sends nothing within the timeout, or its connection breaks.

    Attributes:
        workers: the workers that were lost, as far as known.
        round: the index of the round that this worker was waiting for.
    """

    is_consequence = True

    def __init__(self, given: str, expected: str, advice: str, workers: tuple[int, ...], round: int) -> None:
        super().__init__(given, expected, advice)
        self.workers = workers
        self.round = round


class LeftBehind(PeerLost):
    """Raised in a fault-tolerant run when the other hosts have continued without this one, so that it must
    rejoin.
    """


class LaunchError(DecentralizedError, RuntimeError):
    """The run was launched in a way that cannot work."""


class CheckpointError(DecentralizedError, RuntimeError):
    """A checkpoint that cannot be written, or that does not fit this run."""


def unpickle_error(error_class: type[DecentralizedError], text: str) -> DecentralizedError:
    """Rebuild an error of class ``error_class`` from its formatted message, for unpickling; ``__init__`` is
    skipped.
    """
    error = error_class.__new__(error_class)
    error.args = (text,)
    return error


def get_expectation(error: DecentralizedError) -> str:
    """Return the second line of an error's message, which says what was expected."""
    return str(error).split(_PART_SEPARATOR)[1]


def _capitalize_and_punctuate(part: str) -> str:
    """Format one line of an error message as a sentence: add a full stop, and capitalize it unless it starts
    with code such as ``lr=0``.
    """
    first = part.split(maxsplit=1)[0] if part.strip() else ""
    begun = part[0].upper() + part[1:] if first.rstrip(".,;:?").isalpha() else part
    return begun if begun.endswith("?") else f"{begun.rstrip('.')}."


def unknown_name_error(kind: str, given: object, known: Iterable[str]) -> SettingsError:
    """Return the error for an unknown name. It lists the known names and suggests the closest one.

    Args:
        kind: the kind of thing that was looked up, for example ``"topology"``.
        given: what was typed.
        known: the names that exist.
    """
    names = sorted(known)
    folded = {name.lower(): name for name in names}
    near = difflib.get_close_matches(str(given).lower(), folded, n=len(names) + 1, cutoff=0.5)
    digits = set(filter(str.isdigit, str(given)))  # "1bit" means int1, not int8
    near = sorted(near, key=lambda name: not digits <= set(name))[:_MAX_SUGGESTIONS]
    shown = ", ".join(names)
    if near and len(names) > _MAX_LISTED_NAMES:
        shown = f"{len(names)} names, among them {', '.join(folded[name] for name in near)}"
    advice = f"did you mean {folded[near[0]]!r}?" if near else "choose one of them"
    return SettingsError(f"unknown {kind} {given!r}", f"known are {shown}", advice)


def out_of_range_error(name: str, given: object, expected: str, advice: str) -> SettingsError:
    """Return the error for an invalid value of setting ``name``; ``expected`` describes the valid ones."""
    return SettingsError(f"{name}={given!r} was given", f"expected {expected}", advice)


@contextmanager
def exit_without_traceback() -> Iterator[None]:
    """Turn a `DecentralizedError` into an exit with its message and the worker's rank, without a traceback.

    If several workers raise the same message, one on each node prints it and the others refer to that one.
    Other exceptions keep their traceback. The exit code is 1, or 130 after Ctrl-C, as shells expect.
    """
    try:
        yield
    except DecentralizedError as error:
        sys.last_value = error  # as for an uncaught error: exit handlers can tell that the run failed
        rank = os.environ.get("RANK", "0")
        reporter = _choose_error_printing_rank(str(error), rank)
        error.is_consequence |= reporter != rank
        message = str(error) if reporter == rank else f"the same as worker {reporter}"
        sys.exit(f"{type(error).__name__} (worker {rank}): {message}")
    except KeyboardInterrupt:
        sys.exit(130)


def get_output_id() -> str:
    """Return a name that the workers whose errors are read together have in common: that of their node."""
    if os.environ.get("HF_DECENTRAL_LAUNCH"):  # our launcher shows a failure's cause on every machine
        return ""
    return f"{platform.node()}/{os.environ.get('GROUP_RANK', os.environ.get('SLURM_NODEID'))}"


def _choose_error_printing_rank(message: str, rank: str) -> str:
    """Choose which of a node's workers that raise the same error prints it, and return its rank.

    The first to register ``message`` in the process group's store wins. Without a process group, return
    ``rank``, the caller's own.
    """
    distributed = sys.modules.get("torch.distributed")  # not imported for an error of the command line
    if distributed is None or not distributed.is_available() or not distributed.is_initialized():
        return rank
    with suppress(RuntimeError):  # the process that hosts the store may have exited
        store = distributed.distributed_c10d._get_default_store()
        key = f"hf_decentral/last words/{get_output_id()}/{message}"
        return str(store.compare_set(key, "", rank).decode())
    return rank


def unsupported_period_error(
    algorithm: str | None, topology: str, period: int, is_topology_fixed: bool = False
) -> SettingsError:
    """Return the error for a ``period`` that was given with an algorithm that has no such setting (the number
    of steps between averages).

    Args:
        algorithm: the algorithm's name, if one was given.
        topology: the name of the topology.
        period: the value that was given.
        is_topology_fixed: whether the algorithm fixes the topology, so that the user cannot choose another.
    """
    whose = f"algorithm={algorithm!r}" if algorithm else "no algorithm"
    advice = (
        f"leave it out: this algorithm always averages on {topology!r}"
        if is_topology_fixed
        else f"write topology='every({period}, {topology})' to average every {period} steps"
    )
    return SettingsError(
        f"period={period} was given with {whose}",
        "expected an algorithm with a period of its own, such as 'ldsgd' or 'slowmo'",
        advice,
    )


def not_writable_error(path: Path, cause: str) -> SettingsError:
    """Return the error for an output file that cannot be written."""
    return SettingsError(
        f"{str(path)!r} cannot be written ({cause})", "expected a writable file path", "choose another path"
    )


def checkpoint_mismatch_error(saved: str, expected: str) -> MismatchError:
    """Return the error for an optimizer state that was saved with other settings than this run's."""
    return MismatchError(
        f"the optimizer state comes from a run with {saved}",
        f"this run has {expected}",
        "resume with the settings of the run that saved it",
    )


def shorten_duplicate_error(printing_worker: int, error: DecentralizedError) -> None:
    """Shorten an error's message in place to its first line and a note that worker ``printing_worker`` prints
    the full text, so that the log does not repeat it for every worker.
    """
    error.args = (f"{str(error).splitlines()[0]} The error of worker {printing_worker} says what to do.",)
    error.is_consequence = True


def join_worker_messages(messages_by_worker: dict[int, str]) -> str:
    """Join the workers' messages into one line: ``worker 0: ...; worker 1: ...``."""
    return "; ".join(f"worker {worker}: {text}" for worker, text in sorted(messages_by_worker.items()))


def missing_flag_error(flag: str, why: str) -> SettingsError:
    """Return the error for a missing command-line flag that is needed to predict step times. ``why``
    completes the sentence "it is needed ...".
    """
    return SettingsError(
        f"no {flag} was given",
        f"it is needed {why}",
        f"give {flag}, or the file that hf-decentral calibrate writes as --cluster",
    )


def no_workers_left_error(workers: int) -> TopologyError:
    """Return the error for a topology from which every worker was removed."""
    return TopologyError(
        f"all {workers} workers were removed",
        "expected at least one remaining worker",
        "name fewer workers in without(dead, topology)",
    )
