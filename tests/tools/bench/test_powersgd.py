"""torch's PowerSGD, as ``compare``, ``bench`` and ``reproduce`` register it."""

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.tools.bench.variants import register_powersgd
from tests.processes import run

pytestmark = pytest.mark.processes


def train(rank):
    torch.manual_seed(0)
    layers = nn.Sequential(*(nn.Linear(64, 64) for _ in range(6)))
    model = DistributedDataParallel(layers, find_unused_parameters=True, bucket_cap_mb=0.02)
    register_powersgd(model, 2)
    torch.manual_seed(rank)
    for _ in range(40):
        model.zero_grad()
        model(torch.randn(16, 64)).square().sum().backward()
    return layers[0].weight.grad


def test_its_collectives_do_not_race_with_those_of_ddp_under_gloo():
    first, second = run(2, train)
    assert torch.equal(first, second) and torch.linalg.matrix_rank(first) == 2
