"""Parse relative speeds such as ``3,1``, and match them to the workers, for training and for all commands."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from math import inf

from hf_decentral.errors import SettingsError, out_of_range_error

_MAX_RATIO = 1e6


def parse_speeds(flag: str, value: object, expected: str = "comma-separated relative speeds") -> list[float]:
    """Parse relative speeds such as ``"3,1,1"`` or ``[3, 1, 1]``.

    An error says that ``flag`` takes ``expected``.
    """
    text = ",".join(map(str, value)) if isinstance(value, list | tuple) else str(value)
    with suppress(ValueError):
        speeds = list(map(float, text.split(",")))
        if all(0 < speed < inf for speed in speeds) and max(speeds) <= _MAX_RATIO * min(speeds):
            return speeds
    bounds = "above 0 that differ by a factor of at most a million"
    raise out_of_range_error(flag, value, f"{expected} {bounds}", "write for example 3,1")


def format_speeds(speeds: Sequence[float]) -> str:
    """Return speeds in the form that :func:`parse_speeds` reads."""
    return ",".join(f"{speed:g}" for speed in speeds)


def assign_speeds_to_workers(
    flag: str, speeds: Sequence[float], hosts: Sequence[int], advice: str
) -> list[float]:
    """Return each worker's speed, given one for each worker or one for each host.

    Args:
        hosts: the host of each worker.

    Raises:
        SettingsError: the speeds fit neither the workers nor the hosts.
    """
    names = sorted(set(hosts))
    if len(speeds) == len(hosts):
        return list(speeds)
    if len(speeds) == len(names):
        return [speeds[names.index(host)] for host in hosts]
    raise SettingsError(
        f"{flag} {format_speeds(speeds)} was given",
        f"expected one speed for each of the {len(names)} hosts, or of the {len(hosts)} workers",
        advice,
    )
