"""How many bytes the workers send in a round."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean

from hf_decentral.rounds import Round
from hf_decentral.topology.base import Topology
from hf_decentral.topology.shards import ShardAssignment, find_sharded_rounds


def count_model_copies_sent(
    round: Round, compressed: bool = False, shards: Mapping[int, ShardAssignment] | None = None
) -> tuple[float, ...]:
    """Return what each worker sends in a round, in multiples of the parameters' bytes.

    By default a worker sends a whole copy to each receiver. A mean over ``q >= 3`` workers is one ring
    All-Reduce instead, which sends ``2 (q - 1) / q``.

    A worker listed in ``shards`` splits the parameters with the ``m`` workers of its host. It sends
    ``(m - 1) / m`` twice inside the host, and ``1 / m`` to the partner host if there is one.

    If ``compressed``, the default always applies, since compressed messages cannot be summed on the way.
    """
    groups = {worker: len(group) for group in round.groups or () for worker in group}
    if compressed and round.groups is not None:  # listing the receivers of large groups is slow
        return tuple(groups.get(i, 1) - 1.0 for i in range(round.workers))
    if compressed:
        return tuple(float(len(round.get_out_neighbours(i))) for i in range(round.workers))
    copies = []
    for i in range(round.workers):
        if shards and i in shards:
            size = len(shards[i].inside)
            copies.append((2 * (size - 1) + (1 if shards[i].across else 0)) / size)
        elif groups.get(i, 0) > 2:
            copies.append(2 * (groups[i] - 1) / groups[i])
        else:
            copies.append(float(len(round.get_out_neighbours(i))))
    return tuple(copies)


def count_mean_model_copies_sent(
    topology: Topology, rounds: Sequence[Round], compressed: bool = False
) -> float:
    """Return what a worker sends per round, in multiples of the parameters' size, averaged over all workers
    and the given rounds of a topology.
    """
    shards = find_sharded_rounds(topology)
    return fmean(
        fmean(count_model_copies_sent(round, compressed, shards.get(round.fingerprint) if shards else None))
        for round in rounds
    )
