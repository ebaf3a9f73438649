"""Read this process's shards of a model, even if its ``state_dict()`` gathers them for an FSDP1 script."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import nn

wants_shards: ContextVar[bool] = ContextVar("wants_shards", default=False)
wants_local_weights: ContextVar[bool] = ContextVar("wants_local_weights", default=False)  # not gossip's mean


@contextmanager
def keep_state_dict_sharded() -> Iterator[None]:
    """Return a context in which no model's ``state_dict()`` gathers or averages."""
    token = wants_shards.set(True)
    try:
        yield
    finally:
        wants_shards.reset(token)


def read_local_state(model: nn.Module, **options: Any) -> dict[str, Any]:
    """Return a model's ``state_dict()`` as this process holds it. It is never collective."""
    with keep_state_dict_sharded():
        state: dict[str, Any] = model.state_dict(**options)
    return state
