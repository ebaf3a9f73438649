"""What is typed behind flags: lists with commas, numbers for some workers, and names."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from math import isfinite
from typing import TypeVar

from hf_decentral import averaging, codecs, topology
from hf_decentral.codecs.formats import check_for_gossip
from hf_decentral.config.hosts import assign_hosts
from hf_decentral.errors import SettingsError, TopologyError, out_of_range, unknown_name
from hf_decentral.names import split
from hf_decentral.topology.base import Hosts

T = TypeVar("T")


def values(flag: str, text: str, read: Callable[[str], T], expected: str, advice: str) -> list[T]:
    """The values of a list with commas, each once; ``read`` raises ValueError for what is none."""
    with suppress(ValueError):
        if read_values := list(dict.fromkeys(read(part) for part in split(text))):
            return read_values
    raise out_of_range(flag, text, expected, advice)


def positive(text: str) -> float:
    """Read a number above 0."""
    value = float(text)
    if not (isfinite(value) and value > 0):
        raise ValueError(text)
    return value


def skew_name(skew: float | None) -> str:
    """How the samples of a simulation were dealt out, as it is typed."""
    return "iid" if skew is None else f"{skew:g}"


def whole_numbers(flag: str, text: str, least: int, advice: str) -> list[int]:
    """The whole numbers of a list."""

    def read(part: str) -> int:
        if int(part) < least:
            raise ValueError(part)
        return int(part)

    return values(flag, text, read, f"whole numbers, {least} or more", advice)


def names(flag: str, text: str, known: Sequence[str]) -> list[str]:
    """The names of a list, whether they are known or not; ``all`` stands for the known ones."""
    typed = values(flag, text, str, "names with commas, or all", f"{known[0]} is one")
    return list(dict.fromkeys(name for part in typed for name in (known if part == "all" else [part])))


def of_workers(flag: str, text: str | None, example: str) -> dict[int, float]:
    """A number for some workers, typed as ``3=2.0,5=4``; empty if the flag was left out."""

    def read(part: str) -> tuple[int, float]:
        worker, _, number = part.partition("=")
        return int(worker), float(number)

    if text is None:
        return {}
    return dict(values(flag, text, read, "workers, each with a number", f"write for example {example}"))


def hosts_of(typed: str | None, workers: int) -> Hosts:
    """Return the host of each worker for ``--hosts``, or None if the flag was left out."""
    return None if typed is None else list(assign_hosts(typed, workers))


def blind(name: str, workers: int, hosts: Hosts) -> bool:
    """Whether a topology has the same rounds wherever the workers are."""
    return topology.build(name, workers, hosts).rounds() == topology.build(name, workers).rounds()


def check_name(kind: str, name: str | None, known: Iterable[str]) -> None:
    """Refuse an unknown name; None is a flag that was left out."""
    known = list(known)
    if name is not None and name not in known:
        raise unknown_name(kind, name, known)


def check_least(command: object, **least: int) -> None:
    """Refuse whole numbers below their least ones, by the names of their fields."""
    for name, smallest in least.items():
        value = getattr(command, name)
        if value is not None and value < smallest:
            flag = f"--{name.replace('_', '-')}"
            raise out_of_range(flag, value, f"a whole number, {smallest} or more", "raise it")


def check_averaging(text: str | None) -> None:
    """Refuse a misspelt averaging method or codec; numbers are checked when it is built."""
    if ";" in (text or ""):
        raise SettingsError(
            f"averaging={text!r} was given",
            "expected a method: rules are for the parameters of a model that is trained",
            "leave out what stands behind the semicolon",
        )
    method, *inner = re.findall(r"(?<![\w.])[a-zA-Z_]\w*", text or "plain") or [text]
    check_for_gossip(str(method))
    check_name("averaging", method, averaging.TABLE)
    for codec in inner:
        check_name("codec", codec, {*codecs.TABLE, *averaging.TABLE})


def check_topologies(typed: Iterable[str]) -> None:
    """Refuse a misspelt topology before anything is run; numbers of workers are checked then."""
    for name in typed:
        with suppress(TopologyError):
            topology.build(name, 1)
