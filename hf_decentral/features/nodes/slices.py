"""Give gossip one process's rows of a DDP model, and give all processes of the node the result."""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch._C import _distributed_c10d as c10d
from torch.optim import Optimizer

from hf_decentral.features.nodes.moments import SlicedMoments
from hf_decentral.features.nodes.node_copy import copy_to_host
from hf_decentral.features.nodes.peer_memory import open_peer_memory
from hf_decentral.features.nodes.rows import RowDivision
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.gossip.bucket import split_into_buckets
from hf_decentral.sync.gossip.slices import ROWS, WeightSlices, drop_averaging_state
from hf_decentral.sync.replicas.parameters import get_params, get_trainable_params
from hf_decentral.sync.transport import Transport
from hf_decentral.sync.transport.nodes import Node
from hf_decentral.utils.log import warn_once

_BROADCAST_BYTES = 1 << 25  # of small tensors that share a message


class DDPSlices(WeightSlices):
    """The rows of one optimizer's parameters that this process sends for its node.

    Args:
        replica_transport: joins all processes of the run.
        slices_moments: whether each process updates only its rows. Otherwise all take the same full step.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        node: Node,
        replica_transport: Transport,
        slices_moments: bool,
    ) -> None:
        sizes = list(map(len, node.all_ranks))
        self.replica_transport = replica_transport
        self.worker_shares = [size / sum(sizes) for size in sizes]
        self.restores_slices = len(node.ranks) > 1
        self._optimizer = optimizer
        self._node = node
        self._division = RowDivision(min(sizes), len(node.ranks), node.local_rank)
        self._is_step_sliced = False
        peers = open_peer_memory(node) if slices_moments else None
        self._moments = SlicedMoments(optimizer, self._division, node, peers) if peers else None

    @property
    def moments(self) -> SlicedMoments | None:
        """The optimizer's sliced state; None if each process has all of it."""
        return self._moments if self._moments and self._moments.is_sliced else None

    @property
    def updates_slices(self) -> bool:  # type: ignore[override]
        """Whether the optimizer's next step works on the slices."""
        return self.moments is not None

    def detach(self, optimizer: Optimizer) -> None:
        """Give an optimizer that stops gossiping its full moments back. Collective inside the node."""
        super().detach(optimizer)
        if self._moments is not None:
            self._moments.remove()

    # ---- which tensors are sent ----

    def list_slices(self, params: list[Tensor]) -> list[Tensor]:
        """Return this process's rows of each parameter; one that gossip has never sent is not sliced."""
        self.refresh_from_model()
        entries = map(self._division.find, params)
        return [entry.local if entry else p for p, entry in zip(params, entries, strict=True)]

    def list_model_params(self, slices: list[Tensor]) -> list[Tensor]:
        """Return the parameter of each slice."""
        entries = map(self._division.find, slices)
        return [entry.full if entry else rows for rows, entry in zip(slices, entries, strict=True)]

    def view_slice(self, param: Tensor, values: Tensor) -> Tensor:
        """Return this process's rows of a tensor that has a parameter's shape."""
        entry = self._division.find(param)
        return entry.view_rows(values) if entry else values

    def refresh_from_model(self) -> None:
        """Update the slices of parameters that were added, resized or moved to other memory."""
        self._division.update(get_trainable_params(self._optimizer))

    def list_rows(self, local_rank: int) -> list[Tensor]:
        """Return views of the weights that one process of the node sends."""
        slices = [entry.slices[local_rank] for entry in self._division]
        return [rows for rows in slices if rows.numel()]

    # ---- from the slices to the model ----

    @torch.no_grad()
    def copy_to_model(self) -> None:
        """Send this process's rows to the others of the node, and receive theirs."""
        self.refresh_from_model()
        if len(self._node.ranks) > 1:
            for local_rank in range(len(self._node.ranks)):
                rows = self.list_rows(local_rank)
                if rows:
                    c10d._broadcast_coalesced(self._node.group, rows, _BROADCAST_BYTES, local_rank)

    @contextmanager
    def restore_model_on_exit(self) -> Iterator[None]:
        """Return a context that keeps the weights in the host's memory, and puts them back at its end."""
        self.refresh_from_model()
        params = [entry.full for entry in self._division] if len(self._node.ranks) > 1 else []
        kept = copy_to_host(params, self._node.group) if params else []
        try:
            yield
        finally:
            for p, values in zip(params, kept, strict=True):
                if p.shape == values.shape:
                    p.data.copy_(values)

    def wait_for_shard_group(self) -> None:
        """Wait for the node's other processes. On a GPU, the CUDA stream waits and the host does not."""
        device = get_params(self._optimizer)[0].device
        self._node.add_up(torch.zeros(1, device=device), device)

    def assign_gradients_to_slices(self) -> None:
        """Give each slice its rows of the gradient."""
        self.refresh_from_model()
        self._is_step_sliced = self.updates_slices
        self._division.slice_gradients()

    def copy_averages_to_unsliced_params(self, has_averaged: bool) -> None:
        """Give an optimizer that updates full parameters the averages of all rows."""
        if has_averaged and self.moments is None:
            self.copy_to_model()

    def copy_changed_slices_to_model(self, has_averaged: bool, unchanged: Container[Tensor] = ()) -> None:
        """Drop the slices' gradients, and exchange the changed rows among the node's processes."""
        for entry in self._division:
            entry.local.grad = None
        if has_averaged or self._is_step_sliced:
            self.copy_to_model()

    # ---- checkpoints ----

    def state_dict(self) -> dict[str, Any]:
        """Return the range of rows that this process sends of each parameter."""
        self.refresh_from_model()
        return {ROWS: [list(entry.local_range) for entry in self._division]}

    def drop_state_saved_for_other_slices(self, state: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return what this process can use of a saved gossip state. Collective inside the node."""
        if all(self._node.gather(state.get(ROWS) == self.state_dict()[ROWS])):
            return state
        if ROWS not in state and is_stream(state.get("averaging", "")) and any(state.get("states") or ()):
            return {**state, "states": [self._slice_stream(state["states"][0])]}
        return drop_averaging_state(state)

    def _slice_stream(self, stream: Mapping[str, Any]) -> dict[str, Any]:
        """Return this process's rows of a state of streamed gossip that has the full shared model.

        The fragments in flight are left out. Their content is sent at its next turn.
        """
        buckets = split_into_buckets(get_trainable_params(self._optimizer), 1, float("inf"))
        tied = [same for bucket in buckets for same in bucket]
        if [[z.shape] for z in stream["values"]] != [[p.shape for p in same] for same in tied]:
            warn_once(
                "The loaded stream's shared model has other parameters than this run trains, so gossip "
                "starts again from the loaded weights. To keep it, freeze the same parameters as at the save."
            )
            return {}
        entries = filter(None, (self._division.find(same[0]) for same in tied))
        values = [entry.view_rows(z).clone() for entry, z in zip(entries, stream["values"], strict=True)]
        share = sum(map(torch.numel, values)) / sum(map(torch.numel, stream["values"]))
        of_other_rows: dict[str, Any] = {"sent": {}, "local": {}, "residuals": {}}
        return {**stream, "values": values, "progress": share * stream["progress"], **of_other_rows}
