"""Compressed gossip with error feedback: DeepSqueeze and CHOCO-SGD.

Both methods move ``x_i`` by ``gamma sum_j w_ij (C_j - C_i)``, where ``C_j`` is what worker ``j``'s neighbours
decode. These moves sum to zero whatever the compression error, so the workers' mean is kept.

Each bucket is encoded separately, so results depend slightly on ``bucket_mb``, except in 16 bits and with
``low_rank``. An All-Reduce cannot sum the messages: on ``complete`` each worker sends its own to all others.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

import torch
from torch import Tensor
from torch.autograd.profiler import record_function

from hf_decentral.errors import SettingsError
from hf_decentral.rounds import Round
from hf_decentral.sync.codecs.base import Codec, Span, iter_cache_sized_slices, zero_non_finite_
from hf_decentral.sync.gossip.averaging.base import (
    Averaging,
    Exchange,
    ResumeOnMainThread,
    State,
    make_oversized_message_error,
)
from hf_decentral.sync.gossip.averaging.vectors import (
    check_fraction_in_range,
    get_scratch_buffer,
    get_state_dtype,
)
from hf_decentral.sync.transport.pinned import PinnedTensor
from hf_decentral.sync.transport.wire import Send

_LARGE_NUMEL = 1 << 20
_GAMMA_ADVICE = "leave it out: the default suits the codec"


def deepsqueeze(codec: Codec, gamma: float = 1.0) -> Averaging:
    """Return the averaging method DeepSqueeze (Tang et al. 2019, arXiv 1907.07346), which sends the
    parameters ``x`` compressed by the codec ``C``, and feeds the error ``d`` back into the next round.

    ``v = x + d;  d <- v - C(v);  x_i <- x_i + gamma (sum_j w_ij C_j - C_i)``

    Use it with accurate codecs only, since each round adds its compression error to the parameters. Unlike
    :func:`choco` it keeps a single vector, and works with rounds that never repeat.

    Args:
        gamma: consensus step size; 1 for accurate codecs, smaller for coarser ones.
    """
    check_fraction_in_range(_GAMMA_ADVICE, gamma=gamma)
    codec.spreads = True  # a parameter that is not finite must not be taken for zero

    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        fitted = cast(Codec, state.scratch["codec"])
        messages, moved = get_message_buffers(x, fitted, state)
        moved.copy_(x)
        if "lost" in state:
            moved.add_(state["lost"])
        compress_rows_into_messages(fitted, moved, messages, state)
        yield from _run_compressed_gossip_round(fitted, round, messages, moved)
        if "lost" not in state:
            state["lost"] = torch.zeros_like(moved)
        for own, lost, message, step in zip(x, state["lost"], messages, moved, strict=True):
            fitted.add_(lost.add_(own), message, -1.0)
            for span in iter_cache_sized_slices(own):  # each span is still in the cache for the second line
                zero_non_finite_(lost[span])
                own[span].add_(step[span], alpha=gamma)
        state["sent"] = state.get("sent", 0) + 1
        return x

    def prepare(x: Tensor, rounds: Sequence[Round], layout: Sequence[Span], state: State) -> None:
        _fit_and_validate_codec(x, codec, layout, state)

    return Averaging(exchange, prepare, background=True, message=count_message_bytes)


def choco(codec: Codec, gamma: float) -> Averaging:
    """Return the averaging method CHOCO-SGD (Koloskova et al. 2019, arXiv 1902.00340), which sends the
    difference between the parameters ``x`` and the neighbours' copy of them, compressed by the codec ``C``.

    ``q = C(x - known);  gap_i += sum_j w_ij q_j - q_i;  known += q;  x += gamma gap``

    ``known`` is what this round's neighbours have received so far. It works with any codec, and keeps two
    parameter-sized vectors for each round of the topology's period. A GPU leaves them in pinned memory.

    Args:
        gamma: consensus step size; 1 for exact codecs. Coarser ones diverge unless it is smaller.
    """
    check_fraction_in_range(_GAMMA_ADVICE, gamma=gamma)

    def prepare(x: Tensor, rounds: Sequence[Round], layout: Sequence[Span], state: State) -> None:
        _fit_and_validate_codec(x, codec, layout, state)
        for round in rounds:
            if not round.is_idle and f"known {round.fingerprint}" not in state:
                state[f"known {round.fingerprint}"] = x.to(get_state_dtype(x), copy=True)
                state[f"gap {round.fingerprint}"] = torch.zeros_like(state[f"known {round.fingerprint}"])
        if state.is_offloaded:
            _offload_vectors(state)

    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        if state.is_offloaded:
            return (yield from _run_offloaded_choco_round(x, round, state, gamma))
        fitted = cast(Codec, state.scratch["codec"])
        known = state[f"known {round.fingerprint}"]
        gap = state[f"gap {round.fingerprint}"]
        messages, moved = get_message_buffers(x, fitted, state)
        torch.sub(x, known, out=moved)
        compress_rows_into_messages(fitted, moved, messages, state)
        yield from _run_compressed_gossip_round(fitted, round, messages, moved)
        for own, message, row in zip(known, messages, range(len(x)), strict=True):
            fitted.add_(own, message, 1.0)
            for span in iter_cache_sized_slices(own):
                x[row, span].add_(gap[row, span].add_(moved[row, span]), alpha=gamma)
        state["sent"] = state.get("sent", 0) + 1
        return x

    return Averaging(
        exchange, prepare, background=True, repeats=True, message=count_message_bytes, offloads=True
    )


def _offload_vectors(state: State) -> None:
    """Move CHOCO's vectors to pinned memory, and add a spare pair."""
    for name, item in state.items():
        if isinstance(item, Tensor):
            state[name] = PinnedTensor(item.shape, item)
            state[name].write(item)
            if "spares" not in state.scratch:
                state.scratch["spares"] = [PinnedTensor(item.shape, item) for _ in range(2)]


