"""Laws that every codec keeps: a size known beforehand, a loss below the whole, nothing infectious."""

from __future__ import annotations

import pytest
import torch

from hf_decentral.research.codecs.low_rank import LowRank
from hf_decentral.research.codecs.sparse import RandomK, TopK
from hf_decentral.sync.codecs.base import Codec
from hf_decentral.sync.codecs.blockwise import Blockwise
from hf_decentral.sync.codecs.half import Half

CODECS: dict[str, Codec] = {
    "bf16": Half(torch.bfloat16),
    "fp16": Half(torch.float16),
    "int4": Blockwise(4),
    "int8": Blockwise(8),
    "low_rank": LowRank(2),
    "random_k": RandomK(0.1),
    "top_k": TopK(0.1),
}
BYTES = {
    "bf16": 2000,
    "fp16": 2000,
    "int4": 544,
    "int8": 1056,
    "low_rank": 4000,
    "random_k": 416,
    "top_k": 800,
}


def sent(codec: Codec, x: torch.Tensor, tick: int = 0) -> torch.Tensor:
    code = torch.full((codec.size(x.numel()),), 255, dtype=torch.uint8)
    codec.encode(x, code, tick)
    return codec.add_(torch.zeros_like(x), code, 1.0)


def drawn(numel: int, dtype: torch.dtype = torch.float64) -> torch.Tensor:
    return torch.randn(numel, dtype=dtype, generator=torch.Generator().manual_seed(numel))


@pytest.mark.parametrize("name", CODECS)
def test_the_size_is_known_beforehand(name: str) -> None:
    assert CODECS[name].size(1000) == BYTES[name]


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("numel", [0, 1, 2, 127, 128, 129, 1000, 300_000])
@pytest.mark.parametrize("name", CODECS)
def test_a_codec_contracts(name: str, numel: int, dtype: torch.dtype) -> None:
    codec, x = CODECS[name], drawn(numel, dtype)
    lost = [float((x - sent(codec, x, tick)).square().sum()) for tick in range(1 if numel > 1000 else 40)]
    delta = codec.contraction(numel)
    assert 0 < delta <= 1 or not numel
    # One draw of a random codec may lose everything in a part of the vector; the mean over many may not.
    bound = 1.0 if name == "random_k" and numel > 1000 else 1 - delta + (0.05 if name == "random_k" else 1e-6)
    assert sum(lost) / len(lost) <= bound * float(x.square().sum())


def test_a_matrix_of_that_rank_is_not_changed() -> None:
    matrix = drawn(60).view(30, 2) @ drawn(40).view(2, 20)
    x = torch.cat([matrix.view(-1), torch.arange(5.0)])
    codec = LowRank(2).fit([(0, (30, 20)), (600, (5,))])
    assert codec.size(605) == 4 * 2 * 50 + 4 * 5 + 12  # padded to sixteen bytes
    torch.testing.assert_close(sent(codec, x), x, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("bad", [float("nan"), float("inf"), float("-inf"), 1e38])
@pytest.mark.parametrize("name", CODECS)
def test_what_is_not_finite_is_sent_as_nothing(name: str, bad: float) -> None:
    x = drawn(1000, torch.float32)
    x[17] = bad
    result = sent(CODECS[name], x)
    assert result.isfinite().all()
    if abs(bad) != 1e38:
        assert result[17] == 0


@pytest.mark.parametrize("name", CODECS)
def test_zeros_stay_zeros_and_weights_are_factors(name: str) -> None:
    codec, x = CODECS[name], drawn(300)
    assert not sent(codec, torch.zeros(300)).any()
    code = torch.empty(codec.size(300), dtype=torch.uint8)
    codec.encode(x, code, 3)
    half = codec.add_(torch.zeros_like(x), code, 0.5)
    assert torch.equal(2 * half, codec.add_(torch.zeros_like(x), code, 1.0))


@pytest.mark.parametrize("name", CODECS)
def test_a_second_message_of_the_same_is_the_same(name: str) -> None:
    x = drawn(500)
    assert torch.equal(sent(CODECS[name], x, 5), sent(CODECS[name], x, 5))


@pytest.mark.parametrize("size", [1e-20, 1.0, 1e13, 1e36])
def test_thin_matrices_of_any_size_contract(size: float) -> None:
    codec = LowRank(2).fit([(0, (30, 20)), (600, (12, 3, 4))])
    x = drawn(744, torch.float32) * size
    lost = [float(((x - sent(codec, x, tick)) / size).square().sum()) for tick in range(20)]
    assert sum(lost) / 20 <= (1 - codec.contraction(744)) * float((x / size).square().sum())


@pytest.mark.parametrize("codec", [Half(torch.bfloat16), Blockwise(8)])
@pytest.mark.parametrize("bad", [float("nan"), float("inf")])
def test_a_parameter_that_is_no_number_is_not_taken_for_zero(codec: Codec, bad: float) -> None:
    codec.spreads = True
    x = drawn(1000, torch.float32)
    x[300] = bad
    result = sent(codec, x)
    assert not result[300] < 1e38
    assert result[:256].isfinite().all()
    assert result[384:].isfinite().all()
