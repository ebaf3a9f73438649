"""Gather a script's own objects with pickle, as Accelerate's ``gather_object`` does.

Only ``plugin.gather`` comes here. The package's own messages go through ``sync/transport/messages.py``.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from hf_decentral.errors import MismatchError


class _CpuTensorPickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        """Send a tensor detached and on the CPU, without the rest of its storage."""
        if not isinstance(value, Tensor):
            return NotImplemented
        copy: object = value.detach().to("cpu", copy=True)
        return copy.__reduce_ex__(pickle.DEFAULT_PROTOCOL)


def gather_objects(value: Any, gather: Callable[[Any], list[Any]]) -> list[Any]:
    """Return a list of every process's ``value``, pickled and sent through ``gather``. Collective."""
    file = io.BytesIO()
    try:
        _CpuTensorPickler(file).dump(value)
        own = True, torch.frombuffer(file.getbuffer(), dtype=torch.uint8)
    except (pickle.PicklingError, TypeError, AttributeError, RuntimeError):
        own = False, value  # sent as a message if it can be; else that raises on all processes
    return [_unpickle(data, rank) if pickled else data for rank, (pickled, data) in enumerate(gather(own))]


def _unpickle(data: Tensor, rank: int) -> Any:
    try:
        return pickle.loads(data.numpy().data)
    except Exception as error:  # a class can raise anything while it is rebuilt
        raise MismatchError(
            f"the value that process {rank} passed to gather() cannot be unpickled ({error!r:.200})",
            "expected classes that every process can import",
            "define them at the top level of a module, or convert the value to a dict",
        ) from error
