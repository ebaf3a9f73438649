"""Subspace Networks (arXiv 2506.01260): a transformer whose pipeline boundary compresses without loss.

    python scripts/examples/subspace_networks.py

The first stage writes only to a subspace of the residual stream, so it sends coordinates in that subspace.
Reduced form: a fixed basis, and two stages of one block in one process.
The rule follows the authors' later code. It constrains the architecture, which this easy task does not show.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, layer_norm, scaled_dot_product_attention

VOCABULARY = 16
LENGTH = 8
WIDTH = 32
HEADS = 2
BATCH = 32


class Block(nn.Module):
    """A transformer block whose two output projections end in the span of ``basis``, ``[WIDTH, rank]``."""

    def __init__(self, basis: Tensor) -> None:
        super().__init__()
        rank = basis.shape[1]
        self.basis = nn.Buffer(basis)
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH)
        self.out = nn.Linear(WIDTH, rank)
        self.mlp = nn.Sequential(nn.Linear(WIDTH, 2 * WIDTH), nn.GELU(), nn.Linear(2 * WIDTH, rank))

    def forward(self, h: Tensor) -> Tensor:
        """Return the residual stream after the block."""
        q, k, v = self.qkv(layer_norm(h, (WIDTH,))).unflatten(-1, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        attended = scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2)
        h = h + self.out(attended) @ self.basis.T
        return h + self.mlp(layer_norm(h, (WIDTH,))) @ self.basis.T


class Pipeline(nn.Module):
    """Two stages, which both hold the basis and the frozen embeddings."""

    def __init__(self, rank: int, dtype: torch.dtype = torch.float32) -> None:
        super().__init__()
        self.basis = nn.Buffer(torch.linalg.qr(torch.randn(WIDTH, rank, dtype=dtype)).Q)
        self.tokens, self.positions = (nn.Buffer(torch.randn(n, WIDTH)) for n in (VOCABULARY, LENGTH))
        self.embedding = nn.Embedding(VOCABULARY, rank)
        self.first = Block(self.basis)
        self.second = nn.Sequential(
            Block(torch.eye(WIDTH)), nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY)
        )
        self.to(dtype)

    def backpropagate(self, tokens: Tensor, targets: Tensor, compress: bool = True) -> tuple[float, int]:
        """Accumulate gradients; return the loss and the bytes of activations and gradients between stages."""
        frozen = self.tokens[tokens] + self.positions
        h = self.first(frozen + self.embedding(tokens) @ self.basis.T)
        sent = (h - frozen) @ self.basis if compress else h
        received = sent.detach().requires_grad_()
        logits = self.second(received @ self.basis.T + frozen if compress else received)
        loss = cross_entropy(logits.flatten(0, 1), targets.flatten())
        loss.backward()
        sent.backward(received.grad)
        return loss.item(), sent.nbytes + received.grad.nbytes


def batch() -> tuple[Tensor, Tensor]:
    """Return random tokens and, as targets, the larger of each token and the one before it."""
    tokens = torch.randint(VOCABULARY, (BATCH, LENGTH))
    return tokens, tokens.maximum(nn.functional.pad(tokens, (1, -1)))


def train(rank: int, steps: int = 150) -> tuple[float, int]:
    """Return the loss and the bytes of a fresh batch after training."""
    torch.manual_seed(0)
    model = Pipeline(rank)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.005)
    for _ in range(steps):
        optimizer.zero_grad()
        model.backpropagate(*batch())
        optimizer.step()
    return model.backpropagate(*batch())


if __name__ == "__main__":
    for dimensions in (4, WIDTH):
        last, size = train(dimensions)
        print(f"rank {dimensions} of {WIDTH}: loss {last:.3f}, {size:,} bytes per step")
