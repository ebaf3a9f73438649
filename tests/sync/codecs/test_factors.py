"""Low-rank factors in two bits, against an oracle in float64."""

import math

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from hf_decentral.sync.codecs import factors
from tests.sync.codecs.oracles import approximate_by_factors


def draw(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def send(matrix, rank, dtype=None):
    (payload,) = factors.encode(matrix[None], rank)
    assert len(payload) == factors.count_payload_bytes(*matrix.shape, rank) and len(payload) % 2 == 0
    return factors.decode(payload, *matrix.shape, rank, dtype or matrix.dtype)


@pytest.mark.parametrize(("shape", "rank"), [((4, 4), 2), ((33, 17), 3), ((17, 33), 8), ((200, 64), 21)])
def test_a_payload_decodes_to_the_oracles_product(shape, rank):
    matrices = draw(2, *shape) * draw(2, shape[0], 1, seed=1).exp()
    for matrix, payload in zip(matrices, factors.encode(matrices, rank), strict=True):
        found = factors.decode(payload.clone(), *shape, rank, torch.float64)
        assert np.array_equal(found.numpy(), approximate_by_factors(matrix.numpy(), rank))


def test_the_product_is_exact_in_any_order_of_sums():
    """So that all devices hold the same shared model. Only the last multiplication rounds."""
    matrix = draw(700, 600) * draw(700, 1, seed=1).exp()
    assert torch.equal(send(matrix, 300, torch.float32), send(matrix, 300).float())


@settings(max_examples=80)
@given(st.integers(4, 40), st.integers(4, 40), st.integers(1, 40), st.integers(-40, 12), st.floats(0, 6))
def test_what_is_left_is_never_larger(rows, columns, true_rank, exponent, spread):
    matrix = draw(rows, true_rank) @ draw(true_rank, columns, seed=1)
    matrix = (matrix * (spread * draw(rows, 1, seed=2)).exp() * 2.0**exponent).float()
    left = matrix - send(matrix, min(rows, columns) // 2)
    assert left.double().norm() < 0.95 * matrix.double().norm()


def test_it_finds_the_leading_directions():
    leading = draw(256, 4) @ draw(4, 128, seed=1)
    sent = send(leading + draw(256, 128, seed=2), 4)
    assert (leading - sent).norm() < 0.5 * leading.norm()


def test_sending_the_rest_again_converges():
    rest = matrix = draw(64, 48).float()
    for _ in range(60):
        rest = rest - send(rest, 6)
    assert rest.norm() < 0.01 * matrix.norm()


def test_unused_rows_stay_zero():
    matrix = draw(64, 16).float()
    matrix[5:] = 0
    sent = send(matrix, 4)
    assert not sent[5:].any() and sent[:5].any(1).all()
    assert not send(torch.zeros(8, 8), 2).any()


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_an_overflow_is_not_hidden(value):
    matrix = draw(16, 16).float()
    matrix[2, 3] = value
    assert send(matrix, 4)[2, 3].isnan()


def test_autocast_changes_no_bit():
    matrix = draw(64, 48).float()
    with torch.autocast("cpu", torch.bfloat16):
        sent = send(matrix, 6)
    assert torch.equal(sent, send(matrix, 6))
