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

from hf_decentral.rounds import Round
from hf_decentral.sync.codecs.base import Codec, Span
from hf_decentral.sync.gossip.averaging.base import Exchange, ResumeOnMainThread, State
from hf_decentral.sync.gossip.averaging.compressed import compress_rows_into_messages
from hf_decentral.sync.gossip.averaging.vectors import (
    get_state_dtype,
    init_zero_state,
    reset_state_from_parameters,
)
from hf_decentral.sync.transport.wire import Send

WHOLE = slice(None)


def init_error_feedback_state(codec: Codec, x: Tensor, layout: Sequence[Span], state: State) -> None:
    """Set up a bucket for compressed outer steps: adapt the codec to its shapes, and create the
    error-feedback residual and the last synchronized model (the anchor) unless a checkpoint provided them.
    """
    fitted = state.scratch["codec"] = codec.fit(layout)
    fitted.spreads = True  # or each round would reset a diverged worker to the anchor, and hide it
    init_zero_state(state, "residual", x)
    if "anchor" not in state:
        state["anchor"] = x.to(get_state_dtype(x), copy=True)


def request_uncompressed_resync(x: Tensor, state: State) -> None:
    """Flag that this worker's parameters were replaced, as by loading weights, so that its next round tells
    all workers to resynchronize from their uncompressed mean.
    """
    state["restart"] = True


def schedule_resync_if_requested(mean: Tensor, state: State) -> bool:
    """Schedule an uncompressed resynchronization if ``mean`` holds NaN, which is how a worker requests one,
    and return whether one is due. Call it on the main thread: it waits for the device.
    """
    if mean.isnan().any():
        state["restart due"] = True
    return "restart due" in state


def add_resync_to_exchange(exchange: Callable[..., Exchange]) -> Callable[..., Exchange]:
    """Wrap a compressed exchange so that, when a resynchronization is due, the workers instead average their
    uncompressed parameters and reset their state to that mean.
    """

    def exchange_or_restart(x: Tensor, round: Round, state: State) -> Exchange:
        if "restart due" not in state:
            return (yield from exchange(x, round, state))
        mean: Tensor = yield Send(round, x, into=torch.empty_like(x))
        yield ResumeOnMainThread()
        del state["restart due"]
        state.pop("restart", None)
        reset_state_from_parameters(mean, state)
        return mean

    return exchange_or_restart


def average_compressed_pseudo_gradients(
    x: Tensor, round: Round, state: State, span: slice = WHOLE, residual_decay: float = 1.0
) -> Generator[Send | ResumeOnMainThread, Any, Tensor | None]:
    """Average the workers' compressed pseudo-gradients with error feedback, and return the mean.

    A worker compresses ``decay * residual + anchor - x``, where the anchor is the last synchronized model,
    and keeps the compression error as its new residual.

    Return None instead if a worker has requested an uncompressed resynchronization; the caller then skips the
    outer step. Buffers are not kept for reuse, since rounds are many steps apart.

    Args:
        span: the slice of the flat parameters to exchange.
        residual_decay: the factor by which the residual is multiplied in each round.
    """
    codec: Codec = state.scratch["codec"]
    own = x[:, span]
    residual = state["residual"][:, span]
    if not own.numel():  # more fragments than elements
        yield ResumeOnMainThread()
        return torch.empty_like(residual)
    # Half-precision parameters started from the rounded anchor; that rounding is not progress.
    start = state["anchor"][:, span].to(x.dtype)
    # Equal elements give zero, also the infinities of a mask.
    total = (start.to(get_state_dtype(x)) - own).masked_fill_(start == own, 0.0)
    total.add_(residual, alpha=residual_decay)
    if "restart" in state:
        total.fill_(torch.nan)
    messages = x.new_zeros((len(x), codec.size(own.shape[1])), dtype=torch.uint8)
    compress_rows_into_messages(codec, total, messages, state)
    mean: Tensor = yield Send(round, messages, into=torch.empty_like(total), codec=codec)
    for row, message in zip(total, messages, strict=True):
        codec.add_(row, message, -1.0)
    yield ResumeOnMainThread()
    if schedule_resync_if_requested(mean, state):
        return None
    residual.copy_(total)
    return mean
