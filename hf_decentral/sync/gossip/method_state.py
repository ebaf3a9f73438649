"""Keep an averaging method's state for each bucket, and detect loaded weights that outdate it."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Sequence
from functools import cache
from typing import Any

import torch
from torch import Tensor

from hf_decentral.errors import checkpoint_mismatch_error
from hf_decentral.sync.codecs.base import SMALL_BUCKET_BYTES
from hf_decentral.sync.gossip.averaging import State
from hf_decentral.sync.gossip.averaging.base import GossipPlan, make_complex_parameters_error
from hf_decentral.sync.gossip.averaging.vectors import get_state_dtype
from hf_decentral.sync.gossip.bucket import Bucket, ParameterBuckets
from hf_decentral.sync.replicas.parameters import to_local
from hf_decentral.sync.transport.pinned import PinnedTensor, has_free_host_memory
from hf_decentral.topology.traffic import count_mean_model_copies_sent
from hf_decentral.utils.log import format_with_unit

logger = logging.getLogger(__name__)


class PerBucketAveragingStates:
    """Holds what an averaging method keeps between steps (a :class:`State`) for each parameter bucket of one
    optimizer.

    Args:
        plan: the gossip settings, with the averaging method and the topology.
        workers: the indices of the workers in this process.
    """

    def __init__(self, plan: GossipPlan, workers: tuple[int, ...]) -> None:
        self._plan = plan
        self._workers = workers
        self.states: list[State] = []
        self._missing = False
        # Asked once for a size: torch caches pinned memory, so that of a dropped state still looks used.
        self._can_offload = cache(_check_memory_for_offloading)

    @property
    def is_missing_from_checkpoint(self) -> bool:
        """Whether the loaded checkpoint had no averaging state, so that the workers must average their
        weights before new state is created.
        """
        return self._missing and not self.stateless

    @property
    def stateless(self) -> bool:
        """Whether none of the averaging methods in use keeps state between steps."""
        return all(plan.method.prepare is None for plan in (self._plan, *self._plan.others.values()))

    def clear(self) -> None:
        """Drop the averaging state of all buckets."""
        self.states = []
        self._missing = False

    def create_or_check_loaded_states(self, buckets: ParameterBuckets) -> None:
        """Create each bucket's averaging state, or validate a loaded one. Creating it needs equal weights on
        all workers.

        Raises:
            MismatchError: the loaded state belongs to other parameters or to another topology.
            SettingsError: the parameters are complex, and the method needs real ones.
        """
        plans = [self._plan.get_plan_for_parameter_override(bucket.rule) for bucket in buckets]
        if any(
            plan.method.needs_real_parameters and b.dtype.is_complex
            for plan, b in zip(plans, buckets, strict=True)
        ):
            raise make_complex_parameters_error()
        if self.stateless:
            self.states = [State() for _ in buckets]
            return
        loaded = any(self.states)
        if loaded and len(self.states) != len(buckets):
            raise checkpoint_mismatch_error(f"{len(self.states)} buckets", f"{len(buckets)}")
        if not loaded:
            self.states = [State() for _ in buckets]
        self._choose_offloaded_states(plans, buckets)
        for plan, bucket, state in zip(plans, buckets, self.states, strict=True):
            if plan.method.prepare is None:
                continue
            state.local.workers = self._workers
            bucket.copy_from_params()
            x = bucket.x
            known = set(state)
            state.update(
                {
                    name: _move_state_to_bucket_device(x, item)
                    for name, item in state.items()
                    if isinstance(item, Tensor)
                }
            )
            plan.method.prepare(x, plan.topology.list_repeating_rounds() or (), bucket.layout, state)
            if loaded and known and set(state) != known:  # diverged workers cannot start new state
                raise checkpoint_mismatch_error("another topology", f"topology {plan.topology.name!r}")
        if not self._workers[0]:
            for rule in {bucket.rule for bucket in buckets}:
                pairs = zip(buckets, self.states, strict=True)
                _warn_if_compression_sends_more(
                    self._plan.get_plan_for_parameter_override(rule),
                    [pair for pair in pairs if pair[0].rule == rule],
                )

    def _choose_offloaded_states(self, plans: Sequence[GossipPlan], buckets: ParameterBuckets) -> None:
        """Mark the averaging states to keep in pinned host memory instead of on the GPU, if they fit there.

        A simulation's states stay on the GPU.
        """
        chosen = []
        nbytes = 0
        for plan, bucket, state in zip(plans, buckets, self.states, strict=True):
            if plan.method.offloads and bucket.x.device.type == "cuda" and len(self._workers) == 1:
                chosen.append(state)
                # A pair for each round, its copy for a checkpoint, and the spare pair.
                vectors = 4 * count_stateful_rounds(plan) + 2
                nbytes += vectors * bucket.x.numel() * get_state_dtype(bucket.x).itemsize
        for state in chosen:
            state.is_offloaded = self._can_offload(nbytes)

    def reset(self, buckets: ParameterBuckets) -> None:
        """Recreate each bucket's averaging state; call it after the workers' weights were made equal."""
        self.clear()
        self.create_or_check_loaded_states(buckets)

    def state_dict(self) -> list[dict[str, Any]]:
        """Return the averaging method's state of each parameter bucket, for a checkpoint."""
        return [
            {name: x.copy_to_cpu() if isinstance(x, PinnedTensor) else x for name, x in state.items()}
            for state in self.states
        ]

    def load_state_dict(self, states: list[dict[str, Any]] | None) -> None:
        """Restore each parameter bucket's averaging state from a checkpoint; pass None if the checkpoint has
        none.
        """
        self._missing = states is None
        states = states or []
        self.states = [
            State({name: item.clone() if isinstance(item, Tensor) else item for name, item in items.items()})
            for items in states
        ]


