"""Tell glibc's allocator whether to keep freed memory. Returning it costs page faults in the next step."""

from __future__ import annotations

import ctypes
from collections.abc import Iterator
from contextlib import contextmanager, suppress

# Options of mallopt(3); the large value is the highest to which glibc raises the threshold by itself.
_TRIM_THRESHOLD = -1
_MMAP_THRESHOLD = -3
_SMALL = 64 * 1024
_LARGE = 32 * 1024 * 1024


def keep_freed_memory(limit: int = 2 * _LARGE) -> None:
    """Keep up to ``limit`` bytes of freed memory for later allocations."""
    _set_option(_MMAP_THRESHOLD, _LARGE)
    _set_option(_TRIM_THRESHOLD, limit)


@contextmanager
def release_freed_memory() -> Iterator[None]:
    """Make glibc return freed memory to the system inside a ``with`` block, for accurate memory measurements.

    glibc normally caches freed memory, so parameters that were moved to a new buffer would count twice. After
    the block, caching is set to its maximum, so that timed steps are not slowed down.
    """
    _set_option(_MMAP_THRESHOLD, _SMALL)
    try:
        yield
    finally:
        keep_freed_memory()


def _set_option(option: int, value: int) -> None:
    with suppress(AttributeError):  # only glibc has it
        ctypes.CDLL(None).mallopt(option, value)
