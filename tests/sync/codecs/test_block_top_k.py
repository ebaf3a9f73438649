"""SparseLoCo's compressor against a block-by-block oracle in float64."""

import math

import numpy as np
import pytest
import torch

from hf_decentral.research.codecs.block_top_k import BlockTopK
from tests.sync.codecs.top_k_oracle import top_k_in_two_bits


def round_trip(x, layout, density=1 / 32):
    codec = BlockTopK(density).fit(layout)
    message = torch.empty(codec.size(len(x)), dtype=torch.uint8)
    codec.encode(x, message, 0)
    return codec.add_(torch.zeros_like(x), message, 1.0)


BLOCKS = {
    (130, 200): (64, 64),
    (64, 128): (64, 64),
    (5000,): (4096, 1),
    (8, 700): (8, 512),
    (700, 8): (512, 8),
    (70, 8, 3, 3): (64, 64),
    (0, 3): (1, 1),
    (): (1, 1),
}


@pytest.mark.parametrize("density", [1e-6, 0.01, 1 / 32, 0.7, 1])
def test_a_bucket_of_many_shapes_matches_the_oracle(density):
    x = np.random.default_rng(0).normal(size=60_000)
    expected, layout, offset = np.zeros_like(x), [], 0
    for shape, (height, width) in BLOCKS.items():
        rows, columns = math.prod(shape[:1]), math.prod(shape[1:])
        matrix, out = (v[offset : offset + rows * columns].reshape(rows, columns) for v in (x, expected))
        for i in range(0, rows, height):
            for j in range(0, columns, width):
                block = np.s_[i : i + height, j : j + width]
                out[block] = top_k_in_two_bits(matrix[block], density)
        layout.append((offset, shape))
        offset += rows * columns + 3
    np.testing.assert_array_equal(round_trip(torch.from_numpy(x), layout, density), expected)


@pytest.mark.parametrize("used", [np.s_[:0], np.s_[:128], np.s_[-128:], np.s_[5::900]])
def test_clustered_indices_arrive_and_zeros_stay_zero(used):
    x = torch.zeros(4096)
    x[used] = -2.0
    assert torch.equal(round_trip(x, [(0, (64, 64))]), x)


def test_a_small_number_does_not_leak_into_unused_rows():
    x = torch.zeros(4096)
    x[:2] = torch.tensor([1.0, 1e-4])
    assert not round_trip(x, [(0, (64, 64))])[2:].any()
