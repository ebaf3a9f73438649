"""Count this machine's GPUs and cores, and decide how many workers it runs."""

from __future__ import annotations

import math
import os
from collections import Counter
from contextlib import suppress
from pathlib import Path

import psutil

from hf_decentral.errors import SettingsError
from hf_decentral.launch.messages import MachineInfo
from hf_decentral.launch.output import format_count
from hf_decentral.utils.gpus import are_cpus_requested, check_gpus_are_usable

_CGROUP = Path("/sys/fs/cgroup")
# The files with a container's quota and its period, in cgroup v2 and v1.
_CPU_QUOTAS = ("cpu.max",), ("cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us")


def find_gpus() -> list[str]:
    """Return the names of the visible GPUs; none if Accelerate is told to use CPUs."""
    import torch

    check_gpus_are_usable()
    if are_cpus_requested(os.environ) or not torch.cuda.is_available():
        return []
    return [torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())]


def count_cores() -> int:
    """Return the physical cores that this process may use, also in a container."""
    limits = [len(os.sched_getaffinity(0)), psutil.cpu_count(logical=False) or math.inf]
    for files in _CPU_QUOTAS:
        with suppress(OSError, ValueError):  # "max" and -1 mean no limit
            quota, period = (int(word) for name in files for word in (_CGROUP / name).read_text().split())
            limits.append(quota // period if quota > 0 else math.inf)
    return max(1, int(min(limits)))


def choose_num_processes(requested: int | None, gpus: int) -> int:
    """Return the number of workers to start: ``requested`` if given, else one for each GPU, or one
    without GPUs.
    """
    if requested is not None and 0 < gpus < requested:
        raise SettingsError(
            f"--processes {requested} was given on a machine with {format_count(gpus, 'GPU')}",
            "NCCL needs a GPU for each process",
            "leave it out, or train on CPUs with CUDA_VISIBLE_DEVICES= before the command",
        )
    return requested or gpus or 1


def describe_devices(machine: MachineInfo) -> str:
    """Describe the devices that a machine trains on, such as ``2 x NVIDIA A100`` or ``8 CPU cores``."""
    used = Counter(machine.gpus[: machine.processes])
    return ", ".join(f"{number} x {name}" for name, number in used.items()) or format_count(
        machine.cores, "CPU core"
    )
