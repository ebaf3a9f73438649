"""The tree of errors, and the messages that several rooms share.

DecentralizedError
├── SettingsError     (ValueError)    a setting that is wrong or unknown
├── TopologyError     (ValueError)    a topology that these workers cannot form
├── DataError         (ValueError)    a dataset that cannot be trained on
├── MismatchError     (RuntimeError)  workers that disagree
├── ParameterError    (RuntimeError)  parameters used in a way that would lose numbers
├── PeerLost          (RuntimeError)  a worker that no longer answers
│   └── LeftBehind                    a host without which the run has continued
├── LaunchError       (RuntimeError)  a run that was started in a way that cannot work
└── CheckpointError   (RuntimeError)  a checkpoint that cannot be written or read
"""

from __future__ import annotations

import difflib
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

_BETWEEN = "\n  "
# A message lists all names of a table up to this many; of a longer one only the nearest few.
_MANY, _NEAR = 20, 5


class DecentralizedError(Exception):
    """Base of every error that this package raises on purpose.

    Args:
        given: what was given or happened.
        expected: what was expected instead.
        advice: what to do next.
    """

    def __init__(self, given: str, expected: str, advice: str) -> None:
        super().__init__(_BETWEEN.join(map(_sentence, (given, expected, advice))))

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy has the finished text, and is not made of its parts again."""
        return _finished, (type(self), str(self)), self.__dict__


class SettingsError(DecentralizedError, ValueError):
    """A wrong setting: a misspelt name, a number out of range."""


class TopologyError(DecentralizedError, ValueError):
    """A topology that the workers and hosts at hand cannot form."""


class DataError(DecentralizedError, ValueError):
    """A dataset that is missing, unreadable, or too small to train on."""


class MismatchError(DecentralizedError, RuntimeError):
    """Workers that disagree on the model, the topology or the settings."""


class ParameterError(DecentralizedError, RuntimeError):
    """Parameters or an optimizer used in a way that would silently lose an exchange."""


class PeerLost(DecentralizedError, RuntimeError):
    """A worker that sent nothing within the deadline, or whose connection broke.

    Attributes:
        workers: the workers that were lost, as far as known.
        round: number of the round that was waited for.
    """

    def __init__(self, given: str, expected: str, advice: str, workers: tuple[int, ...], round: int) -> None:
        super().__init__(given, expected, advice)
        self.workers = workers
        self.round = round


class LeftBehind(PeerLost):
    """The other hosts have continued without this one, which must join them again."""


class LaunchError(DecentralizedError, RuntimeError):
    """A run that was started in a way that cannot work."""


class CheckpointError(DecentralizedError, RuntimeError):
    """A checkpoint that cannot be written, or that does not fit this run."""


def _finished(kind: type[DecentralizedError], text: str) -> DecentralizedError:
    """An error made of its finished text."""
    error = kind.__new__(kind)
    error.args = (text,)
    return error


def get_expectation(error: DecentralizedError) -> str:
    """What was expected, for a table that already shows what was given."""
    return str(error).split(_BETWEEN)[1]


def _sentence(part: str) -> str:
    """Begin with a capital, or with a name out of code as it is (``lr=0``); end with a full stop."""
    first = part.split(maxsplit=1)[0] if part.strip() else ""
    begun = part[0].upper() + part[1:] if first.rstrip(".,;:?").isalpha() else part
    return begun if begun.endswith("?") else f"{begun.rstrip('.')}."


def unknown_name(kind: str, given: object, known: Iterable[str]) -> SettingsError:
    """A name that is in no table; the nearest known one is offered, and of a long table only the near ones.

    Args:
        kind: what the name should have named, for example ``"topology"``.
        given: what was typed.
        known: the names that exist.
    """
    names = sorted(known)
    folded = {name.lower(): name for name in names}
    near = difflib.get_close_matches(str(given).lower(), folded, n=_NEAR, cutoff=0.5)
    shown = ", ".join(names)
    if near and len(names) > _MANY:
        shown = f"{len(names)} names, among them {', '.join(folded[name] for name in near)}"
    advice = f"did you mean {folded[near[0]]!r}?" if near else "choose one of them"
    return SettingsError(f"unknown {kind} {given!r}", f"known are {shown}", advice)


def out_of_range(name: str, given: object, expected: str, advice: str) -> SettingsError:
    """A number that no run can use; ``expected`` says which it could be."""
    return SettingsError(f"{name}={given!r} was given", f"expected {expected}", advice)


@contextmanager
def no_traceback() -> Iterator[None]:
    """End the process with an error of this package as its words alone, and the worker's number.

    Where several workers end with the same words, one tells them, and the others say which one. Other errors
    keep their traceback. The exit code is 1, and 130 after Ctrl-C, as shells expect.
    """
    try:
        yield
    except DecentralizedError as error:
        sys.last_value = error  # as for an uncaught error: exit handlers can tell that the run failed
        me = os.environ.get("RANK", "0")
        teller = _first_with(str(error), me)
        words = str(error) if teller == me else f"the same as worker {teller}"
        sys.exit(f"{type(error).__name__} (worker {me}): {words}")
    except KeyboardInterrupt:
        sys.exit(130)


def _first_with(words: str, me: str) -> str:
    """The first worker that ends with these words; this one, where the workers are not joined."""
    distributed = sys.modules.get("torch.distributed")  # not imported for an error of the command line
    if distributed is None or not distributed.is_available() or not distributed.is_initialized():
        return me
    with suppress(RuntimeError):  # the store has ended with its host
        store = distributed.distributed_c10d._get_default_store()
        return str(store.compare_set(f"hf_decentral/last words/{words}", "", me).decode())
    return me


def no_period(algorithm: str | None, rounds: str, period: int, own: bool = False) -> SettingsError:
    """A period for rounds that have none.

    Args:
        algorithm: its name, if one was given.
        rounds: the topology.
        period: what was given.
        own: whether the algorithm brings that topology, so that nobody can write another one.
    """
    whose = f"algorithm={algorithm!r}" if algorithm else "no algorithm"
    advice = (
        f"leave it out: this algorithm always averages on {rounds!r}"
        if own
        else f"write topology='every({period}, {rounds})' for a round in every so many steps"
    )
    return SettingsError(
        f"period={period} was given with {whose}",
        "expected an algorithm with a period of its own, such as 'ldsgd' or 'slowmo'",
        advice,
    )


def not_writable(path: Path, cause: str) -> SettingsError:
    """A result that could not be written."""
    return SettingsError(
        f"{str(path)!r} cannot be written ({cause})", "expected a file that can be made", "name another"
    )


def wrong_checkpoint(saved: str, expected: str) -> MismatchError:
    """The state of a run with other settings."""
    return MismatchError(
        f"the optimizer state comes from a run with {saved}",
        f"this run has {expected}",
        "resume with the settings of the run that saved it",
    )


def refer_to_worker(teller: int, error: DecentralizedError) -> None:
    """Shorten an error that several workers have to what happened, and the worker that tells the rest."""
    error.args = (f"{str(error).splitlines()[0]} The error of worker {teller} says what to do.",)


def format_by_worker(problems: dict[int, str]) -> str:
    """What each worker says, in one line."""
    return "; ".join(f"worker {worker}: {text}" for worker, text in sorted(problems.items()))


def workers_disagree(subject: str, majority: str, others: dict[int, str]) -> MismatchError:
    """Workers that came with different models or settings.

    Args:
        subject: what they disagree on.
        majority: what most of them have.
        others: what each of the others has instead.
    """
    differing = "; ".join(f"worker {worker} has {what}" for worker, what in sorted(others.items()))
    return MismatchError(
        f"the workers disagree on {subject}: {differing}",
        f"all workers have what the others have, {majority}",
        "start every worker with the same code, the same data, the same model configuration and the same "
        "settings",
    )


def missing_flag(flag: str, why: str) -> SettingsError:
    """Something without which nothing can be predicted."""
    return SettingsError(
        f"no {flag} was given",
        f"it is needed {why}",
        f"give {flag}, or the file that hf-decentral calibrate writes as --cluster",
    )


def nobody_left(workers: int) -> TopologyError:
    """Every worker was taken out of a topology."""
    return TopologyError(
        f"all {workers} workers were taken out",
        "at least one worker goes on",
        "name fewer workers in without(dead, topology)",
    )
