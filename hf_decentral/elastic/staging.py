"""Move tensors between a GPU and the CPU memory that gloo needs, without holding up the computation."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from hf_decentral.transport.background import get_side_stream


class PinnedMemoryStager:
    """Copies tensors between GPU and pinned CPU memory on a side CUDA stream, for a background thread. A
    no-op on CPUs.

    Create it on the thread that queued the inputs. Only the background thread ever waits for the GPU.
    """

    def __init__(self, like: Tensor | None) -> None:
        self._device = torch.device("cpu") if like is None else like.device
        on_gpu = like is not None and like.is_cuda
        self._stream = get_side_stream(self._device) if on_gpu else None
        self._inputs = torch.cuda.current_stream(self._device).record_event() if on_gpu else None

    @contextmanager
    def on_side_stream(self) -> Iterator[None]:
        """Run a ``with`` block on the side CUDA stream, after waiting for the GPU work that produces its
        inputs.

        Synchronizes at the end, so any stream may use the results.
        """
        if self._inputs is None:
            yield
            return
        # Not wait_event: the stream would hold back the later stages of earlier chunks.
        self._inputs.synchronize()
        with torch.cuda.stream(self._stream):
            try:
                yield
            finally:
                self._synchronize_side_stream()

    def _synchronize_side_stream(self) -> None:
        if self._stream is not None:
            self._stream.record_event().synchronize()

    def allocate_cpu_tensor(self, *shape: int, dtype: torch.dtype) -> Tensor:
        """Return an uninitialized CPU tensor, pinned when training on a GPU. torch caches and reuses pinned
        memory.
        """
        return torch.empty(shape, dtype=dtype, device="cpu", pin_memory=self._stream is not None)

    def to_cpu(self, tensor: Tensor) -> Tensor:
        """Return a contiguous CPU tensor that can be sent at once."""
        if self._stream is None:
            return tensor.cpu().contiguous()
        staged = self.allocate_cpu_tensor(*tensor.shape, dtype=tensor.dtype).copy_(tensor, non_blocking=True)
        self._synchronize_side_stream()
        return staged

    def to_device(self, tensor: Tensor) -> Tensor:
        """Copy a CPU tensor to the training device, without blocking if that is a GPU."""
        return tensor.to(self._device, non_blocking=self._stream is not None)
