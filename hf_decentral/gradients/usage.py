"""Tell all workers which parameters any of them has used, while the last gradients are in flight."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from itertools import product
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from hf_decentral.transport.link import tags
from hf_decentral.transport.link.channel import Channel
from hf_decentral.transport.link.core import Link, find_gloo_backend

_first_tags = tags.iter_first_model_tags(tags.USED_PARAMETERS)


class UsageExchange:
    """Combines the workers' flags by a logical or. They stay on the CPU, so nobody waits for a GPU.

    Args:
        gather: takes over if the group lacks gloo. NCCL does not block the host, so that overlaps too.
        timeout: how long to wait for another worker; by default as long as the group does.
    """

    def __init__(
        self, group: dist.ProcessGroup, gather: Callable[[Any], list[Any]], timeout: timedelta | None
    ) -> None:
        self._gather, self._timeout = gather, timeout
        gloo = find_gloo_backend(group)
        self._channel = Channel(Link(gloo, gloo.options._timeout), next(_first_tags)) if gloo else None

    def start(self, flags: Sequence[bool]) -> Callable[[], list[bool]]:
        """Send this worker's flags, and return a function that waits for the combined ones. Collective."""
        local = torch.from_numpy(np.packbits(flags))
        if self._channel is None:
            return lambda: _combine(self._gather(local), len(flags))
        received = {peer: torch.empty_like(local) for peer in self._channel.link.peers}
        transfer = self._channel.start(received.items(), product(received, [local]), recurs=True)

        def wait() -> list[bool]:
            transfer.wait(self._timeout)
            return _combine([local, *received.values()], len(flags))

        return wait


def _combine(messages: Sequence[Tensor], length: int) -> list[bool]:
    combined = np.bitwise_or.reduce([message.numpy() for message in messages])
    return list(np.unpackbits(combined, count=length).astype(bool).tolist())
