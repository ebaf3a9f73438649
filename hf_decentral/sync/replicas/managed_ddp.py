"""Mark the DDP wrappers whose maker chooses their communication, so that the launch settings skip them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

IS_DDP_MANAGED = ContextVar("is_ddp_managed", default=False)


@contextmanager
def mark_ddp_as_managed() -> Iterator[None]:
    """Declare that the DDP wrappers made in this context are Accelerate's or ours, not the script's."""
    token = IS_DDP_MANAGED.set(True)
    try:
        yield
    finally:
        IS_DDP_MANAGED.reset(token)
