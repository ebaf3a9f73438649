"""Read and write the parameters of ZeRO-3, of which each process of a node stores one part."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor


def is_partitioned(tensor: Tensor) -> bool:
    """Return whether a tensor is a parameter of ZeRO-3."""
    return hasattr(tensor, "ds_tensor")


def is_gathered(param: Any) -> bool:
    """Return whether a parameter is partitioned but also whole, as small ones are between passes."""
    return is_partitioned(param) and param.ds_status.name == "AVAILABLE"


def view_stored_part(param: Any) -> Tensor:
    """Return this process's elements of a partitioned parameter, without the uninitialized padding."""
    padded: Tensor = param.ds_tensor.data
    return padded[: max(0, param.ds_numel - param.ds_process_group.rank() * len(padded))]


@contextmanager
def edit_stored_part(param: Any) -> Iterator[Tensor]:
    """Yield this process's padded part, and then update the gathered values. Collective inside the node."""
    yield param.ds_tensor.data
    if is_gathered(param):
        local = param.ds_tensor.data.to(param.device)
        group = param.ds_process_group
        parts = [torch.empty_like(local) for _ in range(group.size())]
        dist.all_gather(parts, local, group=group)
        param.data.copy_(torch.cat(parts)[: param.ds_numel].view(param.ds_shape))


@contextmanager
def restore_on_exit(param: Any) -> Iterator[None]:
    """Return a context that gives a partitioned parameter its present values back, without communicating."""
    part = param.ds_tensor.data.to("cpu", copy=True)
    whole = param.data.clone() if is_gathered(param) else None
    try:
        yield
    finally:
        param.ds_tensor.data.copy_(part)
        if is_gathered(param) and whole is not None:
            param.data = whole
        else:
            drop_gathered_values(param)


def drop_gathered_values(param: Any) -> None:
    """Make a parameter, if it is partitioned, gather its stored parts again when it is next used."""
    if is_gathered(param):
        param.ds_active_sub_modules.clear()  # a pass that has raised leaves its layers there
        param.partition()
