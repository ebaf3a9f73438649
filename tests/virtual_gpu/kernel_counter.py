"""Count kernels as the virtual GPU does."""

import torch

from tests.operations import Operations


class Kernels(Operations):
    """Counts a foreach copy as a loop if a tensor has gaps or a pair differs in layout, as CUDA runs it."""

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        if operation is torch.ops.aten._foreach_copy_.default and not all(map(is_dense_pair, *args[:2])):
            self.counts["copy_"] += len(args[0]) - 1
        return super().__torch_dispatch__(operation, types, args, kwargs)


def is_dense_pair(x, y):
    axes = zip(x.shape, x.stride(), y.stride(), strict=True)
    return is_dense(x) and x.shape == y.shape and all(size == 1 or a == b for size, a, b in axes)


def is_dense(x):
    return x.numel() == 1 + sum((size - 1) * step for size, step in zip(x.shape, x.stride(), strict=True))
