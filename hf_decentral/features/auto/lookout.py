"""Let the workers compare their steps and probe the link, in a thread for which no step waits."""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from itertools import cycle

import torch
import torch.distributed as dist

from hf_decentral.sync.allreduce.reducer.usage import open_cpu_link
from hf_decentral.sync.transport.background import BackgroundThread
from hf_decentral.sync.transport.link import tags
from hf_decentral.sync.transport.link.channel import hide_from_profiler
from hf_decentral.sync.transport.link.core import Link, Transfer

Rows = list[list[float]]
Answer = tuple[Rows, float]
"""The values of each process, and the bits per second at which a probe has crossed the link, or 0."""

_tags = cycle(tags.LOOKOUT)


class Lookout:
    """Exchanges a few numbers among all processes, over gloo beside the default group.

    Args:
        hosts: how many the run has. With 0, the run has no fixed group, as under a lighthouse.
    """

    def __init__(self, hosts: int) -> None:
        self._hosts = hosts
        self._tag = next(_tags) if hosts else 0
        self._thread = BackgroundThread()
        weakref.finalize(self, self._thread.close)  # gloo must not be left in a wait at exit

    def post(
        self, values: Sequence[float], probe_bytes: int, gather: Callable[[Sequence[float]], Rows]
    ) -> Callable[[], Answer]:
        """Start to send this process's values, and return a function that waits for the answer. Collective.

        Args:
            probe_bytes: what each host sends to the next one, to time the link.
            gather: sends the values at once, and without a probe, if gloo cannot connect.
        """
        link = open_cpu_link(dist.distributed_c10d._get_default_group()) if self._hosts else None
        if link is None:
            rows = gather(values)
            return lambda: (rows, 0.0)
        return self._thread.submit(partial(_exchange, link, self._tag, values, probe_bytes, self._hosts))


def _exchange(link: Link, tag: int, values: Sequence[float], probe_bytes: int, hosts: int) -> Answer:
    stride = max(1, link.size // hosts)
    if probe_bytes < stride:
        return _gather(link, tag, values), 0.0

    # Zeros might be compressed on the way. A generator of its own leaves the script's random state.
    sent = torch.empty(probe_bytes // stride, dtype=torch.uint8, device="cpu")
    sent.random_(generator=torch.Generator())
    received = torch.empty_like(sent)
    rows = _gather(link, tag, values)  # so all processes begin the probe together
    began = time.perf_counter()
    with hide_from_profiler():
        receive = link.receive(received, (link.rank - stride) % link.size, tag)
        send = link.send(sent, (link.rank + stride) % link.size, tag)
    Transfer([receive, send], timeout=link.timeout).wait()
    (slowest,) = max(_gather(link, tag, [time.perf_counter() - began]))
    return rows, 8 * probe_bytes / slowest


def _gather(link: Link, tag: int, values: Sequence[float]) -> Rows:
    rows = torch.tensor([values] * link.size, dtype=torch.float64, device="cpu")
    with hide_from_profiler():
        works = [link.receive(rows[peer], peer, tag) for peer in link.peers]
        works += [link.send(rows[link.rank], peer, tag) for peer in link.peers]
    Transfer(works, timeout=link.timeout).wait()
    return rows.tolist()
