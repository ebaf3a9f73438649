"""Create the cuSOLVER and cuBLAS handles of the formats below 4 bits before training fills a GPU.

torch gives each thread its handles on first use. They take memory outside torch's allocator, which does not
free its cache for them, so that can fail during backward. A thread that ends leaves its handles to the next.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import cache

import torch


@cache
def create_solver_handles(device: torch.device, other_threads: int) -> None:
    """Create a GPU's handles for the calling thread, and for so many others."""
    _use_solver(device)
    with ExitStack() as running:  # or all threads would get the same handles
        for _ in range(other_threads):
            thread = ThreadPoolExecutor(1, initializer=torch.cuda.set_device, initargs=(device,))
            running.enter_context(thread).submit(_use_solver, device).result()


def _use_solver(device: torch.device) -> None:
    from hf_decentral.sync.codecs.gradients.low_bit import orthonormalize  # a CPU's run may never load it

    orthonormalize(torch.ones(2, 2, 8, device=device))
