"""The quantizers of streamed gossip in NumPy, written from their descriptions."""

import numpy as np
import torch

UNITS = np.array([size / 2**k for k in range(8) for size in (1, 0.75)][:15] + [0])


def round_to_bfloat16(values):
    return torch.tensor(values).float().bfloat16().double().numpy()


def approximate_by_signs(d, has_column_scales=True):
    """Signs times the rows' mean magnitudes times the columns' mean ratios to those, both in bfloat16."""
    rows = np.abs(d).mean(1, keepdims=True)
    columns = (np.abs(d) / rows).mean(0, keepdims=True) if has_column_scales else np.ones_like(d[:1])
    return np.where(d >= 0, 1.0, -1.0) * round_to_bfloat16(rows) * round_to_bfloat16(columns)


def round_factor(factor):
    """Four levels for each row, whose distance is the unit that is next to the row's root mean square."""
    sizes = np.sqrt(np.square(factor).mean(1, keepdims=True))
    places = np.minimum(np.round(-2 * np.log2(sizes / sizes.max())), 15).astype(int)
    with np.errstate(divide="ignore"):
        levels = np.clip(np.floor(factor / (sizes.max() * UNITS[places])), -2, 1)
    return (2 * levels + 1) * UNITS[places]


def approximate_by_factors(d, rank):
    """Two power iterations give the shorter factor. Ridge regression gives the longer one, and a scale."""
    if d.shape[0] < d.shape[1]:
        return approximate_by_factors(d.T, rank).T
    width = 2 ** int(np.ceil(np.log2(d.shape[1])))
    noise = torch.randn(width // 2, width, generator=torch.Generator().manual_seed(0))
    short = noise[:rank, : d.shape[1]].double().numpy().T
    for _ in range(2):
        q, r = np.linalg.qr(d.T @ d @ short)
        short = q * np.sign(np.diag(r))
    short = round_factor(short)
    gram = short.T @ short
    long = round_factor(d @ short @ np.linalg.inv(gram + 0.05 * np.diag(np.diag(gram))))
    product = long @ short.T
    return product * round_to_bfloat16((product * d).sum() / np.square(product).sum())
