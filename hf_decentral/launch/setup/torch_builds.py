"""Choose torch's build for another machine by its driver and the compute capability of its GPUs."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from typing import NamedTuple

from packaging.version import Version

from hf_decentral.errors import LaunchError


class _Needs(NamedTuple):
    driver: int
    oldest_gpu: float
    newest_gpu: float = math.inf


# The preferred first. Not every torch has every build, so the installer takes the first that exists.
_CUDA_BUILDS = {
    "cu130": _Needs(580, 7.5),
    "cu132": _Needs(580, 7.5),
    "cu128": _Needs(525, 7.5),
    "cu126": _Needs(525, 5.0, 9.0),
    "cu129": _Needs(525, 7.5),
}
DEFAULT, CPU = "", "cpu"


def choose_builds(machine: str, torch_version: str, gpus: str | None) -> list[str]:
    """Return the builds that run on a machine, the best first; ``DEFAULT`` is the one that pip would take.

    Args:
        torch_version: this machine's, as in ``2.13.0+cu126``. Its build comes first, for an equal NCCL.
        gpus: nvidia-smi's lines of driver and compute capability there; None if the run uses CPUs.

    Raises:
        LaunchError: no build runs there.
    """
    version = Version(torch_version)
    own = version.local or DEFAULT
    if gpus is None:
        return [CPU, DEFAULT]
    if not (drivers := re.findall(r"(?m)^(\d+)\.", gpus)):
        if own.startswith("rocm"):
            return [own]
        raise LaunchError(
            f"`nvidia-smi` finds no GPU on {machine}, and this machine has one",
            "all machines train on GPUs, or all on CPUs",
            "start that container with its GPUs, or put CUDA_VISIBLE_DEVICES= before the command",
        )
    driver, cards = int(drivers[0]), sorted({float(own) for own in re.findall(r", *(\d+\.\d+)", gpus)})
    builds = {DEFAULT: _CUDA_BUILDS["cu130" if version.release >= (2, 11) else "cu128"], **_CUDA_BUILDS}
    drivers_needed = {
        name: needs.driver
        for name, needs in builds.items()
        if all(needs.oldest_gpu <= card <= needs.newest_gpu for card in cards)
    }
    if fitting := [name for name, needed in drivers_needed.items() if driver >= needed]:
        return sorted(fitting, key=lambda name: name != own)
    capabilities = ", ".join(map(str, cards)) or "unknown"
    raise LaunchError(
        f"machine {machine} has driver {driver} and compute capability {capabilities}",
        f"expected driver {min(drivers_needed.values())} or newer"
        if drivers_needed
        else "no build of torch runs on these GPUs",
        "rent another machine; a container cannot change its driver",
    )


def list_install_arguments(builds: Sequence[str], pins: Sequence[str]) -> list[list[str]]:
    """Return uv's arguments for each build: from the machine's own indexes, then from PyTorch's."""
    attempts = []
    for build in builds:
        attempts.append([f"{pin}+{build}" if build else pin for pin in pins])
        if build:
            attempts.append([*pins, f"--torch-backend={build}"])
    return attempts
