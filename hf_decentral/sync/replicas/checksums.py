"""Compute checksums of tensors, so that machines can compare weights without sending them."""

from __future__ import annotations

import torch
import xxhash
from torch import Tensor, nn

from hf_decentral.sync.transport.link.chunks import split_into_views

# At most so many bytes are copied from a GPU at once.
_CHUNK_BYTES = 1 << 20
_NUMPY_DTYPES = frozenset(
    (
        torch.bool,
        torch.uint8,
        torch.int16,
        torch.int32,
        torch.int64,
        torch.float16,
        torch.float32,
        torch.float64,
    )
)


def compute_tensor_checksum(tensor: Tensor) -> int:
    """Return a 63-bit checksum of a tensor's values, whatever its device and strides.

    Of a DTensor it covers the local shard. It detects accidents, not forgery.
    """
    # This shortcut matters for a data set's small tensors, where the views below cost more than the hash.
    if _is_readable_by_numpy(tensor):
        return xxhash.xxh3_64_intdigest(tensor.numpy(force=True).data) >> 1
    checksum = xxhash.xxh3_64()
    for plain in list_plain_tensors(tensor):
        for chunk in split_into_views(plain, _CHUNK_BYTES):
            dense = chunk.cpu().resolve_conj().resolve_neg().contiguous()
            checksum.update(dense.as_strided((dense.numel(),), (1,)).view(torch.uint8).numpy().data)
    return checksum.intdigest() >> 1


def _is_readable_by_numpy(tensor: Tensor) -> bool:
    """Return whether NumPy can read a tensor's values from its memory, in their order."""
    is_ordinary = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
    return is_ordinary and tensor.is_cpu and tensor.dtype in _NUMPY_DTYPES and tensor.is_contiguous()


def list_plain_tensors(tensor: Tensor) -> list[Tensor]:
    """Return the dense tensors that hold the data of a tensor, which may be sharded, quantized or sparse."""
    # DTensors and the weights of torchao and quanto wrap other tensors.
    if hasattr(tensor, "__tensor_flatten__"):
        inner = (getattr(tensor, name) for name in tensor.__tensor_flatten__()[0])
        return [plain for part in inner if isinstance(part, Tensor) for plain in list_plain_tensors(part)]
    with torch._C.DisableTorchFunctionSubclass():  # bitsandbytes would wrap every view again
        tensor = Tensor.detach(tensor)
    if tensor.layout != torch.strided:
        sparse = tensor.to_sparse().coalesce()
        return [sparse.indices(), sparse.values()]
    if tensor.is_quantized:
        return [tensor.dequantize()]
    return [] if tensor.is_meta or not tensor.numel() else [tensor]
