"""Destroy the process groups of trainings that are over.

torch keeps every group, with its threads and sockets, until it is destroyed. A finalizer cannot do that:
under NCCL it is collective, and each process collects garbage at another time.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, TypeVar

import torch.distributed as dist

from hf_decentral.transport.parts import destroy_group

T = TypeVar("T")
_owned: list[tuple[weakref.ref[Any], list[weakref.ref[Any]]]] = []  # in the same order on every process


def with_groups(make: Callable[[], T], owner: object = None) -> T:
    """Call ``make``, and record that ``owner`` (default: the result) owns the groups it opens. Collective."""
    before = set(dist.distributed_c10d._world.pg_map)
    result = make()
    groups = [weakref.ref(group) for group in dist.distributed_c10d._world.pg_map if group not in before]
    _owned.append((weakref.ref(result if owner is None else owner), groups))
    return result


def destroy_unused(gather: Callable[[Any], list[Any]]) -> None:
    """Destroy the groups whose owner is gone on every process. Collective."""
    unused = {index for index, (owner, _) in enumerate(_owned) if owner() is None}
    for index in sorted(set.intersection(*gather(unused)), reverse=True):
        for group in _owned.pop(index)[1]:
            destroy_group(group())
