"""Detect weights that a script writes between two steps, as by pruning or by swapping in a moving average.

The shared model of streamed gossip follows such a change only over several periods, so it must not stand in
for those weights.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from math import ceil

import torch
from torch import Tensor

from hf_decentral.sync.gossip.stream import fused
from hf_decentral.sync.replicas.parameters import to_local
from hf_decentral.utils.kernel_check import passes_check

# Of a larger matrix, a few whole rows and the start of every row are read. So a change to any row or column
# is found, while one to a few scattered elements may not be.
_MAX_WHOLE_ELEMENTS = 1 << 17
_ROW_STRIDE = 32
_FIRST_COLUMNS = 16  # a cache line
_ROUNDING = 1e-4


class EditDetector:
    """Finds the parameters that a script has written between two steps, by comparing their norms.

    Version counters would miss a write through ``.data``.

    Args:
        dtype: that of the norms, at least as wide as every parameter's.

    Attributes:
        mask: whether each parameter is edited, as a tensor that a GPU can use without a wait.
    """

    def __init__(self, params: Sequence[Tensor], device: torch.device, dtype: torch.dtype) -> None:
        self._params = params
        self.dtype = dtype
        self._norms: Tensor | None = None
        self.mask = torch.zeros(len(params), dtype=torch.bool, device=device)

    def record_weights(self) -> None:
        """Record the parameters' norms after a step, for :meth:`detect` to compare with."""
        self._norms = self._compute_norms()

    def detect(self) -> None:
        """Mark the parameters that have changed since :meth:`record_weights`, without waiting for a GPU."""
        if self._norms is not None:
            self.mask |= (self._compute_norms() != self._norms).any(1)

    def mark(self, places: list[int]) -> None:
        """Mark the parameters with these indices as edited by the script."""
        self.mask[places] = True

    def list_edited(self) -> list[int]:
        """Return the indices of the parameters that anything but a step has ever changed on this process."""
        return [k for k, is_edited in enumerate(self.mask.tolist()) if is_edited]

    def copy_norms(self) -> Tensor | None:
        """Return the norms of the last :meth:`record_weights` in the host's memory, for a checkpoint."""
        return None if self._norms is None else self._norms.to("cpu", copy=True)

    def has_norms(self, saved: Tensor | None) -> bool:
        """Return whether the recorded norms are those of :meth:`copy_norms`, up to a device's rounding."""
        if saved is None or self._norms is None:
            return False
        return torch.allclose(self._norms, saved.to(self._norms), rtol=_ROUNDING, atol=0)

    @torch.no_grad()
    def _compute_norms(self) -> Tensor:
        """Return two norms of each parameter, ``[parameters, 2]``."""
        weights = [to_local(p) for p in self._params]
        device = self.mask.device
        if fused.can_read(weights, device) and all(_passes_check(device, x.dtype) for x in weights):
            return _measure_in_triton(weights)
        return _measure_in_torch(weights, device, self.dtype)


def _measure_in_torch(weights: Sequence[Tensor], device: torch.device, dtype: torch.dtype) -> Tensor:
    small = [x for x in weights if not _is_sampled(x)]
    small_norms = iter(torch._foreach_norm(small, 2, dtype=dtype) if small else ())
    norms: list[Tensor] = []
    for x in weights:
        if _is_sampled(x):
            samples = x[::_ROW_STRIDE], x[:, :_FIRST_COLUMNS]
            norms += [torch.linalg.vector_norm(sample, dtype=dtype) for sample in samples]
        else:
            norms += [next(small_norms)] * 2
    return torch.stack([norm.to(device) for norm in norms]).view(-1, 2)


def _measure_in_triton(weights: Sequence[Tensor]) -> Tensor:
    from hf_decentral.sync.gossip.stream.kernels import measure_norms

    samples = []
    for x in weights:
        if _is_sampled(x):
            width = x.numel() // len(x)
            first_columns = min(_FIRST_COLUMNS, x.shape[1]) * width // x.shape[1]
            samples.append((x, ceil(len(x) / _ROW_STRIDE), width, _ROW_STRIDE * width))
            samples.append((x, len(x), first_columns, width))
        else:
            samples += [(x, 1, x.numel(), 0)] * 2
    return measure_norms(samples).view(-1, 2)


@cache
def _passes_check(device: torch.device, dtype: torch.dtype) -> bool:
    def matches_twin() -> bool:
        ramp = torch.linspace(0, 1, 2 * _MAX_WHOLE_ELEMENTS, dtype=torch.float32, device=device).to(dtype)
        weights = [ramp.view(-1, 512), ramp[-99:]]
        expected = _measure_in_torch(weights, device, torch.float32)
        return torch.allclose(_measure_in_triton(weights), expected, rtol=_ROUNDING, atol=0)

    return passes_check(matches_twin, device, fused.failures, fused.FALLBACK)


def _is_sampled(weights: Tensor) -> bool:
    return weights.dim() > 1 and weights.numel() > _MAX_WHOLE_ELEMENTS