def count_stateful_rounds(plan: GossipPlan) -> int:
    """Return for how many rounds a method such as CHOCO keeps state; 0 if the rounds do not repeat."""
    return len({own.fingerprint for own in plan.topology.list_repeating_rounds() or () if not own.is_idle})


def _check_memory_for_offloading(nbytes: int) -> bool:
    if not (fits := has_free_host_memory(nbytes)):
        logger.warning(
            "Compressed gossip keeps its copies of the weights on the GPU, since this machine does not have "
            "%s of free memory for each process. If they do not fit there, use averaging 'int8'.",
            format_with_unit(nbytes, "B"),
        )
    return fits


def _warn_if_compression_sends_more(plan: GossipPlan, buckets: Sequence[tuple[Bucket, State]]) -> None:
    """Warn if compressed gossip would send more bytes per round than uncompressed averaging."""
    message = plan.method.message
    parameter_bytes = sum(bucket.x[0].nbytes for bucket, _ in buckets)
    active = plan.topology.list_active_rounds()
    if message is None or parameter_bytes < SMALL_BUCKET_BYTES or not active:
        return
    message_bytes = sum(message(bucket.x, state) for bucket, state in buckets)
    compressed = message_bytes * count_mean_model_copies_sent(plan.topology, active, compressed=True)
    plain = parameter_bytes * count_mean_model_copies_sent(plan.topology, active)
    if compressed > plain:
        _log_compression_overhead(plan.averaging, plan.topology.name, compressed / 1e6, plain / 1e6)


@cache
def _log_compression_overhead(
    averaging: str, topology: str, compressed_mb: float, uncompressed_mb: float
) -> None:
    logger.warning(
        "averaging %r with topology %r sends %.3g MB per worker and round, where 'plain' would send %.3g MB: "
        "compressed messages cannot be summed in transit, so a worker sends one to each neighbour. Use "
        "averaging 'plain', or a topology with fewer neighbours, such as 'one_peer_exponential'.",
        averaging,
        topology,
        compressed_mb,
        uncompressed_mb,
    )


def _move_state_to_bucket_device(flat_params: Tensor, tensor: Tensor) -> Tensor:
    """Move a loaded tensor of averaging state to the device of ``flat_params``, its bucket's flat parameters,
    after checking that their shapes fit.
    """
    directions = tensor.dim() == 3 and len(tensor) == len(flat_params)  # the method checks their other axes
    if (
        not directions
        and tensor.shape != flat_params.shape
        and tensor.shape != (len(flat_params), flat_params.shape[1] + 1)
    ):
        raise checkpoint_mismatch_error(
            f"a bucket of {list(tensor.shape)}", f"one of {list(flat_params.shape)}"
        )
    return tensor.to(flat_params.device)


class LoadStateDictDetector:
    """Detects whether ``model.load_state_dict`` has replaced the weights between two steps.

    It compares checksums, so weights that are swapped out and back count as unchanged.

    Args:
        restored: when resuming from a checkpoint, the saved result of :meth:`find_replaced_buckets`. Weights
            loaded before the next step are then taken as part of the resume, not as a replacement.
    """

    def __init__(self, restored: list[int] | None = None) -> None:
        self._restored = restored
        self._before: list[tuple[Bucket, int]] = []

    def record_checksums(self, buckets: Sequence[Bucket]) -> None:
        """Record a checksum of each parameter bucket before ``model.load_state_dict``, to detect afterwards
        which ones it changed.
        """
        if self._restored is None and not self._before:
            self._before = [(bucket, _compute_checksum(bucket)) for bucket in buckets]

    def find_replaced_buckets(self) -> list[int]:
        """Return the indices of the buckets whose weights ``model.load_state_dict`` has changed since their
        checksums were recorded.
        """
        return self._restored or [
            k for k, (b, before) in enumerate(self._before) if _compute_checksum(b) != before
        ]


def _compute_checksum(bucket: Bucket) -> int:
    total = 0
    for same in bucket.tied:
        values = to_local(same[0]).detach().cpu().contiguous().view(-1)
        if values.numel():
            total = zlib.crc32(values.view(torch.uint8).numpy().data, total)
    return total
