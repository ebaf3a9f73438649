"""Layered SGD (arXiv 1906.05936): sums within hosts, then between them, give centralized SGD."""

import pytest
import torch

from tests.processes import run
from tests.sync.allreduce.given_gradients import Given, mean_of, noise, wrapped

# Small integers and a rate of 1/4 keep float32 exact, so what is not quantized must equal the float64 oracle.
STEPS, LR, SHAPES = 4, 0.25, [(1001,), (256, 256)]


def gradient(x, rank):
    return (rank + 1) * (x - noise(rank, *x.shape).round().to(x) - rank)


def trained(rank):
    ends = []
    for hosts in ([0, 0, 1, 1], [0, 1, 0, 1], [0, 0, 0, 1]):
        model, coded = wrapped("int8", Given(*SHAPES), hosts)
        params = [p.data for p in model.parameters()]
        for _ in range(STEPS):
            for x, mean in zip(params, mean_of(model, *(gradient(x, rank) for x in params)), strict=True):
                x -= LR * mean
        ends.append((*params, coded._pipeline.position.workers_per_host))
    return ends


@pytest.mark.processes
def test_two_levels_give_centralized_sgd():
    vector, matrix = (torch.zeros(shape, dtype=torch.float64) for shape in SHAPES)
    for x in [vector, matrix] * STEPS:
        x -= LR * sum(gradient(x, rank) for rank in range(4)) / 4
    for ends in run(4, trained):
        assert [inside for *_, inside in ends] == [2, 2, 1]
        for exact, quantized, _ in ends:
            assert torch.equal(exact.double(), vector)
            assert (quantized - matrix).norm() < 2e-3 * matrix.norm()
