"""Tell glibc's allocator whether to keep freed memory. Returning it costs page faults in the next step."""

from __future__ import annotations

import ctypes
from contextlib import suppress

# Options of mallopt(3); the large value is the highest to which glibc raises the threshold by itself.
_TRIM_THRESHOLD = -1
_MMAP_THRESHOLD = -3
_SMALL = 64 * 1024
_LARGE = 32 * 1024 * 1024


def keep_freed_memory(limit: int = 2 * _LARGE) -> None:
    """Keep up to ``limit`` bytes of freed memory for later allocations."""
    _set_option(_MMAP_THRESHOLD, _LARGE)
    _set_option(_TRIM_THRESHOLD, limit)


def return_freed_memory() -> None:
    """Return all but the smallest allocations to the operating system as soon as they are freed."""
    _set_option(_MMAP_THRESHOLD, _SMALL)


def _set_option(option: int, value: int) -> None:
    with suppress(AttributeError):  # only glibc has it
        ctypes.CDLL(None).mallopt(option, value)
