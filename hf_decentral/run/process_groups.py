"""Adapt the process groups of torch.distributed to the launch, whoever creates them.

The patches are applied as soon as torch is imported, when modules of this package may be half imported. So
they import what they need at their first call.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from hf_decentral.launched import read_launch_info
from hf_decentral.run.methods import Method, wrap_method


def patch_process_groups() -> None:
    """Make the process groups of a tunnelled run connect through ssh's forwards."""
    import torch.distributed as dist

    if read_launch_info().tunnel_port:
        wrap_method(dist.ProcessGroupGloo, "__init__", _init_gloo_on_forwarded_device)


def _init_gloo_on_forwarded_device(
    original: Method,
    backend: Any,
    store: object,
    rank: int,
    size: int,
    timeout: object = timedelta(minutes=30),
    **kwargs: Any,
) -> None:
    from hf_decentral.transport.tunnel import get_gloo_device

    options = kwargs.get("options", timeout)  # the other overload, whose caller has chosen the devices
    if isinstance(options, timedelta):
        options = type(backend)._Options()
        options._devices, options._timeout = [get_gloo_device()], timeout
    original(backend, store, rank, size, options)
