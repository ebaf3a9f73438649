"""Find out whether ``model.load_state_dict`` has replaced the weights between two steps."""

from __future__ import annotations

import zlib
from collections.abc import Sequence

import torch

from hf_decentral.engine.bucket import Bucket, to_local


class Loads:
    """Compares checksums, so that weights which are swapped out and restored count as unchanged.

    Args:
        restored: after the optimizer's state was loaded, what :meth:`replaced` returned when it was saved.
            Weights that are loaded before the next step then belong to that state.
    """

    def __init__(self, restored: list[int] | None = None) -> None:
        self._restored = restored
        self._before: list[tuple[Bucket, int]] = []

    def record(self, buckets: Sequence[Bucket]) -> None:
        """Call before weights are loaded."""
        if self._restored is None and not self._before:
            self._before = [(bucket, _checksum(bucket)) for bucket in buckets]

    def replaced(self) -> list[int]:
        """Return the numbers of the buckets whose weights differ from those before the first load."""
        return self._restored or [k for k, (b, before) in enumerate(self._before) if _checksum(b) != before]


def _checksum(bucket: Bucket) -> int:
    total = 0
    for same in bucket.tied:
        values = to_local(same[0]).detach().cpu().contiguous().view(-1)
        if values.numel():
            total = zlib.crc32(values.view(torch.uint8).numpy().data, total)
    return total
