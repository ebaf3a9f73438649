"""Arrange the memory of a process that has imported torch, so that forking it is cheap.

A fork copies the page tables, and later each page that it writes. In a short test, that takes more time than
the training. Nothing here changes what a process computes.
"""

import ctypes
from pathlib import Path

HUGE_PAGE = 1 << 21
MADV_COLLAPSE = 25  # from Linux 6.1; an older kernel refuses it, which does no harm
# The numbers of blocks of each size, in bytes, that use up the gaps which the imports leave.
PYTHON_BLOCKS = {size: 30_000 if size <= 128 else 3_000 for size in range(512, 0, -16)}
C_BLOCKS = {4_000: 500, 1_000: 3_000, 200: 10_000, 24: 100_000}


def fill_gaps():
    """Occupy the free blocks between old objects, so that a fork's new objects lie together on new pages."""
    allocators = (ctypes.pythonapi.PyObject_Malloc, PYTHON_BLOCKS), (ctypes.CDLL(None).malloc, C_BLOCKS)
    for allocate, blocks in allocators:
        for size, count in blocks.items():
            for _ in range(count):
                allocate(ctypes.c_size_t(size))


def use_huge_pages():
    """Move the heap into huge pages, each of which replaces 512 entries of the page tables."""
    advise = ctypes.CDLL(None).madvise
    for line in Path("/proc/self/maps").read_text().splitlines():
        addresses, permissions, _, _, inode, *_ = line.split()
        if permissions == "rw-p" and inode == "0":
            start, end = (int(address, 16) // HUGE_PAGE for address in addresses.split("-"))
            for page in range(start + 1, end):
                advise(ctypes.c_void_p(page * HUGE_PAGE), ctypes.c_size_t(HUGE_PAGE), MADV_COLLAPSE)
