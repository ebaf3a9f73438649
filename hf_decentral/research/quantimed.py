"""A partial step towards the neighbours' randomly rounded parameters, without error feedback."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from hf_decentral.errors import out_of_range_error
from hf_decentral.rounds import Round
from hf_decentral.sync.codecs.base import Span
from hf_decentral.sync.codecs.blockwise import StochasticBlockwise
from hf_decentral.sync.gossip.averaging.base import Averaging, Exchange, ResumeOnMainThread, State
from hf_decentral.sync.gossip.averaging.compressed import count_message_bytes, get_message_buffers
from hf_decentral.sync.gossip.averaging.vectors import check_fraction_in_range
from hf_decentral.sync.transport.wire import Send


def quantimed(bits: int, epsilon: float) -> Averaging:
    """Return the averaging method QuanTimed-DSGD (arXiv 1907.10595): a partial step towards the neighbours'
    stochastically quantized parameters ``Q(x_j)``.

    ``x_i += epsilon sum_{j != i} w_ij (Q(x_j) - x_i)``

    The rule follows the paper's abstract; its deadline exists only in the simulator. The rounding noise adds
    up, so prefer ``int8`` for training. Scales and random numbers belong to a bucket, and thus depend on
    ``bucket_mb``. Parameters must be finite: keep a mask of ``-inf`` in a buffer.

    Args:
        bits: 8 or 4. ``Q`` is unbiased, so the mean of the workers is kept in expectation.
        epsilon: consensus step size; a smaller one lets in less rounding noise.
    """
    if bits not in (4, 8):
        raise out_of_range_error("bits", bits, "8 or 4", "8 is the default")
    check_fraction_in_range(epsilon=epsilon)
    codec = StochasticBlockwise(bits)

    def prepare(x: Tensor, rounds: Sequence[Round], layout: Sequence[Span], state: State) -> None:
        state.scratch["codec"] = codec

    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        messages, moved = get_message_buffers(x, codec, state)
        count = state.get("sent", 0)
        rows = list(zip(state.local.workers, x, messages, moved, strict=True))
        for worker, own, message, _ in rows:
            codec.encode(own, message, count * round.workers + worker)
        yield Send(round, messages, into=moved, codec=codec)
        for worker, own, message, step in rows:
            weight = dict(round.rows[worker]).get(worker, 0.0)
            codec.add_(step, message, -weight).sub_(own, alpha=1 - weight)
        yield ResumeOnMainThread()
        state["sent"] = count + 1
        return x.add_(moved, alpha=epsilon)

    return Averaging(exchange, prepare, background=True, message=count_message_bytes)
