"""Helpers for averaging methods: argument checks, arithmetic with rates, state and scratch tensors."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from hf_decentral.averaging.base import State
from hf_decentral.codecs.base import Span
from hf_decentral.errors import out_of_range
from hf_decentral.rounds import Round
from hf_decentral.transport.combine import HALF_DTYPES


def check_decay(**decays: float) -> None:
    """Raise a SettingsError for a decay factor outside [0, 1)."""
    for name, value in decays.items():
        if not 0 <= value < 1:
            raise out_of_range(name, value, "0 or more and below 1", "0.9 is common")


def check_fraction(advice: str = "leave it out for the default", **shares: float) -> None:
    """Raise a SettingsError for a fraction outside (0, 1]."""
    for name, value in shares.items():
        if not 0 < value <= 1:
            raise out_of_range(name, value, "more than 0 and at most 1", advice)


Rate = float | Tensor
"""A learning rate: a scalar, or one per element, ``[P]``."""


def invert_rate(rate: Rate) -> Rate:
    """Return ``1 / rate``, or 0 where the rate is 0: such a step says nothing about the gradient."""
    if isinstance(rate, Tensor):
        return torch.where(rate == 0, rate, rate.reciprocal())
    return 1.0 / rate if rate else 0.0


def add_scaled_(x: Tensor, y: Tensor, factor: Rate, sign: float = 1.0) -> Tensor:
    """Add ``sign * factor * y`` to ``x`` in place; both are ``[W, P]``."""
    if isinstance(factor, Tensor):
        return x.add_(y * factor, alpha=sign)
    return x.add_(y, alpha=sign * factor)


def get_state_dtype(x: Tensor) -> torch.dtype:
    """Return the dtype in which to accumulate values of ``x``: at least float32."""
    return torch.float32 if x.dtype in HALF_DTYPES else x.dtype


def init_zeros(state: State, name: str, x: Tensor) -> None:
    """Set ``state[name]`` to zeros of the shape of ``x``, unless it came from a checkpoint."""
    if name not in state:
        state[name] = torch.zeros_like(x, dtype=get_state_dtype(x))


def make_prepare(*zeros: str, before: bool = False) -> Callable[..., None]:
    """Return a ``prepare`` hook that creates zero tensors, and optionally a copy of ``x`` as "before"."""

    def prepare(x: Tensor, rounds: Sequence[Round], layout: Sequence[Span], state: State) -> None:
        for name in zeros:
            init_zeros(state, name, x)
        if before:
            state.setdefault("before", x.clone())

    return prepare


def reset_state(x: Tensor, state: State) -> None:
    """Move the reference point to ``x`` and zero all other vectors; counters keep their values."""
    for name, item in state.items():
        if name in ("anchor", "before"):
            item.copy_(x)
        elif isinstance(item, Tensor):
            item.zero_()


def get_scratch(state: State, name: str, x: Tensor, vectors: int = 1) -> Tensor:
    """Return a reusable scratch tensor ``[W, vectors * P]`` of at least float32, with undefined contents."""
    memory = state.scratch.get(name)
    if memory is None:
        memory = state.scratch[name] = x.new_empty((len(x), vectors * x.shape[1]), dtype=get_state_dtype(x))
    return memory


def compute_row_norms(x: Tensor) -> Tensor:
    """Return the Euclidean norm of each row of ``[W, P]``, as ``[W, 1]`` in float64."""
    lengths: Tensor = torch.linalg.vector_norm(x, dim=1, keepdim=True, dtype=get_state_dtype(x))
    return lengths.double()
