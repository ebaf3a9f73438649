"""Count kernels as the virtual GPU does."""

import torch

from tests.operations import Operations


class Kernels(Operations):
    """Counts a foreach copy of tensors with gaps as a loop, as the virtual GPU does."""

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        if operation is torch.ops.aten._foreach_copy_.default and not all(map(is_dense, args[0] + args[1])):
            self.counts["copy_"] += len(args[0]) - 1
        return super().__torch_dispatch__(operation, types, args, kwargs)


def is_dense(x):
    return x.numel() == 1 + sum((size - 1) * step for size, step in zip(x.shape, x.stride(), strict=True))
