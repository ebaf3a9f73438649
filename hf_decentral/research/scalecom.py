"""ScaleCom: sparse updates at indices that a rotating leader chooses, so that their sum stays sparse.

It relies on similar updates: on unequal data the leader's choice says little about the others, whose
residuals then wait long. Indices are chosen in each bucket, so they depend on ``bucket_mb``.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache, partial

import torch
from torch import Tensor
from torch.autograd.profiler import record_function

from hf_decentral.research.codecs.sparse import count_selected_elements
from hf_decentral.research.pseudo_gradients import (
    add_resync_to_exchange,
    request_uncompressed_resync,
    schedule_resync_if_requested,
)
from hf_decentral.rounds import Round, Row
from hf_decentral.sync.codecs.base import (
    SMALL_BUCKET_BYTES,
    Codec,
    Span,
    round_up_to_alignment,
    zero_non_finite_,
)
from hf_decentral.sync.gossip.averaging.base import (
    Averaging,
    Exchange,
    ResumeOnMainThread,
    State,
    check_global_average,
    combine_plan_checks,
    make_oversized_message_error,
    require_order,
)
from hf_decentral.sync.gossip.averaging.vectors import (
    check_fraction_in_range,
    get_scratch_buffer,
    init_zero_state,
)
from hf_decentral.sync.transport.wire import Send


def scalecom(fraction: float, beta: float) -> Averaging:
    """Return the averaging method ScaleCom (Chen et al. 2020, arXiv 2104.11125): all workers send their
    updates at the same top-k indices, which one of them (the leader) chooses, with low-pass error feedback.

    Let ``u_i`` be worker ``i``'s update since the last round, ``S`` the indices of the ``k`` largest elements
    of the leader's ``p`` (workers lead in turn), and ``[.]_S`` zero outside of them::

        p_i = lost_i + u_i;  x = anchor + mean_j [p_j]_S;  lost_i <- lost_i + beta (u_i - [p_i]_S)

    All workers have the same ``x`` after each round. ``anchor`` is the previous round's ``x``, and ``lost``
    is the error-feedback residual. With ``beta = 1`` no update is dropped: ``x + mean(lost)`` moves by
    exactly the mean update.

    Args:
        fraction: the share of the elements to send, in (0, 1]; at least one element is sent.
        beta: how fast the residual absorbs what was not sent, in (0, 1].
    """
    check_fraction_in_range(fraction=fraction, beta=beta)

    @add_resync_to_exchange
    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        anchor = state["anchor"]
        lost = state["lost"]
        turn = state.get("sent", 0)
        # The local update. Subtracting nearby values first keeps its precision.
        update = zero_non_finite_(torch.sub(x, anchor, out=get_scratch_buffer(state, "update", x)))
        total = torch.add(update, lost, out=get_scratch_buffer(state, "meant", x))
        count = count_selected_elements(fraction, x.shape[1])
        if count < x.shape[1]:
            indices = yield from _broadcast_top_k_indices(total, count, turn, round, state)
        else:
            indices = torch.arange(count, device=x.device).expand(len(x), -1)
        own = total.gather(1, indices)
        mean = yield Send(round, own.fill_(torch.nan) if "restart" in state else own)
        yield ResumeOnMainThread()
        if schedule_resync_if_requested(mean[:, 0], state):
            return x
        update.scatter_add_(1, indices, own.neg_())
        lost.add_(update, alpha=beta)
        x.copy_(anchor)
        x.scatter_add_(1, indices, mean.to(x.dtype))
        anchor.copy_(x)
        state["sent"] = turn + 1
        return x

    prepare = partial(_init_scalecom_state, fraction)
    check = combine_plan_checks(require_order("atc"), check_global_average)
    return Averaging(
        exchange, prepare, check, background=True, joins=False, restart=request_uncompressed_resync
    )


def _init_scalecom_state(
    fraction: float, x: Tensor, rounds: Sequence[Round], layout: Sequence[Span], state: State
) -> None:
    """Check that ScaleCom saves bytes on this bucket, and initialize its state: a copy of the parameters as
    the last synchronized model, and a zero error-feedback residual.
    """
    # An index takes four bytes, but is sent half as often as its value: a broadcast against an All-Reduce.
    count = count_selected_elements(fraction, x.shape[1])
    width = x.element_size()
    sent = count * (width + 2)
    plain = x.shape[1] * width
    if count < x.shape[1] and plain > SMALL_BUCKET_BYTES and sent > plain:
        raise make_oversized_message_error("ScaleCom", sent, plain)
    state.setdefault("anchor", x.clone())
    init_zero_state(state, "lost", x)


def _broadcast_top_k_indices(
    update: Tensor, count: int, round_index: int, round: Round, state: State
) -> Exchange:
    """Return the sorted indices ``[local workers, count]`` that all workers send in this round: those of the
    largest elements of one worker's update. The workers take turns to choose and broadcast them.
    """
    members, *_ = round.groups or ((0,),)  # one group, which takes its mean
    leader = members[round_index % len(members)]
    codec = _IndexCodec()
    if "code" not in state.scratch:
        state.scratch["code"] = update.new_zeros((len(update), codec.size(count)), dtype=torch.uint8)
    code = state.scratch["code"]
    if leader in state.local.workers:
        row = state.local.workers.index(leader)
        with record_function("hf_decentral: encode"):
            codec.encode(update[row], code[row][: 4 * count], 0)
    received = update.new_empty((len(update), count), dtype=torch.float64)
    indices: Tensor = yield Send(
        _build_broadcast_round(leader, members, round.workers), code, into=received, codec=codec
    )
    return indices.to(torch.int64)


@lru_cache(maxsize=64)
def _build_broadcast_round(leader: int, members: tuple[int, ...], workers: int) -> Round:
    """Return the round that broadcasts worker ``leader``'s values to all ``members``."""
    rows: list[Row] = [((worker, 1.0),) for worker in range(workers)]
    for worker in members:
        rows[worker] = ((leader, 1.0),)
    return Round(tuple(rows))


class _IndexCodec(Codec):
    """A codec that sends only the indices of a vector's largest elements, as int32, and decodes to those
    indices.
    """

    def size(self, numel: int) -> int:
        """Return the message size in bytes for ``numel`` indices."""
        return round_up_to_alignment(4 * numel)

    def contraction(self, numel: int) -> float:
        """Return 0 as the share of the input's squared norm that is preserved, since only indices
        are sent.
        """
        return 0.0

    def encode(self, x: Tensor, code: Tensor, tick: int) -> None:
        """Fill the message buffer ``code`` with the sorted indices of the elements of ``x`` of largest
        magnitude.
        """
        words = code.view(torch.int32)
        size = torch.abs(x, out=self._get_scratch("size", x.numel(), x, x.dtype))
        words.copy_(torch.topk(size, len(words), sorted=False).indices.sort().values)

    def add_(self, out: Tensor, code: Tensor, weight: float) -> Tensor:
        """Add ``weight`` times the decoded indices to ``out``."""
        return out.add_(code[: 4 * out.numel()].view(torch.int32), alpha=weight)
