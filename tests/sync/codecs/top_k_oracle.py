"""The reference for top-k in two bits."""

import math

import numpy as np
import torch


def top_k_in_two_bits(block, density):
    flat, result = block.ravel(), np.zeros(block.size)
    kept = np.argsort(-np.abs(flat))[: math.ceil(density * block.size)]
    large = np.abs(flat[kept]) > np.abs(flat[kept]).mean()
    for part in filter(len, (kept[large], kept[~large])):
        result[part] = np.sign(flat[part]) * float(torch.tensor(np.abs(flat[part]).mean()).bfloat16())
    return result.reshape(block.shape)
