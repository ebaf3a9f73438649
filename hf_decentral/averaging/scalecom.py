"""One worker in turn says which few numbers travel, so that their sum over all workers stays as short."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache, partial

import torch
from torch import Tensor
from torch.autograd.profiler import record_function

from hf_decentral.averaging.base import (
    Averaging,
    Exchange,
    Joined,
    State,
    codec_expands,
    mean_of_all,
    needs,
    orders,
)
from hf_decentral.averaging.pseudo_gradients import request_restart, restartable, schedule_restart
from hf_decentral.averaging.vectors import check_share, remember, space
from hf_decentral.codecs.base import FEW_BYTES, Codec, Span, align_bytes, finite_
from hf_decentral.codecs.sparse import sent_count
from hf_decentral.rounds import Round, Row
from hf_decentral.transport.wire import Send


def scalecom(fraction: float, beta: float) -> Averaging:
    """The mean of a few numbers of each update, the same for all workers (ScaleCom: Chen et al. 2020, arXiv
    2104.11125), with the low-pass memory of what was not sent.

    With ``u_i`` what worker ``i`` added to the parameters that all had after the round before, ``S`` the
    places of the ``k`` largest numbers of the leader's ``p`` (the workers of a round lead in turns), and
    ``[.]_S`` zero outside of them::

        p_i = lost_i + u_i;  x = anchor + mean_j [p_j]_S;  lost_i <- lost_i + beta (u_i - [p_i]_S)

    All workers have the same ``x`` after each round. With ``beta = 1``, ``x + mean(lost)`` moves by the mean
    update, whatever is left out.

    Args:
        fraction: share of the numbers that is sent, at least one; in (0, 1].
        beta: how fast the memory takes up what was not sent, in (0, 1].
    """
    check_share(fraction=fraction, beta=beta)

    @restartable
    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        anchor, lost = state["anchor"], state["lost"]
        turn = state.get("sent", 0)
        # What a worker added, as a difference of numbers that are near each other.
        update = finite_(torch.sub(x, anchor, out=space(state, "update", x)))
        meant = torch.add(update, lost, out=space(state, "meant", x))
        count = sent_count(fraction, x.shape[1])
        if count < x.shape[1]:
            places = yield from _chosen(meant, count, turn, round, state)
        else:
            places = torch.arange(count, device=x.device).expand(len(x), -1)
        own = meant.gather(1, places)
        mean = yield Send(round, own.fill_(torch.nan) if "restart" in state else own)
        yield Joined()
        if schedule_restart(mean[:, 0], state):
            return x
        update.scatter_add_(1, places, own.neg_())
        lost.add_(update, alpha=beta)
        x.copy_(anchor)
        x.scatter_add_(1, places, mean.to(x.dtype))
        anchor.copy_(x)
        state["sent"] = turn + 1
        return x

    prepare, check = partial(_prepare, fraction), needs(orders("atc"), mean_of_all)
    return Averaging(exchange, prepare, check, background=True, joins=False, restart=request_restart)


def _prepare(
    fraction: float, x: Tensor, rounds: Sequence[Round], layout: Sequence[Span], state: State
) -> None:
    """The point that all have in common; nothing is lost yet."""
    # The places take four bytes of each number that is sent, and half as often as the number itself.
    count, width = sent_count(fraction, x.shape[1]), x.element_size()
    sent, plain = count * (width + 2), x.shape[1] * width
    if count < x.shape[1] and plain > FEW_BYTES and sent > plain:
        raise codec_expands("ScaleCom", sent, plain)
    state.setdefault("anchor", x.clone())
    remember(state, "lost", x)


def _chosen(meant: Tensor, count: int, turn: int, round: Round, state: State) -> Exchange:
    """The places ``[W, k]`` of the leader's largest numbers, ascending."""
    there, *_ = round.groups or ((0,),)  # one group, which takes its mean
    leader = there[turn % len(there)]
    codec = _Places()
    if "code" not in state.scratch:
        state.scratch["code"] = meant.new_zeros((len(meant), codec.size(count)), dtype=torch.uint8)
    code = state.scratch["code"]
    if leader in state.local.workers:
        row = state.local.workers.index(leader)
        with record_function("hf_decentral: encode"):
            codec.encode(meant[row], code[row][: 4 * count], 0)
    heard = meant.new_empty((len(meant), count), dtype=torch.float64)
    places: Tensor = yield Send(_from(leader, there, round.workers), code, into=heard, codec=codec)
    return places.to(torch.int64)


@lru_cache(maxsize=64)
def _from(leader: int, there: tuple[int, ...], workers: int) -> Round:
    """All who take part hear the leader alone."""
    rows: list[Row] = [((worker, 1.0),) for worker in range(workers)]
    for worker in there:
        rows[worker] = ((leader, 1.0),)
    return Round(tuple(rows))


class _Places(Codec):
    """Where the largest numbers are, in four bytes each; a message for ``k`` of them decodes to ``[k]``."""

    def size(self, numel: int) -> int:
        """See :meth:`Codec.size`."""
        return align_bytes(4 * numel)

    def contraction(self, numel: int) -> float:
        """It sends no numbers."""
        return 0.0

    def encode(self, x: Tensor, code: Tensor, tick: int) -> None:
        """Write as many places as ``code`` has room for."""
        words = code.view(torch.int32)
        size = torch.abs(x, out=self._room("size", x.numel(), x, x.dtype))
        words.copy_(torch.topk(size, len(words), sorted=False).indices.sort().values)

    def add_(self, out: Tensor, code: Tensor, weight: float) -> Tensor:
        """See :meth:`Codec.add_`."""
        return out.add_(code[: 4 * out.numel()].view(torch.int32), alpha=weight)
