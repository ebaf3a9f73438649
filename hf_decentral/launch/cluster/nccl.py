"""Find NCCL's version and the network that it will use, and keep it on the one that was checked."""

from __future__ import annotations

from contextlib import suppress
from importlib import metadata
from pathlib import Path

import psutil

from hf_decentral.launch.addresses import list_interface_addresses
from hf_decentral.utils.network import find_interface, read_nccl_setting

_CLASSES = Path("/sys/class")


def find_nccl_version() -> str:
    """Return a text such as ``NCCL 2.29.3`` or ``RCCL 2.26.6`` (ROCm); "" if torch has neither."""
    import torch

    if torch.version.cuda:  # the library that is loaded, which need not be the one that torch was built with
        with suppress(metadata.PackageNotFoundError):
            return f"NCCL {metadata.version('nvidia-nccl-cu' + torch.version.cuda.partition('.')[0])}"
    with suppress(AttributeError):
        numbers = torch.cuda.nccl.version()[:3]  # type: ignore[no-untyped-call]
        return f"{'RCCL' if torch.version.hip else 'NCCL'} {'.'.join(map(str, numbers))}"
    return ""


def match_interfaces(pattern: str, names: list[str]) -> list[str]:
    """Return what ``NCCL_SOCKET_IFNAME`` selects: by prefix, exactly after ``=``, negated by ``^``."""
    excludes = pattern.startswith("^")
    pattern = pattern.removeprefix("^")
    listed = tuple(filter(None, (part.partition(":")[0] for part in pattern.removeprefix("=").split(","))))
    exact = pattern.startswith("=")
    return [name for name in names if (name in listed if exact else name.startswith(listed)) != excludes]


def find_preset_address() -> str:
    """Return the address to which the user's ``NCCL_SOCKET_IFNAME`` leads; "" if there is none."""
    if not (pattern := read_nccl_setting("NCCL_SOCKET_IFNAME")):
        return ""
    up = {name for name, stats in psutil.net_if_stats().items() if stats.isup}
    names = match_interfaces(pattern, [name for name in psutil.net_if_addrs() if name in up])
    return next((address for name in names for address in list_interface_addresses(name)), "")


def is_rdma_address(address: str) -> bool:
    """Return whether an address of this machine is on an InfiniBand or RoCE device."""
    device = _CLASSES / "net" / str(find_interface(address))
    return any((port / "device/infiniband").exists() for port in (device, *device.glob("lower_*")))


def has_rdma_device() -> bool:
    """Return whether this machine has an InfiniBand or RoCE device."""
    return any(_CLASSES.glob("infiniband/*"))
