"""Divide an optimizer's parameters among the processes of a node.

The parameters are laid end to end, and cut into equal parts between two rows. So most matrices stay whole,
and the codecs, which scale or factorize a matrix, are as efficient as for one process.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise

import torch
from torch import Tensor, nn

from hf_decentral.sync.replicas.parameters import mark_as_sharded


class SlicedParameter:
    """A parameter whose rows are divided among the processes of a node.

    Args:
        cuts: the first row of each process's slice, and the end of the last one.
        local_rank: this process's rank in the node.

    Attributes:
        slices: a view of each process's rows. Most are empty.
        local: this process's rows, as the parameter that gossip sends.
    """

    def __init__(self, full: Tensor, cuts: Sequence[int], local_rank: int) -> None:
        self.full = full
        self._local_rank = local_rank
        self.local = mark_as_sharded(nn.Parameter(full.new_empty(0)))
        self.set_cuts(cuts)

    def set_cuts(self, cuts: Sequence[int]) -> None:
        """Divide the parameter among the processes; ``cuts`` has each slice's first row and the row count."""
        self._ranges = list(pairwise(cuts))
        self._rows = cuts[-1]
        self.shape = self.full.shape
        self._view_slices()

    @property
    def local_range(self) -> tuple[int, int]:
        """The first row of this process's slice, and the one after its last."""
        return self._ranges[self._local_rank]

    def refresh(self) -> None:
        """Rebuild the slices' views if the parameter has new memory, as after ``model.half()``."""
        if (self.full.data_ptr(), self.full.dtype) != self._memory:
            self._view_slices()

    def _view_slices(self) -> None:
        self._memory = self.full.data_ptr(), self.full.dtype
        with torch.inference_mode(False):
            self.slices = [
                self.view_rows(self.full.data, local_rank) for local_rank in range(len(self._ranges))
            ]
            self.local.data = self.slices[self._local_rank]

    def view_rows(self, tensor: Tensor, local_rank: int | None = None) -> Tensor:
        """Return a process's rows of a tensor with the parameter's shape; by default this process's."""
        start, end = self._ranges[self._local_rank if local_rank is None else local_rank]
        if start == end:
            return tensor.new_empty(0)
        return tensor if end - start == self._rows else tensor[start:end]


class RowDivision:
    """The slices of the parameters that an optimizer has trained so far.

    Args:
        senders: how many of the node's processes get rows. Each needs a partner on every other node.
        processes: the size of the node.
        local_rank: this process's rank in the node.
    """

    def __init__(self, senders: int, processes: int, local_rank: int) -> None:
        self._senders = senders
        self._processes = processes
        self._local_rank = local_rank
        self._params: list[SlicedParameter] = []
        self._by_id: dict[int, SlicedParameter] = {}

    def __iter__(self) -> Iterator[SlicedParameter]:
        return iter(self._params)

    def find(self, tensor: Tensor) -> SlicedParameter | None:
        """Return the entry of a parameter or of its local slice; None if it has not been divided."""
        return self._by_id.get(id(tensor))

    def update(self, trained: Sequence[Tensor]) -> None:
        """Divide new and resized parameters among the processes.

        The other parameters keep their division, so that their moments need not move.
        """
        new = [p for p in trained if id(p) not in self._by_id]
        new += [entry.full for entry in self._params if entry.shape != entry.full.shape]
        for p, cuts in zip(new, compute_cuts(new, self._senders), strict=True):
            padded = cuts + cuts[-1:] * (self._processes - self._senders)
            entry = self.find(p)
            if entry is not None:
                entry.set_cuts(padded)
                continue
            with torch.inference_mode(False):
                entry = SlicedParameter(p, padded, self._local_rank)
            self._params.append(entry)
            self._by_id[id(p)] = entry
            self._by_id[id(entry.local)] = entry
        for entry in self._params:
            entry.refresh()

    def slice_gradients(self) -> None:
        """Give each local slice a view of its rows of the gradient; an empty slice gets none."""
        for entry in self._params:
            gradient = entry.full.grad if entry.local.numel() else None
            entry.local.grad = None if gradient is None else entry.view_rows(gradient.to_dense())


def compute_cuts(params: Sequence[Tensor], parts: int) -> list[list[int]]:
    """Return for each parameter the first row of each part, and its number of rows.

    A scalar, or a parameter whose rows are not consecutive in memory, counts as one row. Parameters that
    share their memory get the same cuts.
    """
    keys = [p.data_ptr() or id(p) for p in params]
    distinct = dict(zip(keys, params, strict=True))
    total = sum(p.numel() for p in distinct.values())
    cuts = {}
    before = 0
    for key, p in distinct.items():
        is_divisible = p.numel() and p.dim() and p.is_contiguous() and keys.count(key) == 1
        rows = len(p) if is_divisible else 1
        width = max(1, p.numel() // rows)
        nearest = ((part * total // parts - before + width // 2) // width for part in range(1, parts))
        cuts[key] = [0, *(min(rows, max(0, row)) for row in nearest), rows]
        before += p.numel()
    return [cuts[key] for key in keys]
