"""Compute the workers' mean weights, and keep it in the host's memory while no worker's weights change."""

from __future__ import annotations

from collections.abc import Iterable

from torch import Tensor

from hf_decentral.sync.gossip.averaging.base import GossipPlan, plain
from hf_decentral.sync.gossip.bucket import Bucket
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.sync.transport import Transport
from hf_decentral.sync.transport.spare import SpareTransport


class MeanCache:
    """Caches each bucket's mean over the workers.

    An evaluation, a checkpoint and the end of training at the same step then send the weights only once.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._means: dict[Bucket, tuple[list[int], Tensor]] = {}  # with all workers' checksums

    def compute_means(self, buckets: Iterable[Bucket]) -> dict[Bucket, Tensor]:
        """Return each bucket's flat mean on the CPU. Only what has changed is sent again. Collective."""
        # Not version counters: a write through `.data` leaves those as they are.
        local = {bucket: compute_tensor_checksum(bucket.flatten_params()) for bucket in buckets}
        gathered = self._transport.gather([(local[bucket], bucket in self._means) for bucket in local])
        means = {}
        # A spare process of a node gets the first one's checksums, which may be of more buckets.
        is_spare = isinstance(self._transport, SpareTransport)
        for bucket, *states in zip(local, *gathered, strict=not is_spare):
            checksums = [checksum for checksum, _ in states]
            if len(checksums) == self._transport.workers and len(set(checksums)) == 1:
                # All workers are equal, as inside averaged(). Keep the cached mean for after that context.
                means[bucket] = bucket.flatten_params().cpu()
                continue
            if not all(is_kept for _, is_kept in states) or self._means[bucket][0] != checksums:
                self._means[bucket] = checksums, self._transport.average_(bucket.flatten_params()).cpu()
            means[bucket] = self._means[bucket][1]
        return means


def rounds_keep_mean(plan: GossipPlan) -> bool:
    """Return whether the plan's rounds only mix weights, plain or compressed.

    The workers' mean can then be taken without applying the pending round.
    Other methods also train in their rounds, for example with an outer optimizer.
    """
    return all(
        method.works_with_parameter_rules and (method.exchange is plain or method.message is not None)
        for method in (each.method for each in (plan, *plan.others.values()))
    )
