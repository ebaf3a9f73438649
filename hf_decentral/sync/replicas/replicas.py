"""Detect replicas that should be equal but have drifted, from a small fingerprint of each parameter.

Drift that a checkpoint finds is repaired in the next step, so that saving on a signal sends no weights. The
check at the end of a Trainer's run only warns, except with a lighthouse. Parameters that DDP ignores are
left out, and nothing is checked under ``join_uneven_inputs``.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hf_decentral.sync.replicas.parameters import to_local

logger = logging.getLogger(__name__)
_EARLY_CHECKS = (10, 50, 100)
_CHECK_EVERY = 200
_SLICES_PER_FINGERPRINT = 8
# Unequal hardware rounds differently. Up to this share of a tensor's norm, replicas count as equal.
_TOLERANCE = 1e-5
_NOT_FINITE = 1e30


class ReplicaDrift(NamedTuple):
    """The result of a comparison that found replicas whose weights differ from the first replica's.

    Attributes:
        replicas: the indices of the replicas that differ by more than rounding.
        names: the names of the parameters that differ at all.
        worst: the name of the parameter that differs most.
        distance: that parameter's estimated difference, relative to its norm.
    """

    replicas: list[int]
    names: list[str]
    worst: str
    distance: float


def is_replica_check_due(step: int) -> bool:
    """Return whether to compare the replicas' weights in this step: periodically, and a few times early on to
    catch a wrong setup.
    """
    return step in _EARLY_CHECKS or (step > 0 and step % _CHECK_EVERY == 0)


@torch.no_grad()
def compute_param_fingerprints(params: Iterable[Tensor]) -> Tensor:
    """Return a small fingerprint of each parameter for comparing replicas: its norm and the sums of equal
    slices of it, as ``[parameters, 1 + slices]`` on the CPU.
    """
    rows = []
    for p in map(to_local, params):
        parts = (
            (torch.view_as_real(p) if p.is_complex() else p).reshape(-1).tensor_split(_SLICES_PER_FINGERPRINT)
        )
        norms = torch.stack([torch.linalg.vector_norm(part, dtype=torch.float64) for part in parts])
        rows.append(torch.stack([norms.norm(), *(part.sum(dtype=torch.float64) for part in parts)]))
    if not rows:
        return torch.zeros(0, 1 + _SLICES_PER_FINGERPRINT, dtype=torch.float64, device="cpu")
    # The rows are stacked first, so that the host waits for the device only once.
    stacked = torch.stack([row.to(rows[0].device) for row in rows]).cpu()
    return stacked.nan_to_num_(_NOT_FINITE, _NOT_FINITE, -_NOT_FINITE)


def find_replica_drift(params: Mapping[str, Tensor], fingerprints: Sequence[Tensor]) -> ReplicaDrift | None:
    """Return which replicas and parameters differ from the first replica, judged by each replica's parameter
    fingerprints; None if all agree up to rounding.
    """
    every = torch.stack(list(fingerprints))  # [replicas, parameters, 1 + parts]
    norms = every[:, :, 0].amax(0).clamp_(min=torch.finfo(every.dtype).tiny)
    distances = (every - every[0]).norm(dim=2) / norms
    tolerances = every.new_tensor([max(_TOLERANCE, torch.finfo(p.dtype).eps / 16) for p in params.values()])
    replicas = (distances > tolerances).any(1).nonzero().flatten().tolist()
    if not replicas:
        return None
    largest = dict(zip(params, distances.amax(0).tolist(), strict=True))
    worst = max(largest, key=largest.__getitem__)
    return ReplicaDrift(replicas, [name for name in largest if largest[name] > 0], worst, largest[worst])


def find_drifted_ranks(params: Iterable[Tensor], shard: int, gather: Callable[[Any], list[Any]]) -> list[int]:
    """Return the ranks whose parameters differ from those of the first rank with that shard. Collective."""
    named = {str(index): p for index, p in enumerate(params)}
    fingerprints = compute_param_fingerprints(named.values())
    digests = gather((shard, zlib.crc32(fingerprints.numpy().tobytes())))
    # Usually all ranks with the same shard have the same digest, and no second message is needed.
    if len(set(digests)) == len(dict(digests)):
        return []
    gathered = gather((shard, fingerprints))
    first_by_shard = dict(reversed(gathered))
    return [
        rank
        for rank, (its_shard, its_fingerprints) in enumerate(gathered)
        if find_replica_drift(named, [first_by_shard[its_shard], its_fingerprints])
    ]


def warn_replicas_resynchronized(
    drift: ReplicaDrift, step: int, drifted_replicas: str, source_replica: str, has_equal_states: bool = False
) -> None:
    """Warn that some replicas' weights had drifted apart, naming them and the replica whose weights replaced
    theirs.
    """
    logger.warning(
        "Step %d: the weights of %s differed from those of %s, and were replaced by them (%d parameters; "
        "most %r, by %.1e of its norm). Unequal hardware can cause this. Otherwise look for what only some "
        "workers do: skip a step, change weights or gradients, use another learning rate or loss scale.%s",
        *(step, drifted_replicas, source_replica, len(drift.names), drift.worst, drift.distance),
        "" if has_equal_states else " The optimizers' states may still differ, so this can recur.",
    )
