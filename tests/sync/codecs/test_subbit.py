"""Gradient tiles below one bit."""

import numpy as np
import pytest
import torch
from transformers import GPT2Config, GPT2LMHeadModel, LlamaConfig, LlamaForCausalLM

from hf_decentral.errors import SettingsError
from hf_decentral.sync.codecs.gradients import subbit
from hf_decentral.sync.codecs.gradients.formats import build_format
from hf_decentral.sync.codecs.gradients.subbit import SubBitFormat
from hf_decentral.sync.codecs.gradients.tiles import compute_bits_per_element, split_gradients_into_chunks
from tests.sync.codecs.matrices import HEIGHT, RANK, WIDTH, gradient, noise, without_leading_directions

CPU, K = torch.device("cpu"), 4


class Sender:
    def __init__(self, period=K, turn=0):
        self.format, self.turn = SubBitFormat(period, RANK), turn
        self.codec = self.format.make_quantizer(HEIGHT, WIDTH, CPU)
        self.residual = torch.zeros(1, HEIGHT, WIDTH)
        self.state = self.format.make_state(self.residual)

    def __call__(self, tile):
        self.message = self.codec.encode(tile[None].clone(), self.residual, **self.state, turn=self.turn)
        self.turn += 1
        return self.codec.decode(self.message)[0]


def oracle(x, basis, first, stride):
    """Return a tile after quantization and the next basis, in float64 and with Householder's QR."""

    def moduli(x):
        rows = x.abs().mean(1, keepdim=True)
        return rows, (x / rows).abs().mean(0, keepdim=True)

    def qr(x):
        q, r = torch.linalg.qr(x)
        return q * r.diag().sign(), r.diag().abs()

    def rounded(factor):
        unit = (factor.abs().amax(1, keepdim=True) / 8).log2().ceil().exp2()
        return (factor / unit).round().clamp(-7, 7) * unit

    rows, columns = moduli(x)
    even = x / rows / columns
    for sample in even[::stride], even:
        basis = sample.T @ qr(sample @ (basis + noise(0, RANK, WIDTH).double().T / 10 / WIDTH**0.5))[0]
    basis, strengths = qr(basis)
    right = rounded(basis * strengths.sqrt() * columns.T)
    gram = (right.T / columns**2) @ right
    left = x / columns**2 @ right @ (gram + gram.max() / 1000 * torch.eye(RANK)).inverse()
    sent = rounded(left) @ right.T
    rows, columns = moduli(rest := (x - sent)[first::K])
    sent[first::K] += rest.sign() * rows.bfloat16().double() * (columns * 4 / 3).log2().floor().exp2()
    return sent, basis


