"""The mean of the workers' pseudo-gradients, ``anchor - x``, compressed with error feedback.

Each worker sends its message to all others, and all decode the same messages in the same order, their own
included. So all get the same mean, bit for bit.

Anchors must stay equal, since only differences are sent. A worker that has loaded weights therefore sends NaN
once. All workers see it in the mean, skip that round, and in the next one restart from the uncompressed mean
of their parameters.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import Any

import torch
from torch import Tensor

from hf_decentral.averaging.base import Exchange, Joined, State
from hf_decentral.averaging.compressed import encode_rows
from hf_decentral.averaging.vectors import get_state_dtype, init_zeros, reset_state
from hf_decentral.codecs.base import Codec, Span
from hf_decentral.rounds import Round
from hf_decentral.transport.wire import Send

WHOLE = slice(None)


def prepare_feedback(codec: Codec, x: Tensor, layout: Sequence[Span], state: State) -> None:
    """Fit the codec to a bucket, and create anchor and residual unless they came from a checkpoint."""
    fitted = state.scratch["codec"] = codec.fit(layout)
    fitted.spreads = True  # or each round would reset a diverged worker to the anchor, and hide it
    init_zeros(state, "residual", x)
    if "anchor" not in state:
        state["anchor"] = x.to(get_state_dtype(x), copy=True)


def request_restart(x: Tensor, state: State) -> None:
    """Ask all workers for a restart in the next round."""
    state["restart"] = True


def schedule_restart(mean: Tensor, state: State) -> bool:
    """Return whether the mean asks for a restart. Call it after ``Joined``: it waits for the device."""
    if mean.isnan().any():
        state["restart due"] = True
    return "restart due" in state


def make_restartable(exchange: Callable[..., Exchange]) -> Callable[..., Exchange]:
    """Return an exchange that, when a restart is due, makes the mean of the parameters everyone's anchor."""

    def exchange_or_restart(x: Tensor, round: Round, state: State) -> Exchange:
        if "restart due" not in state:
            return (yield from exchange(x, round, state))
        mean: Tensor = yield Send(round, x, into=torch.empty_like(x))
        yield Joined()
        del state["restart due"]
        state.pop("restart", None)
        reset_state(mean, state)
        return mean

    return exchange_or_restart


def exchange_compressed_mean(
    x: Tensor, round: Round, state: State, span: slice = WHOLE, decay: float = 1.0
) -> Generator[Send | Joined, Any, Tensor | None]:
    """Return ``mean_j C(e_j)`` with ``e_i = decay residual_i + anchor - x_i``, and keep ``e_i - C(e_i)``.

    None means that the round is skipped. Buffers are freed after it, since rounds are many steps apart.

    Args:
        span: the part of the bucket that is exchanged.
        decay: of the residual, per round.
    """
    codec: Codec = state.scratch["codec"]
    own, residual = x[:, span], state["residual"][:, span]
    if not own.numel():  # more fragments than elements
        yield Joined()
        return torch.empty_like(residual)
    # Half-precision parameters started from the rounded anchor; that rounding is not progress.
    start = state["anchor"][:, span].to(x.dtype)
    total = (start.to(get_state_dtype(x)) - own).masked_fill_(
        start == own, 0.0
    )  # also for the infinities of a mask
    total.add_(residual, alpha=decay)
    if "restart" in state:
        total.fill_(torch.nan)
    messages = x.new_zeros((len(x), codec.size(own.shape[1])), dtype=torch.uint8)
    encode_rows(codec, total, messages, state)
    mean: Tensor = yield Send(round, messages, into=torch.empty_like(total), codec=codec)
    for row, message in zip(total, messages, strict=True):
        codec.add_(row, message, -1.0)
    yield Joined()
    if schedule_restart(mean, state):
        return None
    residual.copy_(total)
    return mean
