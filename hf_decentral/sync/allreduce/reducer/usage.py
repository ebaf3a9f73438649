"""Exchange the workers' step numbers and used-parameter flags, while the last gradients are in flight."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from itertools import product
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from hf_decentral.sync.transport.groups import get_backend_string_with_gloo
from hf_decentral.sync.transport.layout import create_group
from hf_decentral.sync.transport.link import tags
from hf_decentral.sync.transport.link.channel import Channel
from hf_decentral.sync.transport.link.core import Link, find_gloo_backend

_STEP_BYTES = 8
_first_tags = tags.iter_first_model_tags(tags.USED_PARAMETERS)
_gloo_groups: WeakKeyDictionary[dist.ProcessGroup, Any] = WeakKeyDictionary()  # by the group that lacks gloo


class UsageExchange:
    """Exchanges the workers' step numbers and flags. They stay on the CPU, so nobody waits for a GPU.

    Args:
        gather: sends the flags if gloo cannot connect. NCCL does not block the host, so they still overlap.
        timeout: how long to wait for another worker; by default as long as the group does.
    """

    def __init__(
        self, group: dist.ProcessGroup, gather: Callable[[Any], list[Any]], timeout: timedelta | None
    ) -> None:
        self._gather = gather
        self._timeout = timeout
        link = open_cpu_link(group)
        self._channel = Channel(link, next(_first_tags)) if link else None

    def start(
        self, step: int, flags: Sequence[bool], timeout: timedelta | None = None
    ) -> Callable[[], tuple[list[int], list[bool]]]:
        """Start sending this worker's step number and flags to all others. Collective.

        Args:
            timeout: replaces the usual one for this exchange.

        Returns:
            A function that waits for each worker's step, and for the logical or of their flags.
        """
        message = step.to_bytes(_STEP_BYTES, "little") + np.packbits(flags).tobytes()
        local = torch.frombuffer(bytearray(message), dtype=torch.uint8)
        if self._channel is None:
            return lambda: _combine_usage_messages(self._gather(local), len(flags))
        link = self._channel.link
        received = {peer: torch.empty_like(local) for peer in link.peers}
        transfer = self._channel.start(received.items(), product(received, [local]), recurs=True)

        def wait() -> tuple[list[int], list[bool]]:
            transfer.wait(timeout or self._timeout)
            return _combine_usage_messages(
                [received.get(rank, local) for rank in range(link.size)], len(flags)
            )

        return wait


def read_timeout(group: dist.ProcessGroup) -> timedelta | None:
    """Return how long a group's collectives wait, if its backend says so."""
    backend = find_gloo_backend(group) or group._get_backend(group._device_types[0])
    return getattr(getattr(backend, "options", None), "_timeout", None)


def open_cpu_link(group: dist.ProcessGroup) -> Link | None:
    """Return a link for CPU tensors among a group's ranks; None if gloo cannot connect them. Collective."""
    gloo = find_gloo_backend(group) or _open_gloo_beside(group)
    return Link(gloo, gloo.options._timeout) if gloo else None


def _open_gloo_beside(group: dist.ProcessGroup) -> Any:
    """Return a gloo backend with the ranks and deadline of NCCL's default group, or None. Collective."""
    if group is not dist.group.WORLD or group.size() == 1:
        return None
    if group not in _gloo_groups:
        timeout = read_timeout(group)
        can_connect = get_backend_string_with_gloo() is not None
        _gloo_groups[group] = create_group(backend="gloo", timeout=timeout) if can_connect else None
    return _gloo_groups[group] and find_gloo_backend(_gloo_groups[group])


def _combine_usage_messages(messages: Sequence[Tensor], length: int) -> tuple[list[int], list[bool]]:
    rows = np.stack([message.numpy() for message in messages])
    steps = [int.from_bytes(row[:_STEP_BYTES].tobytes(), "little") for row in rows]
    flags = np.unpackbits(np.bitwise_or.reduce(rows[:, _STEP_BYTES:]), count=length)
    return steps, list(flags.astype(bool).tolist())
