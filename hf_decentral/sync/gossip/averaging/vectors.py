"""Helpers for averaging methods: argument checks, arithmetic with rates, state and scratch tensors."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from hf_decentral.errors import out_of_range_error
from hf_decentral.rounds import Round
from hf_decentral.sync.codecs.base import Span
from hf_decentral.sync.gossip.averaging.base import State
from hf_decentral.sync.transport.combine import HALF_DTYPES


def check_decay_factors(**decays: float) -> None:
    """Raise a SettingsError for a decay factor outside [0, 1)."""
    for name, value in decays.items():
        if not 0 <= value < 1:
            raise out_of_range_error(name, value, "0 or more and below 1", "0.9 is common")


def check_fraction_in_range(advice: str = "leave it out for the default", **shares: float) -> None:
    """Raise a SettingsError for a fraction outside (0, 1]."""
    for name, value in shares.items():
        if not 0 < value <= 1:
            raise out_of_range_error(name, value, "more than 0 and at most 1", advice)


Rate = float | Tensor
"""A learning rate: a scalar, or one per element, ``[P]``."""


def reciprocal_lr_or_zero(lr: Rate) -> Rate:
    """Return ``1 / rate`` to convert a parameter update into a gradient; return 0 where the learning rate is
    0.
    """
    if isinstance(lr, Tensor):
        return torch.where(lr == 0, lr, lr.reciprocal())
    return 1.0 / lr if lr else 0.0


def add_scaled_(x: Tensor, y: Tensor, factor: Rate, sign: float = 1.0) -> Tensor:
    """Add ``sign * factor * y`` to ``x`` in place; ``factor`` is a scalar or has one value per column."""
    if isinstance(factor, Tensor):
        return x.add_(y * factor, alpha=sign)
    return x.add_(y, alpha=sign * factor)


def get_state_dtype(x: Tensor) -> torch.dtype:
    """Return the dtype in which to accumulate values of ``x``: at least float32."""
    return torch.float32 if x.dtype in HALF_DTYPES else x.dtype


def init_zero_state(state: State, name: str, x: Tensor) -> None:
    """Set ``state[name]`` to zeros of the shape of ``x``, unless it came from a checkpoint."""
    if name not in state:
        state[name] = torch.zeros_like(x, dtype=get_state_dtype(x))


def make_zero_state_initializer(*zeros: str, copy_parameters: bool = False) -> Callable[..., None]:
    """Return a hook that initializes an averaging method's state: a zero tensor for each name in ``zeros``
    and, if ``copy_parameters`` is true, a copy of the parameters as ``state["before"]``.
    """

    def prepare(x: Tensor, rounds: Sequence[Round], layout: Sequence[Span], state: State) -> None:
        for name in zeros:
            init_zero_state(state, name, x)
        if copy_parameters:
            state.setdefault("before", x.clone())

    return prepare


def reset_state_from_parameters(x: Tensor, state: State) -> None:
    """Reset an averaging method's state to start from the parameters ``x``: its stored copies of the
    parameters become ``x``, other tensors become zero, and counters keep their values.
    """
    for name, item in state.items():
        if name in ("anchor", "before"):
            item.copy_(x)
        elif isinstance(item, Tensor):
            item.zero_()


def get_scratch_buffer(state: State, name: str, x: Tensor, width_multiplier: int = 1) -> Tensor:
    """Return the reusable buffer ``name``, with the rows of ``x`` and ``width_multiplier`` times its columns.
    It is at least float32, and its contents are undefined.
    """
    memory = state.scratch.get(name)
    if memory is None:
        memory = state.scratch[name] = x.new_empty(
            (len(x), width_multiplier * x.shape[1]), dtype=get_state_dtype(x)
        )
    return memory


def compute_row_norms(x: Tensor) -> Tensor:
    """Return the Euclidean norm of each row of the matrix ``x``, as a float64 column."""
    lengths: Tensor = torch.linalg.vector_norm(x, dim=1, keepdim=True, dtype=get_state_dtype(x))
    return lengths.double()
