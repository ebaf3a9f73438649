"""Keep an averaging method's state for each bucket, and detect loaded weights that outdate it."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import cache
from typing import Any

from torch import Tensor

from hf_decentral.errors import checkpoint_mismatch_error
from hf_decentral.sync.codecs.base import SMALL_BUCKET_BYTES
from hf_decentral.sync.gossip.averaging import State
from hf_decentral.sync.gossip.averaging.base import GossipPlan
from hf_decentral.sync.gossip.averaging.vectors import get_state_dtype
from hf_decentral.sync.gossip.bucket import Bucket, ParameterBuckets
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.sync.transport.pinned import PinnedTensor, has_free_host_memory
from hf_decentral.topology.traffic import count_mean_model_copies_sent
from hf_decentral.utils.log import format_with_unit, warn_once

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
        self._checkpoint_lacked_states = False
        # Each size is checked once: torch caches pinned memory, so that of a dropped state still looks used.
        self._can_offload = cache(_check_memory_for_offloading)

    @property
    def is_missing_from_checkpoint(self) -> bool:
        """Whether the loaded checkpoint had no averaging state, so that the workers must average their
        weights before new state is created.
        """
        return self._checkpoint_lacked_states and not self.stateless

    @property
    def stateless(self) -> bool:
        """Whether none of the averaging methods in use keeps state between steps."""
        return all(plan.method.prepare is None for plan in (self._plan, *self._plan.others.values()))

    def clear(self) -> None:
        """Drop the averaging state of all buckets."""
        self.states = []
        self._checkpoint_lacked_states = False

    def create_or_check_loaded_states(self, buckets: ParameterBuckets) -> None:
        """Create each bucket's averaging state, or validate a loaded one. Creating it needs equal weights on
        all workers.

        Raises:
            MismatchError: the loaded state belongs to other parameters or to another topology.
        """
        if self.stateless:
            self.states = [State() for _ in buckets]
            return

        is_loaded = any(self.states)
        if is_loaded and len(self.states) != len(buckets):
            raise checkpoint_mismatch_error(f"{len(self.states)} buckets", f"{len(buckets)}")
        if not is_loaded:
            self.states = [State() for _ in buckets]

        plans = [self._plan.get_plan_for_averaging_rule(bucket.rule) for bucket in buckets]
        self._choose_offloaded_states(plans, buckets)
        for plan, bucket, state in zip(plans, buckets, self.states, strict=True):
            self._prepare_state(plan, bucket, state)

        if self._workers[0] == 0:
            for rule in {bucket.rule for bucket in buckets}:
                pairs = zip(buckets, self.states, strict=True)
                pairs_of_rule = [(bucket, state) for bucket, state in pairs if bucket.rule == rule]
                _warn_if_compression_sends_more(self._plan.get_plan_for_averaging_rule(rule), pairs_of_rule)

    def _prepare_state(self, plan: GossipPlan, bucket: Bucket, state: State) -> None:
        """Let the averaging method fill a bucket's empty state, or check a loaded one."""
        if plan.method.prepare is None:
            return
        state.local.workers = self._workers
        bucket.copy_params_to_send_buffer()

        loaded_keys = set(state)
        workers, elements = bucket.flat_copy.shape
        for name, item in list(state.items()):
            if not isinstance(item, Tensor):
                continue
            # A state with three axes holds low-rank directions, whose other axes the method checks itself.
            holds_directions = item.dim() == 3 and len(item) == workers
            if not holds_directions and item.shape not in ((workers, elements), (workers, elements + 1)):
                saved = f"a bucket of {list(item.shape)}"
                raise checkpoint_mismatch_error(saved, f"one of {[workers, elements]}")
            state[name] = item.to(bucket.flat_copy.device)

        plan.method.prepare(
            bucket.flat_copy, plan.topology.list_repeating_rounds() or (), bucket.layout, state
        )
        # New entries need equal weights on all workers, which a resumed run does not have.
        if loaded_keys and set(state) != loaded_keys:
            raise checkpoint_mismatch_error("another topology", f"topology {plan.topology.name!r}")

    def _choose_offloaded_states(self, plans: Sequence[GossipPlan], buckets: ParameterBuckets) -> None:
        """Mark the averaging states to keep in pinned host memory instead of on the GPU, if they fit there.

        A simulation's states stay on the GPU.
        """
        chosen = []
        nbytes = 0
        for plan, bucket, state in zip(plans, buckets, self.states, strict=True):
            if plan.method.offloads and bucket.flat_copy.device.type == "cuda" and len(self._workers) == 1:
                chosen.append(state)
                rounds = plan.topology.list_repeating_rounds() or ()
                active = {round.fingerprint for round in rounds if not round.is_idle}
                # Each round has two vectors, which a checkpoint copies. Two more are scratch space.
                vectors = 4 * len(active) + 2
                nbytes += vectors * bucket.flat_copy.numel() * get_state_dtype(bucket.flat_copy).itemsize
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
        self._checkpoint_lacked_states = states is None
        states = states or []
        self.states = [
            State({name: item.clone() if isinstance(item, Tensor) else item for name, item in items.items()})
            for items in states
        ]


