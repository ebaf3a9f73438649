"""How many bytes the workers send in a round."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean

from hf_decentral.rounds import Round
from hf_decentral.topology.base import Topology
from hf_decentral.topology.shards import Shards, find_sharded_rounds


def count_sent(
    round: Round, coded: bool = False, shards: Mapping[int, Shards] | None = None
) -> tuple[float, ...]:
    """What each worker sends, in multiples of the parameters' bytes.

    A worker among ``shards``, with ``m`` on its host, sends ``(m - 1) / m`` in each of its two exchanges
    inside the host, and ``1 / m`` to the other host if there is one. A mean over ``q >= 3`` workers is one
    ring all-reduce, ``2 (q - 1) / q``; everything else travels whole to each worker that hears it. So does
    everything that is ``coded``: codes cannot be summed on the way.
    """
    groups = {worker: len(group) for group in round.groups or () for worker in group}
    if coded and round.groups is not None:  # listing who hears whom takes long in large groups
        return tuple(groups.get(i, 1) - 1.0 for i in range(round.workers))
    if coded:
        return tuple(float(len(round.receivers(i))) for i in range(round.workers))
    return tuple(_sent(round, i, groups.get(i, 0), (shards or {}).get(i)) for i in range(round.workers))


def count_mean_sent(topology: Topology, rounds: Sequence[Round], coded: bool = False) -> float:
    """What :func:`count_sent` counts, as the mean over all workers and over some rounds of a topology."""
    shards = find_sharded_rounds(topology)
    return fmean(
        fmean(count_sent(round, coded, shards.get(round.key) if shards else None)) for round in rounds
    )


def _sent(round: Round, worker: int, group: int, shards: Shards | None) -> float:
    if shards is not None:
        size = len(shards.inside)
        return (2 * (size - 1) + (1 if shards.across else 0)) / size
    return 2 * (group - 1) / group if group > 2 else float(len(round.receivers(worker)))
