"""The check for finite tensors, which gossip makes on all weights and gradients."""

import math

import pytest
import torch

from hf_decentral.sync.replicas.parameters import all_finite


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16, torch.complex64], ids=str)
def test_only_an_element_that_is_not_finite_fails_the_check(dtype):
    large = torch.full((4,), torch.finfo(dtype).max, dtype=dtype)  # their sum overflows
    assert all_finite([torch.ones(3, dtype=dtype), large])
    for value in (math.inf, math.nan):
        assert not all_finite([large, torch.tensor([1.0, value], dtype=dtype)])
