"""Parse and check the values of command-line flags, without importing torch."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from math import isfinite

from hf_decentral import topology
from hf_decentral.errors import SettingsError, TopologyError, out_of_range_error, unknown_name_error
from hf_decentral.job.config.hosts import assign_workers_to_hosts
from hf_decentral.sync import codecs
from hf_decentral.sync.codecs.gradients.formats import check_gossip_averaging
from hf_decentral.sync.gossip import averaging
from hf_decentral.topology.base import MAX_WORKERS, Hosts
from hf_decentral.utils.names import split_outside_parentheses

MAX_SEED = 2**32 - 1  # NumPy takes no larger one
# The largest value of a flag, in every command that has it.
FLAG_LIMITS = {
    "--workers": MAX_WORKERS,
    "--hosts": MAX_WORKERS,
    "--machines": MAX_WORKERS,
    "--processes": MAX_WORKERS,
    "--workers-per-host": 256,
    "--seeds": 1000,
    "--seed": MAX_SEED,
    "--batch-size": 65_536,
    "--block-size": 65_536,
}


def check_flag_limit(flag: str, value: int) -> None:
    """Raise SettingsError if a flag's value is above its entry in `FLAG_LIMITS`, if it has one."""
    limit = FLAG_LIMITS.get(flag, value)
    if value > limit:
        raise out_of_range_error(flag, value, f"at most the limit of {limit:,}", "lower it")


def parse_list[T](flag: str, text: str, parse: Callable[[str], T], expected: str, advice: str) -> list[T]:
    """Parse a comma-separated list and drop duplicates; ``parse`` raises ValueError for a bad item."""
    with suppress(ValueError):
        if values := list(dict.fromkeys(parse(part) for part in split_outside_parentheses(text))):
            return values
    raise out_of_range_error(flag, text, expected, advice)


def parse_positive_float(text: str) -> float:
    """Parse a finite number above 0, or raise ValueError."""
    value = float(text)
    if not (isfinite(value) and value > 0):
        raise ValueError(text)
    return value


def parse_whole_numbers(flag: str, text: str, minimum: int, advice: str) -> list[int]:
    """Parse a comma-separated list of integers, each from ``minimum`` to the flag's limit."""

    def parse(part: str) -> int:
        if int(part) < minimum:
            raise ValueError(part)
        return int(part)

    numbers = parse_list(flag, text, parse, f"whole numbers, {minimum} or more", advice)
    check_flag_limit(flag, max(numbers))
    return numbers


def parse_name_list(flag: str, text: str, choices: Sequence[str]) -> list[str]:
    """Split a comma-separated list of names without validating them; ``all`` gives every ``choices`` name."""
    given = parse_list(flag, text, str, "comma-separated names, or all", f"write for example {choices[0]}")
    names: list[str] = []
    for part in given:
        if part == "all":
            names.extend(choices)
        else:
            names.append(part)
    return list(dict.fromkeys(names))


def parse_per_worker_values(flag: str, text: str | None, example: str) -> dict[int, float]:
    """Parse ``WORKER=NUMBER`` pairs such as ``3=2.0,5=4`` into a dict; None gives an empty dict."""

    def parse(part: str) -> tuple[int, float]:
        worker, _, number = part.partition("=")
        return int(worker), float(number)

    if text is None:
        return {}
    return dict(parse_list(flag, text, parse, "WORKER=NUMBER pairs", f"write for example {example}"))


def parse_hosts_flag(hosts_value: str | None, workers: int) -> Hosts:
    """Return the host of each worker for ``--hosts``, or None if the flag was left out."""
    return None if hosts_value is None else list(assign_workers_to_hosts(hosts_value, workers))


def check_known_name(kind: str, name: str | None, choices: Iterable[str]) -> None:
    """Raise SettingsError for an unknown name; None means that the flag was not given."""
    choices = list(choices)
    if name is not None and name not in choices:
        raise unknown_name_error(kind, name, choices)


def check_flag_minimums(command: object, **minimums: int) -> None:
    """Raise SettingsError if a field of ``command`` is below its minimum, passed as ``field=minimum``."""
    for name, smallest in minimums.items():
        value = getattr(command, name)
        if value is not None and value < smallest:
            flag = f"--{name.replace('_', '-')}"
            raise out_of_range_error(flag, value, f"a whole number, {smallest} or more", "raise it")


def check_averaging_spelling(text: str | None) -> None:
    """Reject a misspelt averaging method or codec; numeric arguments are checked when it is built."""
    if ";" in (text or ""):
        raise SettingsError(
            f"averaging={text!r} was given",
            "expected a single method: per-parameter rules apply only to real training",
            "remove the semicolon and what follows it",
        )
    method, *inner = re.findall(r"(?<![\w.])[a-zA-Z_]\w*", text or "plain") or [text]
    check_gossip_averaging(str(method))
    check_known_name("averaging", method, averaging.TABLE)
    for codec in inner:
        check_known_name("codec", codec, {*codecs.TABLE, *averaging.TABLE})


def check_topology_spelling(topologies: Iterable[str]) -> None:
    """Reject misspelt topologies; whether they support the number of workers is checked later."""
    for name in topologies:
        with suppress(TopologyError):
            topology.build(name, 1)
