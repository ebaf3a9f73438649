"""Small neural-network problems: MNIST classifiers, and a character-level GPT."""

from __future__ import annotations

import os
import zipfile
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from hf_decentral.errors import DataError, out_of_range_error
from hf_decentral.tools.simulator.base import Data, Problem, seed_torch
from hf_decentral.tools.text.corpus import open_corpus

MNIST_VARIABLE = "HF_DECENTRAL_MNIST"
"""The environment variable that names the MNIST file."""

MNIST_ARRAYS = ("x_train", "y_train", "x_test", "y_test")
_EXPECTED = "expected a .npz file with arrays x_train, y_train, x_test and y_test, images of 28 x 28 bytes"

VALIDATION_CONTEXTS = 128
"""Contexts at the end of the text, for validation."""


def build_mnist_mlp(
    dim: int = 64, seed: int = 0, *, data: str | Path | None = None, batch: int = 16
) -> Problem:
    """Build an MNIST problem with an MLP that has one hidden layer of ``dim`` units.

    The other arguments are those of :func:`build_mnist_cnn`.
    """
    train, valid = load_mnist(data)
    with seed_torch(seed):
        model = nn.Sequential(nn.Flatten(), nn.Linear(28 * 28, dim), nn.ReLU(), nn.Linear(dim, 10))
    return Problem("mnist-mlp", model, functional.cross_entropy, train, valid, batch)


def build_mnist_cnn(
    dim: int = 8, seed: int = 0, *, data: str | Path | None = None, batch: int = 16
) -> Problem:
    """Build an MNIST classifier: two convolutions (the first with stride 2), pooling and a linear layer.

    Args:
        dim: channels of the first convolution; the second has twice as many.
        data: the MNIST file; see :func:`load_mnist`.
        batch: samples per worker and step.

    Raises:
        DataError: the file is missing or invalid.
    """
    train, valid = load_mnist(data)
    with seed_torch(seed):
        model = nn.Sequential(
            nn.Conv2d(1, dim, 5, stride=2, padding=2),
            nn.ReLU(),
            nn.Conv2d(dim, 2 * dim, 3, padding=1),
            nn.ReLU(),
            nn.AvgPool2d(2),
            nn.Flatten(),
            nn.Linear(2 * dim * 7 * 7, 10),
        )
    return Problem("mnist-cnn", model, functional.cross_entropy, train, valid, batch)


def load_mnist(data: str | Path | None = None) -> tuple[Data, Data]:
    """Load the training and test sets: normalized images ``[N, 1, 28, 28]`` and labels ``[N]``.

    Args:
        data: an .npz file with the arrays :data:`MNIST_ARRAYS`, whose images are uint8 ``[N, 28, 28]``. The
            default is the path in the environment variable :data:`MNIST_VARIABLE`.

    Raises:
        DataError: no such file, or other arrays in it.
    """
    path = _find_mnist_file(data)
    try:
        with path.open("rb") as stream, np.load(stream, allow_pickle=False) as file:
            missing = [name for name in MNIST_ARRAYS if name not in file]
            if missing:
                raise _make_mnist_error(path, f"it has no array {missing[0]!r}")
            x, y, x_test, y_test = (torch.from_numpy(file[name]) for name in MNIST_ARRAYS)
    except (OSError, ValueError, zipfile.BadZipFile) as error:
        raise _make_mnist_error(path, str(error)) from error
    for images in (x, x_test):
        if images.ndim != 3 or images.shape[1:] != (28, 28):
            raise _make_mnist_error(path, f"its images have shape {list(images.shape)}")
    own = x.float() / 255
    mean = own.mean()
    deviation = own.std()

    def normalize(images: Tensor) -> Tensor:
        return ((images.float() / 255 - mean) / deviation)[:, None]

    return (normalize(x), y.long()), (normalize(x_test), y_test.long())


def _find_mnist_file(data: str | Path | None) -> Path:
    name = data or os.environ.get(MNIST_VARIABLE)
    path = Path(name or "").expanduser()
    if not path.is_file():
        raise DataError(
            f"there is no file {str(path)!r} with MNIST" if name else "no file with MNIST was named",
            _EXPECTED,
            f"write one with numpy.savez_compressed, and pass it as data=... or in {MNIST_VARIABLE}",
        )
    return path


