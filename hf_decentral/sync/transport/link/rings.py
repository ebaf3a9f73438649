"""Run large blocking collectives on a striped link, where torch's would take one connection.

They pass their messages around a ring of the ranks, so each crosses a link between machines once. On any
other group, and for a small tensor, they are torch's own.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor

from hf_decentral.sync.transport.link import tags
from hf_decentral.sync.transport.link.channel import Channel
from hf_decentral.sync.transport.link.core import Link, find_gloo_backend, needs_parallel_connections

_MIN_BYTES = 1 << 16  # less fits into the first windows of one connection
_channels: WeakKeyDictionary[dist.ProcessGroup, Channel] = WeakKeyDictionary()


def _find_channel(group: dist.ProcessGroup | None, nbytes: int) -> Channel | None:
    """Return a group's channel if a message of this size needs it, connecting once. Collective."""
    group = cast(dist.ProcessGroup, group or dist.group.WORLD)
    if nbytes < _MIN_BYTES or not needs_parallel_connections(group) or find_gloo_backend(group) is None:
        return None
    if group not in _channels:
        _channels[group] = Channel(cast(Link, Link.open(group)), tags.RINGS.start)
    return _channels[group]


def broadcast_(tensor: Tensor, group: dist.ProcessGroup | None = None) -> None:
    """Overwrite a tensor with that of the group's first rank. Collective."""
    if (channel := _find_channel(group, tensor.nbytes)) is None:
        dist.broadcast(tensor, group=group, group_src=0)
        return
    values = tensor.cpu().contiguous()
    link = channel.link
    if link.rank > 0:
        channel.start(receives=[(link.rank - 1, values)]).wait()
        tensor.copy_(values)
    if link.rank + 1 < link.size:
        channel.start(sends=[(link.rank + 1, values)]).wait()


def all_gather(output: Tensor, own: Tensor, group: dist.ProcessGroup | None = None) -> None:
    """Fill row ``k`` of ``output`` with rank ``k``'s tensor. Collective."""
    if not own.is_cpu or (channel := _find_channel(group, own.nbytes)) is None:
        dist.all_gather(list(output), own, group=group)
        return
    output[channel.link.rank] = own
    _pass_around(channel, list(output), channel.link.rank)


def sum_(tensor: Tensor, group: dist.ProcessGroup | None = None) -> None:
    """Replace a tensor by its sum over the ranks, bitwise equal on all. Collective."""
    channel = _find_channel(group, tensor.nbytes)
    if channel is None:
        dist.all_reduce(tensor, group=group)
        return
    values = tensor.cpu().contiguous()
    link = channel.link
    parts = values.view(-1).tensor_split(link.size)
    for hop in range(link.size - 1):
        total = parts[(link.rank - hop - 1) % link.size]
        arrived = torch.empty_like(total)
        _swap(channel, arrived, parts[(link.rank - hop) % link.size])
        total += arrived
    _pass_around(channel, parts, link.rank + 1)
    tensor.copy_(values)


def _pass_around(channel: Channel, parts: Sequence[Tensor], own: int) -> None:
    """Give every rank all parts. This one has the part ``own``, and the next rank has the next."""
    for hop in range(len(parts) - 1):
        _swap(channel, parts[(own - hop - 1) % len(parts)], parts[(own - hop) % len(parts)])


def _swap(channel: Channel, from_previous: Tensor, to_next: Tensor) -> None:
    rank = channel.link.rank
    size = channel.link.size
    channel.start([((rank - 1) % size, from_previous)], [((rank + 1) % size, to_next)]).wait()
