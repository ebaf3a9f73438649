"""Parse the setting ``hosts``, for training and for all commands."""

from __future__ import annotations

from collections.abc import Sequence

from hf_decentral.errors import out_of_range_error

_EXPECTED = "the number of hosts, or the workers of each as in '4,4,2'"


def parse_hosts(hosts_value: str | int | Sequence[int]) -> int | tuple[int, ...]:
    """Parse the ``hosts`` setting: ``"4"`` is a number of hosts, ``"4,4,2"`` the workers on each host."""
    try:
        parts = str(hosts_value).split(",") if isinstance(hosts_value, str | int) else list(hosts_value)
        counts = tuple(int(str(part).removesuffix(".0")) for part in parts)
    except (TypeError, ValueError):
        counts = ()
    if not counts or min(counts) < 1:
        raise out_of_range_error("hosts", hosts_value, _EXPECTED, "correct it, or leave it out")
    return counts[0] if len(counts) == 1 and isinstance(hosts_value, str | int) else counts


def assign_workers_to_hosts(hosts: str | int | Sequence[int], workers: int) -> tuple[int, ...]:
    """Return each worker's host index for a ``hosts`` setting: ``(0, 0, 0, 0, 1, 1)`` for ``"4,2"``.

    A single number is a number of hosts, which get consecutive workers, as evenly as possible.
    """
    counts = parse_hosts(hosts)
    if isinstance(counts, int):
        if counts > workers:
            raise out_of_range_error(
                "hosts", counts, f"at most {workers}, the number of workers", "name fewer hosts"
            )
        return tuple(worker * counts // workers for worker in range(workers))
    if sum(counts) != workers:
        given = ",".join(map(str, counts))
        raise out_of_range_error(
            "hosts", given, f"{_EXPECTED}, {workers} in all", "count the workers of each host"
        )
    return tuple(host for host, count in enumerate(counts) for _ in range(count))
