"""Parse the setting ``hosts``, and tell from it or from the launcher whether a job has several machines."""

from __future__ import annotations

import os
from collections.abc import Sequence

from hf_decentral.errors import out_of_range_error
from hf_decentral.utils.launched import read_launch_info

_EXPECTED = "the number of hosts, or the workers of each as in '4,4,2'"
# For each launcher, two variables of which the first is larger if and only if the job has several machines.
# torchrun (and so Accelerate's launcher) comes first, since Slurm or MPI may have started it on each machine.
_TOTAL_AND_LOCAL_VARIABLES = (
    ("GROUP_WORLD_SIZE", None),
    ("WORLD_SIZE", "LOCAL_SIZE"),  # DeepSpeed
    ("OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE"),
    ("MV2_COMM_WORLD_SIZE", "MV2_COMM_WORLD_LOCAL_SIZE"),
    ("PMI_SIZE", "MPI_LOCALNRANKS"),  # MPICH and Intel MPI
    ("SLURM_STEP_NUM_NODES", None),
)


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


def has_several_machines(hosts: int | tuple[int, ...] | None) -> bool:
    """Return whether the setting ``hosts``, or else the launcher, puts the workers on several machines.

    All ranks get the same answer without communicating, also before they have a process group.
    """
    if hosts is not None:
        machines = hosts if isinstance(hosts, int) else len(hosts)
        return machines > 1
    launched_machines = len(read_launch_info().workers)
    if launched_machines:
        return launched_machines > 1
    for total_name, local_name in _TOTAL_AND_LOCAL_VARIABLES:
        total = os.environ.get(total_name)
        local = os.environ.get(local_name) if local_name else "1"
        if total and local:
            return int(total) > int(local)
    return False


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