@pytest.mark.parametrize("stride", [1, 4])
def test_it_follows_the_float64_oracle(stride, monkeypatch):
    monkeypatch.setattr(subbit, "_ROWS_PER_RANK", HEIGHT // RANK // stride)
    send, basis = Sender(), 0
    for seed, first in enumerate((0, 1, 2, 3, 1, 2), 10):
        x = noise(seed) * torch.logspace(-3, 3, HEIGHT)[:, None]
        total = x.double() + send.residual[0]
        expected, basis = oracle(total, basis, first, stride)
        decoded = send(x).double()
        # A scale or factor on the border between two values may round the other way, and changes its row.
        assert decoded.isclose(expected, rtol=1e-6, atol=0).all(1).sum() >= HEIGHT - 1
        assert ((decoded + send.residual[0] - total).norm(dim=1) < 1e-6 * total.norm(dim=1)).all()


@pytest.mark.parametrize("size", [1e-12, 1.0, 1e8])
def test_decoding_rounds_once_so_every_device_gets_the_same_bits(size):
    send, rows = Sender(turn=1), HEIGHT // K
    decoded = send(x := gradient(1) * size)
    assert 8 * send.message.numel() == send.format.count_tile_bits(HEIGHT, WIDTH)
    ends = np.cumsum([4 + 2 * rows, WIDTH, rows * WIDTH // 8, HEIGHT + WIDTH])
    _, columns, signs, units, words = np.split(send.message[0].numpy(), ends)
    factors = (np.stack([words % 16, words // 16], 1).reshape(RANK, -1) - 8.0) * 2.0 ** (units - 127.0)
    low_rank, rest = factors[:, :HEIGHT].T @ factors[:, HEIGHT:], np.zeros((HEIGHT, WIDTH))
    scales = np.outer(send.codec.view_scales(send.message).double(), (columns > 0) * 2.0 ** (columns - 127.0))
    rest[1::K] = (np.unpackbits(signs, bitorder="little").reshape(rows, WIDTH) * 2.0 - 1) * scales
    assert np.array_equal(torch.tensor(factors).bfloat16().double(), factors)  # as matrix units read them
    for part in (low_rank, rest):
        assert np.array_equal(part.astype(np.float32), part) and abs(part[part != 0]).min() > 2.0**-125
    assert np.array_equal(decoded, (low_rank + rest).astype(np.float32))
    with torch.autocast("cpu"):
        assert torch.equal(Sender(turn=1)(x), decoded)
    earlier, later = send.message, send(x)
    assert torch.equal(send.codec.decode_mean(earlier, send.message)[0], (decoded + later) / 2)


def test_small_rows_and_columns_arrive_and_frozen_ones_stay_zero():
    send, x = Sender(), gradient(1)
    x[3], x[:, 5] = 0, 0
    sent = torch.stack([send(x) for _ in range(16 * K)])
    assert not sent[:, 3].any() and not sent[:, :, 5].any()
    assert all(((sent.mean(0) - x).norm(dim=axis) <= 0.2 * x.norm(dim=axis)).all() for axis in (0, 1))


@pytest.mark.parametrize("used", [[1], [1, 2, 3], [1, 2, 4]])
def test_an_embedding_s_few_rows_arrive_though_the_first_iteration_skips_them(used, monkeypatch):
    monkeypatch.setattr(subbit, "_ROWS_PER_RANK", 1)
    x = torch.zeros(HEIGHT, WIDTH)
    x[used] = noise(1)[used]
    assert (Sender()(x) - x).norm() < 0.2 * x.norm()


def test_an_unused_tile_sends_zeros_and_remembers_a_spike():
    send = Sender()
    send(10 * noise(1))
    residual = send.residual.clone()
    assert not send(torch.zeros(HEIGHT, WIDTH)).any() and torch.equal(send.residual, residual)
    assert torch.equal(send(noise(2)), Sender(turn=2)(noise(2)))


@pytest.mark.parametrize("stride", [1, 2, 3, K])
def test_a_tile_that_is_used_at_intervals_sends_the_signs_of_all_rows(stride):
    senders = [Sender(turn=stride * use) for use in range(K * K)]
    for send in senders:
        send(noise(1))
    assert {int(send.message[0, 0]) for send in senders} == set(range(K))


@pytest.mark.parametrize("value", [torch.inf, -torch.inf, torch.nan])
def test_an_overflow_shows_though_its_row_does_not_have_the_turn(value):
    send, x = Sender(), noise(1)
    x[3, 4] = value
    assert not send(x).sum().isfinite() and not send.codec.view_scales(send.message).sum().isfinite()


@pytest.mark.ci_cells("*-7", "noise-*")
@pytest.mark.parametrize("period", [1, 7, 1000])
@without_leading_directions
def test_without_leading_directions_nothing_is_dropped_and_the_residual_is_bounded(period, draw):
    send = Sender(period)
    missing = sum(draw(step) - send(draw(step)) for step in range(100))
    torch.testing.assert_close(missing, send.residual[0], rtol=0, atol=1e-3)
    assert missing.norm() < (WIDTH / RANK + min(period, HEIGHT) / 2) * draw(0).norm()


@pytest.mark.slow
def test_the_bits_of_gpt2_and_of_a_7b_llama():
    with torch.device("meta"):
        gpt2, llama = GPT2LMHeadModel(GPT2Config()), LlamaForCausalLM(LlamaConfig())
    for model, on_cpu, most in ((gpt2, True, 0.15), (gpt2, False, 0.15), (llama, False, 0.06)):
        shapes = {name: p.shape for name, p in list(model.named_parameters())[::-1]}
        bits = [compute_bits_per_element(shapes, 2, SubBitFormat(k), on_cpu) for k in (2, 8, 32)]
        print(type(model).__name__, "on CPUs" if on_cpu else "on GPUs", bits)
        assert 1 > bits[0] > bits[1] > most > bits[2]


def test_most_vectors_are_sent_before_backward_ends():
    shapes = {f"bias{layer}": (4096,) for layer in range(32)}
    for name, expected in ("subbit", [4] * 8), ("int1", [32]):
        chunks = split_gradients_into_chunks(shapes, 1 << 20, 2, build_format(name))
        assert [len(chunk.parts) for chunk in chunks] == expected


@pytest.mark.parametrize("name", ["subbit(0)", "subbit(-1)", "subbit(1.5)", "subbit(2, 3)", "subbit(k)"])
def test_k_is_one_positive_whole_number(name):
    with pytest.raises(SettingsError) as error:
        build_format(name)
    assert name in str(error.value)