def _check_memory_for_offloading(nbytes: int) -> bool:
    fits = has_free_host_memory(nbytes)
    if not fits:
        logger.warning(
            "Compressed gossip keeps its copies of the weights on the GPU, since this machine does not have "
            "%s of free memory for each process. If they do not fit there, use averaging 'int8'.",
            format_with_unit(nbytes, "B"),
        )
    return fits


def _warn_if_compression_sends_more(plan: GossipPlan, buckets: Sequence[tuple[Bucket, State]]) -> None:
    """Warn if compressed gossip would send more bytes per round than uncompressed averaging."""
    count_message_bytes = plan.method.message
    parameter_bytes = sum(bucket.flat_copy[0].nbytes for bucket, _ in buckets)
    active_rounds = plan.topology.list_active_rounds()
    if count_message_bytes is None or parameter_bytes < SMALL_BUCKET_BYTES or not active_rounds:
        return
    message_bytes = sum(count_message_bytes(bucket.flat_copy, state) for bucket, state in buckets)
    compressed = message_bytes * count_mean_model_copies_sent(plan.topology, active_rounds, compressed=True)
    plain = parameter_bytes * count_mean_model_copies_sent(plan.topology, active_rounds)
    if compressed > plain:
        warn_once(
            f"averaging {plan.averaging!r} with topology {plan.topology.name!r} sends {compressed / 1e6:.3g} "
            f"MB per worker and round, where 'plain' would send {plain / 1e6:.3g} MB: compressed messages "
            "cannot be summed in transit, so a worker sends one to each neighbour. Use averaging 'plain', or "
            "a topology with fewer neighbours, such as 'one_peer_exponential'."
        )


class LoadStateDictDetector:
    """Detects whether ``model.load_state_dict`` has replaced the weights between two steps.

    It compares checksums, so weights that are swapped out and back count as unchanged.

    Args:
        restored: when resuming from a checkpoint, the saved result of :meth:`find_replaced_buckets`. Weights
            loaded before the next step are then taken as part of the resume, not as a replacement.
    """

    def __init__(self, restored: list[int] | None = None) -> None:
        self._replaced_before_save = restored
        self._checksums_before_load: list[tuple[Bucket, list[int]]] = []

    def record_checksums(self, buckets: Sequence[Bucket]) -> None:
        """Record a checksum of each parameter bucket before ``model.load_state_dict``, to detect afterwards
        which ones it changed.
        """
        if self._replaced_before_save is None and not self._checksums_before_load:
            self._checksums_before_load = [(bucket, _compute_checksums(bucket)) for bucket in buckets]

    def find_replaced_buckets(self) -> list[int]:
        """Return the indices of the buckets whose weights ``model.load_state_dict`` has changed since their
        checksums were recorded.
        """
        if self._replaced_before_save:
            return self._replaced_before_save
        return [
            index
            for index, (bucket, checksums) in enumerate(self._checksums_before_load)
            if _compute_checksums(bucket) != checksums
        ]


def _compute_checksums(bucket: Bucket) -> list[int]:
    return [compute_tensor_checksum(tied[0]) for tied in bucket.tied_groups]
