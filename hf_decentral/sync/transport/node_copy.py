"""Back up weights that all processes of a node have, with one copy in the host's memory for all."""

from __future__ import annotations

import os
from contextlib import ExitStack, suppress
from typing import Any

import torch
from torch import Tensor

from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.sync.transport import messages


def copy_to_host(tensors: list[Tensor], group: Any) -> list[Tensor]:
    """Return copies of tensors on the CPU. Collective in the node's group, but using the copies is not.

    The first process writes a file in memory, which has no name and so cannot be left behind. The others map
    it. A process that cannot, or that has other values, makes a private copy.
    """
    shared: dict[tuple[int, torch.Size], Tensor] = {}
    keys = [(compute_tensor_checksum(x), x.shape) for x in tensors]
    with ExitStack() as stack:
        offer: tuple[str, int, Any] = "", 0, []
        if group.rank() == 0 and hasattr(os, "memfd_create"):
            file = stack.enter_context(open(os.memfd_create("hf_decentral weights"), "wb"))
            torch.save([x.data for x in tensors], file)
            file.flush()
            offer = f"/proc/{os.getpid()}/fd/{file.fileno()}", os.fstat(file.fileno()).st_ino, keys
        path, inode, offered = messages.gather(offer, group)[0]
        with suppress(OSError):
            if os.stat(path).st_ino == inode:  # in another container, the id is another process's
                shared = dict(
                    zip(offered, torch.load(path, "cpu", weights_only=True, mmap=True), strict=True)
                )
        messages.gather(None, group)  # all have mapped the file
    pairs = zip(keys, tensors, strict=True)
    return [shared[key] if key in shared else x.data.to("cpu", copy=True) for key, x in pairs]
