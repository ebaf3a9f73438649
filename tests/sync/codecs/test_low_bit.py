"""Gradient tiles in one and two bits."""

import numpy as np
import pytest
import torch

from hf_decentral.sync.codecs.gradients.low_bit import LowBitQuantizer
from hf_decentral.sync.codecs.gradients.low_bit_format import LowBitFormat
from tests.sync.codecs.matrices import HEIGHT, RANK, WIDTH, gradient, noise, without_leading_directions

pytestmark = pytest.mark.parametrize("bits", [1, 2])


class Sender:
    def __init__(self, bits):
        self.codec = LowBitQuantizer(bits, RANK, HEIGHT, WIDTH, torch.device("cpu"))
        self.residual, self.norms = torch.zeros(1, HEIGHT, WIDTH), torch.zeros(1, 1, 1)

    def __call__(self, tile):
        self.message = self.codec.encode(tile[None].clone(), self.residual, self.norms)
        return self.codec.decode(self.message)[0]


def oracle(x, bits):
    """A tile after quantization, in float64 and with Householder's QR."""

    def moduli(x):
        rows = x.abs().mean(1, keepdim=True)
        return rows, (x / rows).abs().mean(0)

    rows, columns = (scale.log2().floor().exp2() for scale in moduli(x))
    even = x / rows / columns
    right = torch.linalg.qr(even.T @ even @ even.T @ noise(0, RANK, HEIGHT).double().T).Q
    steps = right.abs().amax(0) / 127
    right = (right / steps).round()
    left = even @ right * steps**2
    unit = (left.abs().max() / 127).log2().ceil().exp2()
    low_rank = (left / unit).round() @ right.T * unit * rows * columns
    rows, columns = moduli(x - low_rank)
    columns *= {1: 2, 2: 1.25}[bits]
    levels = ((x - low_rank) / rows / columns).floor().clamp(-bits, bits - 1) + 0.5
    return low_rank + levels * rows.bfloat16().double() * columns.bfloat16().double()


def test_it_follows_the_float64_oracle(bits):
    send = Sender(bits)
    for seed in (10, 20, 30):
        x = noise(seed) * torch.logspace(-3, 3, HEIGHT)[:, None]
        total = x.double() + send.residual[0]
        decoded = send(x).double()
        # A scale or factor on the border between two values may round the other way, and changes its row.
        assert decoded.isclose(oracle(total, bits), rtol=1e-6, atol=0).all(1).sum() >= HEIGHT - 1
        torch.testing.assert_close(decoded + send.residual[0], total, rtol=1e-3, atol=0)


@pytest.mark.parametrize("size", [1e-12, 1.0, 1e8])
def test_decoding_rounds_once_so_every_device_gets_the_same_bits(bits, size):
    send, lines = Sender(bits), HEIGHT + WIDTH
    decoded = send(x := gradient(1) * size)
    assert 8 * send.message.numel() == LowBitFormat(bits, RANK).count_tile_bits(HEIGHT, WIDTH)
    _, exponents, factors, words = np.split(send.message[0].numpy(), np.cumsum([2, 1, RANK]) * lines)
    factors = factors.view(np.int8).reshape(RANK, -1) * 2.0 ** (exponents - 127.0)
    digits = np.unpackbits(words, bitorder="little").reshape(HEIGHT, WIDTH, bits)
    scales = send.codec.view_scales(send.message)[0].double().numpy()
    rest = (digits @ 2 ** np.arange(bits) - (bits - 0.5)) * np.outer(scales[:HEIGHT], scales[HEIGHT:])
    low_rank = factors[:, :HEIGHT].T @ factors[:, HEIGHT:]
    assert np.array_equal(torch.tensor(factors).bfloat16().double(), factors)  # as matrix units read them
    assert all(np.array_equal(part.astype(np.float32), part) for part in (low_rank, rest))
    assert np.array_equal(decoded, (low_rank + rest).astype(np.float32))
    with torch.autocast("cpu"):
        assert torch.equal(Sender(bits)(x), decoded)


def test_every_row_and_column_keeps_its_precision_and_zeros_stay(bits):
    x = gradient(1)
    x[3], x[:, 5] = 0, 0
    error = Sender(bits)(x) - x
    assert all((error.norm(dim=axis) <= 0.6 * x.norm(dim=axis)).all() for axis in (0, 1))


@pytest.mark.parametrize("rows", [1, 3])
def test_the_few_rows_that_a_batch_uses_of_an_embedding_arrive_at_once(bits, rows):
    x = noise(1)
    x[rows:] = 0
    assert (Sender(bits)(x) - x).norm() < 0.02 * x.norm()


def test_an_unused_tile_sends_zeros_and_remembers_a_spike(bits):
    send = Sender(bits)
    send(10 * noise(1))
    residual = send.residual.clone()
    assert not send(torch.zeros(HEIGHT, WIDTH)).any() and torch.equal(send.residual, residual)
    assert torch.equal(send(noise(2)), Sender(bits)(noise(2)))


@pytest.mark.parametrize("value", [torch.inf, -torch.inf, torch.nan])
def test_a_number_that_is_not_finite_arrives_and_shows_in_the_scales(bits, value):
    send, x = Sender(bits), noise(1)
    x[3, 4] = value
    assert not send(x)[3, 4].isfinite() and not send.codec.view_scales(send.message).sum().isfinite()


@without_leading_directions
def test_without_leading_directions_nothing_is_dropped_and_the_residual_is_bounded(bits, draw):
    send = Sender(bits)
    missing = sum(draw(step) - send(draw(step)) for step in range(100))
    torch.testing.assert_close(missing, send.residual[0], rtol=0, atol=1e-3)
    assert missing.norm() < WIDTH / RANK * draw(0).norm()
