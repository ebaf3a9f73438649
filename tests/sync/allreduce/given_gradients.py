"""A model whose gradients a test chooses, and their mean over the workers."""

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce

SIDE = 256  # smaller matrices would be sent in 4 bits whatever the code
SQUARE = SIDE, SIDE


class Given(nn.Module):
    """Its gradients are its inputs; a parameter whose input is None is not used."""

    def __init__(self, *shapes):
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(shape) for shape in shapes)

    def forward(self, *gradients):
        return sum((w * g).sum() for w, g in zip(self.weights, gradients, strict=True) if g is not None)


def wrapped(code, module, hosts=None, **settings):
    model, coded = DistributedDataParallel(module, **settings), QuantizedAllReduce(code, hosts)
    coded.attach(model)
    return model, coded


def mean_of(model, *gradients):
    model.zero_grad()
    model(*gradients).backward()
    return [None if p.grad is None else p.grad.clone() for p in model.parameters()]


def noise(seed, *shape):
    return torch.randn(shape or SQUARE, generator=torch.Generator().manual_seed(seed))
