"""AL-DSGD: every worker is pulled towards its neighbours of lowest loss and of highest degree.

All workers' losses are exchanged to choose the leaders. A worker that is its own leader is not pulled. The
pulls change the workers' mean, and a leader sends its parameters once more to each worker that it pulls.

The paper also cycles through several graphs and gives leaders a larger mixing weight; here that is left to
the topology.

The plugin and the Trainer take the loss from ``backward``. One noisy loss decides who leads, and on unequal
data it says little about the global loss.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import cache
from math import inf, isfinite

import torch
from torch import Tensor

from hf_decentral.errors import SettingsError, out_of_range_error
from hf_decentral.rounds import Round, Row
from hf_decentral.sync.gossip.averaging.base import (
    Averaging,
    Exchange,
    State,
    combine_plan_checks,
    require_order,
)
from hf_decentral.sync.gossip.averaging.vectors import (
    add_scaled_,
    get_scratch_buffer,
    make_zero_state_initializer,
)
from hf_decentral.sync.transport.wire import Send

logger = logging.getLogger(__name__)


def al_dsgd(best: float, degree: float) -> Averaging:
    """Return the averaging method AL-DSGD (He et al. 2024, arXiv 2405.11389), which also pulls each worker
    towards two leaders: its neighbour of lowest loss and its neighbour of highest degree.

    ``x <- M (x + u - lr best (x - x_b) - lr degree (x - x_d))``; ``M`` is the mixing matrix, and the pulls
    use the parameters from before the local update ``u``.

    The leaders are chosen among a worker and those it receives from: ``b`` has the lowest loss, and ``d`` the
    most incoming edges. Before ``step()``, set ``gossip(optimizer).loss`` to the loss of each worker of this
    process (``[W]``). A worker whose loss is missing or not finite never leads.

    Args:
        best: strength of the pull towards the lowest loss, 0 or more.
        degree: strength of the pull towards the highest degree, 0 or more.
    """
    for name, value in (("best", best), ("degree", degree)):
        if not 0 <= value < inf:
            raise out_of_range_error(name, value, "0 or more", "0.1 is the default, 0 turns the pull off")
    strength = best + degree

    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        before = state["before"]
        sent = x
        workers = round.workers
        if strength and not round.is_idle:
            if "everybody" not in state.scratch:
                state.scratch["everybody"] = Round.from_averaging_groups([range(workers)], workers)
            losses = yield Send(state.scratch["everybody"], _pack_losses_for_all_reduce(x, workers, state))
            ranks = [loss if isfinite(loss) else inf for loss in losses[0].tolist()]
            pull = _build_round_from_best_neighbours(
                _find_lowest_score_neighbours(round, ranks),
                _find_highest_degree_neighbours(round, state),
                best / strength,
            )
            if not pull.is_idle:
                leader_params = yield Send(pull, before, into=get_scratch_buffer(state, "there", x))
                sent = add_scaled_(
                    get_scratch_buffer(state, "sent", x).copy_(x),
                    leader_params.sub_(before),
                    state.local.rate,
                    strength,
                )
        averaged: Tensor = yield Send(round, sent, into=x)
        before.copy_(averaged)
        return averaged

    check = combine_plan_checks(require_order("atc"))
    return Averaging(
        exchange, make_zero_state_initializer(copy_parameters=True), check, informed=True, delays=False
    )


def _pack_losses_for_all_reduce(x: Tensor, num_workers: int, state: State) -> Tensor:
    """Return the payload that shares all workers' losses in one All-Reduce: a row for each local worker, with
    its loss in the column of its index and zeros elsewhere.
    """
    here = state.local.workers
    loss = state.local.loss
    payload: Tensor = state.scratch.setdefault(
        "losses", x.new_zeros((len(here), num_workers), dtype=torch.float32)
    )
    if loss is None:
        _warn_missing_loss()
        loss = torch.full((len(here),), torch.nan)
    if loss.numel() != len(here):
        raise SettingsError(
            f"gossip(optimizer).loss holds {loss.numel()} values",
            f"expected one loss for each of the {len(here)} workers of this process",
            "set it to a tensor of that length before step()",
        )
    payload.zero_()
    payload[range(len(here)), here] = loss.detach().flatten().to(payload)
    return payload


@cache
def _warn_missing_loss() -> None:
    logger.warning(
        "al_dsgd was given no loss, so it cannot pull towards the best worker; set gossip(optimizer).loss to "
        "the losses of this process's workers before each step"
    )


def _find_lowest_score_neighbours(round: Round, scores: Sequence[float]) -> list[int]:
    """Return, for each worker, the neighbour with the lowest score (such as the loss), or the worker itself
    if no neighbour's is lower.
    """
    best: dict[int, int] = {}  # a row object shared by a group is scanned once
    leaders = []
    for i, row in enumerate(round.rows):
        if id(row) not in best:
            best[id(row)] = min((j for j, _ in row), key=lambda j: (scores[j], j))
        leader = best[id(row)]
        leaders.append(leader if scores[leader] < scores[i] else i)
    return leaders


def _find_highest_degree_neighbours(round: Round, state: State) -> list[int]:
    """Return, for each worker, its neighbour with the most incoming edges, or the worker itself if none has
    more.
    """
    cached = state.scratch.get("connected")
    if cached is None or cached[0] is not round:
        degrees = [-float(sum(j != i for j, _ in row)) for i, row in enumerate(round.rows)]
        cached = state.scratch["connected"] = round, _find_lowest_score_neighbours(round, degrees)
    leaders: list[int] = cached[1]
    return leaders


def _build_round_from_best_neighbours(
    loss_leaders: Sequence[int], degree_leaders: Sequence[int], loss_leader_weight: float
) -> Round:
    """Return the round in which each worker receives a mix of two neighbours' parameters:
    ``loss_leader_weight`` from the one with the lowest loss, and the rest from the one with the highest
    degree.
    """
    rows: list[Row] = []
    for b, d in zip(loss_leaders, degree_leaders, strict=True):
        weights = {b: loss_leader_weight} if b != d else {b: 1.0}
        weights.setdefault(d, 1.0 - loss_leader_weight)
        rows.append(tuple(sorted((j, weight) for j, weight in weights.items() if weight)))
    return Round(tuple(rows))
