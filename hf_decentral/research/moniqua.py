"""Moniqua: gossip in few bits and without state, by sending parameters modulo a bound."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import cast

from torch import Tensor

from hf_decentral.errors import ParameterError, out_of_range_error
from hf_decentral.research.codecs.modulo import Modulo
from hf_decentral.rounds import Round
from hf_decentral.sync.codecs.base import Span
from hf_decentral.sync.gossip.averaging.base import Averaging, Exchange, ResumeOnMainThread, State
from hf_decentral.sync.gossip.averaging.compressed import (
    compress_rows_into_messages,
    count_message_bytes,
    get_message_buffers,
)
from hf_decentral.sync.transport.wire import Send

# A fraction of half the bound. A difference beyond half the bound would be decoded wrongly and go unnoticed;
# but among many parameters, some reach the last eighth of that range first.
MARGIN = 0.125


def moniqua(bits: float, bound: float) -> Averaging:
    """Return Moniqua (Lu and De Sa 2020, arXiv 2002.11787), which sends ``x mod bound`` in a few bits.

    A receiver decodes the value nearest to its own: ``x_i <- x_i + sum_j w_ij (C_j - C_i)``. That is correct
    while ``|x_i - x_j| < bound / 2`` for every parameter. There is no residual, and the rounding error is
    below one quantization step.

    Args:
        bits: 8 or 4.
        bound: about four times the largest difference between neighbours. A larger one rounds more coarsely.

    Raises:
        SettingsError: ``bits`` is not 8 or 4, or ``bound`` is not positive.
        ParameterError: in a round, neighbours differ by nearly half the bound.
    """
    if bits not in (4, 8):
        raise out_of_range_error("bits", bits, "8 or 4", "8 is the default")
    if not 0 < bound < inf:
        advice = "give about four times the largest difference of a parameter between neighbours"
        raise out_of_range_error("bound", bound, "a number above 0", advice)

    def prepare(x: Tensor, rounds: Sequence[Round], layout: Sequence[Span], state: State) -> None:
        state.scratch["codec"] = Modulo(int(bits), bound, len(x)).to(x.device)

    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        codec = cast(Modulo, state.scratch["codec"])
        messages, moved = get_message_buffers(x, codec, state)
        codec.widest.zero_()
        compress_rows_into_messages(codec, moved.copy_(x), messages, state)
        yield Send(round, messages, into=moved, codec=codec)
        yield ResumeOnMainThread()
        _check_modulo_bound_not_exceeded(codec.widest, bound, round, state)
        x.add_(moved)
        state["sent"] = state.get("sent", 0) + 1
        return x

    return Averaging(exchange, prepare, background=True, message=count_message_bytes)


def _check_modulo_bound_not_exceeded(
    max_differences: Tensor, bound: float, round: Round, state: State
) -> None:
    """Check that each local worker's parameters differ from its neighbours' by well under ``bound / 2``,
    beyond which values that are sent modulo ``bound`` decode wrongly.
    """
    for row, distance in enumerate(max_differences.tolist()):
        if distance > (1 - MARGIN) * bound / 2:
            worker = state.local.workers[row]
            raise ParameterError(
                f"a parameter of worker {worker} is {distance:.4g} or more away from one of the workers "
                f"{', '.join(map(str, round.get_in_neighbours(worker)))}, "
                f"with averaging 'moniqua' and bound {bound:g}",
                f"expected less than {bound / 2:g}, half the bound, beyond which a wrong value is decoded",
                f"give a larger bound, as 'moniqua(8, {2 * bound:g})', or a smaller learning rate",
            )
