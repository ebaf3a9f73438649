"""Back up weights that all processes of a node have, with one copy in the host's memory for all."""

from __future__ import annotations

import os
from contextlib import ExitStack, suppress
from typing import Any

import torch
from torch import Tensor

from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.sync.transport import messages
from hf_decentral.utils.memory_file import HAS_MEMORY_FILES, create_memory_file

_ALIGNMENT = 64
_Key = tuple[int, torch.Size, torch.dtype]  # a tensor's checksum, shape and dtype


def copy_to_host(tensors: list[Tensor], group: Any) -> list[Tensor]:
    """Return copies of tensors on the CPU. Collective in the node's group, but using the copies is not.

    The first process writes a file in memory, which has no name and so cannot be left behind. The others map
    it. A process that cannot, or that has other values, makes a private copy.
    """
    keys = [(compute_tensor_checksum(x), x.shape, x.dtype) for x in tensors]
    pairs = list(zip(keys, tensors, strict=True))
    shared = dict[_Key, Tensor]()
    with ExitStack() as stack:
        offer: tuple[str, int, list[_Key]] = "", 0, []
        if group.rank() == 0 and HAS_MEMORY_FILES and os.path.isdir(f"/proc/{os.getpid()}"):
            file = create_memory_file("hf_decentral weights")
            stack.callback(os.close, file)
            offer = f"/proc/{os.getpid()}/fd/{file}", os.fstat(file).st_ino, keys
        path, inode, offered = messages.gather(offer, group)[0]
        with suppress(OSError):
            if os.stat(path).st_ino == inode:  # in another container, the id is another process's
                shared = _map_tensors(path, offered)
        if shared and group.rank() == 0:
            for key, x in pairs:
                shared[key].copy_(x.data)
        if not messages.gather(bool(shared), group)[0]:  # after this, all have mapped the file
            shared = {}
    return [shared[key] if key in shared else x.data.to("cpu", copy=True) for key, x in pairs]


def _map_tensors(path: str, keys: list[_Key]) -> dict[_Key, Tensor]:
    sizes = {key: key[1].numel() * key[2].itemsize for key in keys}
    padded = [size + -size % _ALIGNMENT for size in sizes.values()]
    if not any(padded):
        return {}
    os.truncate(path, sum(padded))
    chunks = torch.split(torch.from_file(path, True, sum(padded), dtype=torch.uint8), padded)
    return {key: x[: sizes[key]].view(key[2]).view(key[1]) for key, x in zip(sizes, chunks, strict=True)}
