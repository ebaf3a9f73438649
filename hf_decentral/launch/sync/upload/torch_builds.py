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
    newest_gpu: float
    releases: range  # the minor versions of torch 2 that have this build


# From PyTorch's RELEASE.md.
_CUDA_BUILDS = {
    "cu130": _Needs(580, 7.5, math.inf, range(9, 15)),
    "cu132": _Needs(580, 7.5, math.inf, range(12, 100)),
    "cu134": _Needs(580, 7.5, math.inf, range(15, 100)),
    "cu128": _Needs(525, 7.5, math.inf, range(9, 12)),
    "cu126": _Needs(525, 5.0, 9.0, range(9, 15)),
}
DEFAULT = ""
CPU = "cpu"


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
    driver = int(drivers[0])
    cards = sorted({float(own) for own in re.findall(r", *(\d+\.\d+)", gpus)})
    builds = {DEFAULT: _CUDA_BUILDS["cu130" if version.minor >= 11 else "cu128"]}  # CUDA 13 or 12
    builds |= {name: needs for name, needs in _CUDA_BUILDS.items() if version.minor in needs.releases}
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
        f"expected driver {min(drivers_needed.values())} or newer for torch {version.public}"
        if drivers_needed
        else f"no build of torch {version.public} runs on these GPUs",
        "rent another machine; up to 2.14, torch runs from driver 525 and compute capability 5.0 on",
    )


def list_install_arguments(builds: Sequence[str], pins: Sequence[str]) -> list[list[str]]:
    """Return uv's arguments for each build: from the machine's own indexes, then from PyTorch's."""
    attempts = []
    for build in builds:
        attempts.append([f"{pin}+{build}" if build else pin for pin in pins])
        if build:
            attempts.append([*pins, f"--torch-backend={build}"])
    return attempts
