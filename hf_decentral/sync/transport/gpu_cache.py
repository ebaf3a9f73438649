"""Keep state from the host's memory on the GPU from step to step, if there is ample memory for it."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

import torch
from torch import Tensor

from hf_decentral.sync.transport.pinned import WIDE_MEMORY_MARGIN, read_spare_gpu_bytes

Slot = tuple[Any, Hashable]
"""A list or dict, and the key of a tensor in it."""

PLACEMENT_STEPS = 3  # between two looks at the GPU's peak memory, which the first step does not reach


class GpuCache:
    """Replaces tensors in the host's memory by copies on a GPU, and writes those back on request."""

    def __init__(self) -> None:
        self._originals: list[tuple[Slot, Tensor]] = []
        self._peak_with_copies = 0

    def fill_if_fits(self, slots: list[Slot], device: torch.device) -> None:
        """Move the tensors to the GPU if its peak memory so far leaves room, and otherwise to the host."""
        peak = torch.cuda.max_memory_allocated(device)
        is_counted = self._originals or peak == self._peak_with_copies
        needed = 0 if is_counted else sum(tensors[key].nbytes for tensors, key in slots)
        if needed >= read_spare_gpu_bytes(device, WIDE_MEMORY_MARGIN):
            self.write_back()
        elif not self._originals:
            for tensors, key in slots:
                self._originals.append(((tensors, key), tensors[key]))
                tensors[key] = tensors[key].to(device, non_blocking=True)

    def write_back(self) -> None:
        """Put the host's tensors back in their slots, with the present values."""
        if self._originals:
            self._peak_with_copies = torch.cuda.max_memory_allocated()
        while self._originals:
            (tensors, key), original = self._originals.pop()
            tensors[key] = original.copy_(tensors[key])
