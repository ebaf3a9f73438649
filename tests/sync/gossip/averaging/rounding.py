"""The reference for a quantizer's rounding."""

import torch

from hf_decentral.sync.codecs.blockwise import StochasticBlockwise


def rounded(row, seed, bits=8):
    codec, x = StochasticBlockwise(bits), torch.from_numpy(row)
    message = torch.zeros(codec.size(len(x)), dtype=torch.uint8)
    codec.encode(x, message, seed)
    return codec.add_(torch.zeros_like(x), message, 1.0).numpy()