def _run_offloaded_choco_round(x: Tensor, round: Round, state: State, gamma: float) -> Exchange:
    """Run a round of :func:`choco`, with the same arithmetic, for one worker whose state is in pinned memory.

    All copies cross the bus in the background. The round may still be dropped then, so its new vectors go to
    the spare pair, which changes places with the old one when the round is applied.
    """
    scratch = state.scratch
    codec = cast(Codec, state.scratch["codec"])
    dtype = get_state_dtype(x)
    known = f"known {round.fingerprint}"
    gap = f"gap {round.fingerprint}"
    if "average" not in scratch:
        scratch["average"] = torch.empty_like(x)
    messages = _get_messages(x, codec, state)
    average = scratch["average"]
    new_known, new_gap = scratch["spares"]
    vector = state[known].read_into(torch.empty_like(x, dtype=dtype))
    moved = torch.sub(x, vector, out=average if x.dtype == dtype else None)
    compress_rows_into_messages(codec, moved, messages, state)
    yield Send(round, messages, into=moved, codec=codec)
    codec.add_(moved[0], messages[0], -1.0)
    codec.add_(vector[0], messages[0], 1.0)
    new_known.write(vector)
    new_gap.write(state[gap].read_into(vector).add_(moved))
    torch.add(x, vector, alpha=gamma, out=average)
    del vector, moved  # the next bucket reuses their memory
    yield ResumeOnMainThread()
    scratch["spares"] = state[known], state[gap]
    state.update({known: new_known, gap: new_gap, "sent": state.get("sent", 0) + 1})
    return x.copy_(average)


def count_message_bytes(x: Tensor, state: State) -> int:
    """Return the bytes of one compressed message for a bucket; see :attr:`Averaging.message`."""
    return cast(Codec, state.scratch["codec"]).size(x.shape[1])


def _fit_and_validate_codec(x: Tensor, codec: Codec, layout: Sequence[Span], state: State) -> None:
    """Adapt the codec to a bucket's parameter shapes and store it in ``state``. Raise a SettingsError if its
    compression error can be as large as its input, or if its messages are larger than the raw parameters.
    """
    fitted = codec.fit(layout)
    numel = x.shape[1]
    width = x.element_size()
    if numel and fitted.contraction(numel) <= 0:
        raise SettingsError(
            f"codec {type(codec).__name__} was given for {numel:,} parameters, of which it may keep nothing",
            "expected a codec whose error is smaller than its input (contraction above 0), or the "
            "residual grows without bound",
            "choose one with more bits or a larger fraction, such as 'int4' or 'top_k(0.05)'",
        )
    # For a tiny bucket, padding alone can make the message larger.
    if fitted.size(numel) > width * numel and codec.size(_LARGE_NUMEL) > width * _LARGE_NUMEL:
        raise make_oversized_message_error(type(codec).__name__, fitted.size(numel), width * numel)
    state.scratch["codec"] = fitted


def _run_compressed_gossip_round(codec: Codec, round: Round, messages: Tensor, out: Tensor) -> Exchange:
    """Exchange compressed messages with the neighbours, and write each worker's consensus update to ``out``:
    the weighted average of the decoded messages minus its own decoded message.
    """
    yield Send(round, messages, into=out, codec=codec)
    for message, row in zip(messages, out, strict=True):
        codec.add_(row, message, -1.0)
    yield ResumeOnMainThread()
    return out


def compress_rows_into_messages(codec: Codec, x: Tensor, messages: Tensor, state: State) -> None:
    """Compress each local worker's vector, a row of ``x``, into the same row of ``messages``."""
    with record_function("hf_decentral: encode"):
        for row, message in zip(x, messages, strict=True):
            codec.encode(row, message, state.get("sent", 0))


def get_message_buffers(x: Tensor, codec: Codec, state: State) -> tuple[Tensor, Tensor]:
    """Return two reusable buffers with a row for each local worker: bytes for the compressed messages, and a
    float tensor of the shape of ``x``.
    """
    return _get_messages(x, codec, state), get_scratch_buffer(state, "moved", x)


def _get_messages(x: Tensor, codec: Codec, state: State) -> Tensor:
    if "code" not in state.scratch:
        state.scratch["code"] = x.new_zeros((len(x), codec.size(x.shape[1])), dtype=torch.uint8)
    return cast(Tensor, state.scratch["code"])
