"""Files that live in memory and have no name, so that a killed job leaves nothing behind."""

import ctypes
import os
import sys

HAS_MEMORY_FILES = sys.platform == "linux"
_CLOSE_ON_EXEC = 1


def create_memory_file(label: str) -> int:
    """Return the descriptor of a new, empty file. Portable builds of Python lack ``os.memfd_create``."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(label.encode(), _CLOSE_ON_EXEC)
    if descriptor < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return descriptor