def _make_mnist_error(path: Path, cause: str) -> DataError:
    return DataError(
        f"{str(path)!r} is not an MNIST file ({cause})",
        _EXPECTED,
        "write it with numpy.savez_compressed, without pickled objects",
    )


class Block(nn.Module):
    """A pre-norm transformer block: causal self-attention and an MLP, each with a residual connection."""

    def __init__(self, dim: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.before_attention = nn.LayerNorm(dim)
        self.mixed = nn.Linear(dim, 3 * dim)
        self.out = nn.Linear(dim, dim)
        self.before_perceptron = nn.LayerNorm(dim)
        self.perceptron = nn.Sequential(nn.Linear(dim, 4 * dim), nn.GELU(), nn.Linear(4 * dim, dim))

    def forward(self, x: Tensor) -> Tensor:
        """Apply attention and the MLP to hidden states ``[batch, length, dim]``."""
        batch, length, dim = x.shape
        mixed = self.mixed(self.before_attention(x))
        query, key, value = mixed.view(batch, length, 3, self.heads, dim // self.heads).permute(2, 0, 3, 1, 4)
        scores = query @ key.transpose(-1, -2) * (dim // self.heads) ** -0.5
        later = torch.ones(length, length, dtype=torch.bool, device=x.device).triu(1)
        attended = scores.masked_fill(later, float("-inf")).softmax(-1) @ value
        x = x + self.out(attended.transpose(1, 2).reshape(batch, length, dim))
        output: Tensor = x + self.perceptron(self.before_perceptron(x))
        return output


class CharGPT(nn.Module):
    """A small GPT that predicts the next character."""

    def __init__(self, characters: int, length: int, dim: int, layers: int, heads: int) -> None:
        super().__init__()
        self.characters = nn.Embedding(characters, dim)
        self.positions = nn.Parameter(torch.empty(length, dim))
        self.blocks = nn.Sequential(*(Block(dim, heads) for _ in range(layers)))
        self.last = nn.LayerNorm(dim)
        self.head = nn.Linear(dim, characters, bias=False)
        for p in self.parameters():
            if p.ndim > 1:
                nn.init.normal_(p, std=0.02)

    def forward(self, tokens: Tensor) -> Tensor:
        """Map tokens ``[batch, length]`` to logits ``[batch, length, characters]``."""
        x = self.characters(tokens) + self.positions[: tokens.shape[1]]
        scores: Tensor = self.head(self.last(self.blocks(x)))
        return scores


def build_char_gpt(
    dim: int = 32,
    seed: int = 0,
    *,
    layers: int = 2,
    heads: int = 2,
    length: int = 32,
    data: str | Path | None = None,
    batch: int = 8,
) -> Problem:
    """Build a next-character prediction problem with a small GPT.

    Args:
        dim: the hidden size, a multiple of ``heads``.
        layers, heads: number of blocks, and of attention heads in each.
        length: the sequence length, in characters.
        data: a file or folder of text; by default, the small sample text bundled with the package.
        batch: the number of sequences per worker and step.

    Raises:
        DataError: no text, or too little.
        SettingsError: ``dim`` is not a multiple of ``heads``.
    """
    if dim < 1 or heads < 1 or dim % heads:
        raise out_of_range_error("dim", dim, f"a multiple of heads={heads}", "change one of them")
    corpus = open_corpus(None if data is None else str(data))
    text = "\n".join(corpus.documents(0))
    vocabulary = {character: k for k, character in enumerate(sorted(set(text)))}
    tokens = torch.tensor([vocabulary[character] for character in text])
    held_out = VALIDATION_CONTEXTS * length + 1
    if len(tokens) < 2 * held_out:
        raise DataError(
            f"text {corpus.name!r} has {len(tokens)} characters",
            f"expected {2 * held_out} or more",
            "give a longer text, or lower length",
        )
    train = tokens[:-held_out]
    valid = tokens[-held_out:]
    with seed_torch(seed):
        model = CharGPT(len(vocabulary), length, dim, layers, heads)
    # Every position begins a context: views of one text, not copies.
    return Problem(
        name="char-gpt",
        model=model,
        loss=_cross_entropy,
        train=(train[:-1].unfold(0, length, 1), train[1:].unfold(0, length, 1)),
        valid=(valid[:-1].view(-1, length), valid[1:].view(-1, length)),
        batch=batch,
    )


def _cross_entropy(outputs: Tensor, targets: Tensor) -> Tensor:
    return functional.cross_entropy(outputs.flatten(0, -2), targets.flatten())
