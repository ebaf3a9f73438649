"""Give gossip and checkpoints ZeRO's master weights, and keep the model's own weights equal to them."""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from hf_decentral.errors import CheckpointError
from hf_decentral.features.sharded.deepspeed.config import make_zero_refusal
from hf_decentral.features.sharded.deepspeed.partition import Partition, Shard, find_stored_shard
from hf_decentral.job.checkpoint import shards
from hf_decentral.job.checkpoint.shards import State
from hf_decentral.job.checkpoint.snapshot import ModelWeights, gather_tensors
from hf_decentral.sync.gossip.registry import list_gossip_handles
from hf_decentral.sync.gossip.slices import WeightSlices
from hf_decentral.sync.replicas.checks import Describe
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.sync.replicas.handshake import SettingRows
from hf_decentral.sync.replicas.parameters import get_full_shape, mark_as_sharded
from hf_decentral.sync.transport import Transport, messages


class MasterSlices(WeightSlices):
    """Views of this process's master weights, as rows. Creating them is collective inside the node."""

    are_views = False

    def __init__(self, partition: Partition, node: Any) -> None:
        self._partition = partition
        self._rows: dict[Tensor, list[Tensor]] = {
            shard.param: [
                mark_as_sharded(nn.Parameter(view)) for view in shard.split_into_rows(master).values()
            ]
            for shard, master in partition.list_masters()
        }
        self._addresses = self._list_addresses()
        self._is_in_step = False
        self._model_checksums: list[int] | None = None  # None once the model has got the masters
        self._norms_after_step: Tensor | None = None
        if not all(messages.gather(any(self._rows.values()), node)):
            count = sum(get_full_shape(p).numel() for p in self._rows)
            raise make_zero_refusal(
                "too few trained weights",
                f"ZeRO gives one of a node's {node.size()} processes none of the {count} trained elements",
            )

    def list_slices(self, params: list[Tensor]) -> list[Tensor]:
        """Return this process's rows of some parameters."""
        return [rows for p in params for rows in self._rows[p]]

    def list_model_params(self, slices: list[Tensor]) -> list[Tensor]:
        """Return all parameters that ZeRO trains."""
        return list(self._rows)

    def describe_exchanged_params(self, slices: list[Tensor], get_name: Describe) -> SettingRows:
        """Return the full shapes of the parameters, since a node's processes hold different slices."""
        return tuple(
            (f"the shape of {get_name(p)}", f"{list(get_full_shape(p))} of {p.dtype}") for p in self._rows
        )

    def master_weights_differ_across_workers(self, transport: Transport) -> bool:
        """Return whether the nodes' master weights differ. Collective."""
        local = [compute_tensor_checksum(master) for _, master in self._partition.list_masters()]
        return any(transport.gather_in_shard_group(any(other != local for other in transport.gather(local))))

    @contextmanager
    def watch_step(self) -> Iterator[None]:
        """Return the context of ZeRO's step, which overwrites whatever the script has put in the model."""
        self._is_in_step = True
        self._model_checksums = None
        self._norms_after_step = None
        try:
            self.refresh_from_model()
            with self._partition.gather_after_step():
                yield
        finally:
            self._is_in_step = False

    def record_masters(self) -> None:
        """Let gossip notice an edit of the master weights from now until the next step."""
        self._norms_after_step = self._compute_norms()

    def _compute_norms(self) -> Tensor:
        """Return the norm of each slice. Unlike checksums, they take few kernels, and no host waits."""
        slices = [rows.data for own in self._rows.values() for rows in own]
        return torch.stack(torch._foreach_norm(slices, 1))

    def _find_edited_masters(self) -> set[Tensor]:
        """Return the parameters whose master weights have another norm than after the last step."""
        if self._norms_after_step is None:
            return set()
        is_same = torch.isclose(self._compute_norms(), self._norms_after_step, 0, 0, equal_nan=True)
        owners = [param for param, own in self._rows.items() for _ in own]
        return {param for param, same in zip(owners, is_same.tolist(), strict=True) if not same}

    def refresh_from_model(self) -> None:
        """Point the slices at ZeRO's buffers again, if those have moved.

        Outside a step, also copy the script's edits of the model into the master weights.
        """
        self._follow_buffers()
        if not self._is_in_step:
            self._take_up_edits()

    def _follow_buffers(self) -> None:
        if self._addresses != self._list_addresses():  # as after engine.offload_states()
            self._addresses = self._list_addresses()
            self._norms_after_step = None  # another device rounds them otherwise
            for shard, master in self._partition.list_masters():
                views = shard.split_into_rows(master).values()
                for rows, view in zip(self._rows[shard.param], views, strict=True):
                    rows.data = view

    def _take_up_edits(self) -> None:
        """Copy the script's edits of the model to the master weights, so :meth:`copy_to_model` keeps them."""
        before = self._model_checksums
        self._model_checksums = self._compute_model_checksums()
        edited = self._find_edited_masters() if before is None else set()
        for k, (shard, master) in enumerate(self._partition.list_masters()):
            if shard.param in edited:
                continue  # the masters decide the next step, as in the stock job
            if before is None or before[k] != self._model_checksums[k]:
                in_model = shard.view_in_model().to(master.device)
                master.copy_(torch.where(in_model == master.to(in_model.dtype), master, in_model))

    @contextmanager
    def edit_between_steps(self) -> Iterator[None]:
        """Return a context whose changes to the master weights reach the model. Collective inside the node.

        Where the script has edited the model or the masters, the two stay apart until ZeRO's next step, as
        in the stock job. This may run in every step, so it avoids checksums, which make the host wait.
        """
        self._follow_buffers()
        pairs = [(shard.view_in_model(), master) for shard, master in self._partition.list_masters()]
        unedited = [in_model == master.to(in_model) for in_model, master in pairs]
        yield
        with torch.inference_mode(False), torch.no_grad():
            for (in_model, master), is_unedited in zip(pairs, unedited, strict=True):
                torch.where(is_unedited, master.to(in_model), in_model, out=in_model)
            self._partition.copy_masters_to_model(unchanged=self._rows)
        self._model_checksums = None

    def copy_to_model(self) -> None:
        """Give the model the master weights. Collective inside the node."""
        with torch.inference_mode(False), torch.no_grad():
            self._partition.copy_masters_to_model()
        if not self._is_in_step:
            self._model_checksums = self._compute_model_checksums()

    @contextmanager
    def restore_model_on_exit(self) -> Iterator[None]:
        """Return a context that gives the model its present weights back, without communicating."""
        self.refresh_from_model()
        restore_model = self._partition.back_up_model()
        try:
            yield
        finally:
            with torch.inference_mode(False), torch.no_grad():
                restore_model()
            self._model_checksums = self._compute_model_checksums()

    def copy_changed_slices_to_model(self, has_averaged: bool, unchanged: Container[Tensor] = ()) -> None:
        """Copy those master weights to the model again that gossip has changed since ZeRO's step."""
        if has_averaged:
            skipped = {p for p, slices in self._rows.items() if all(rows in unchanged for rows in slices)}
            self._partition.copy_masters_to_model(skipped)

    def _list_addresses(self) -> list[int]:
        return [buffer.weights.data_ptr() for buffer in self._partition.buffers]

    def _compute_model_checksums(self) -> list[int]:
        return [compute_tensor_checksum(shard.view_in_model()) for shard, _ in self._partition.list_masters()]


def encode_shard(shard: Shard, values: Tensor) -> State:
    """Return a shard's weights or moments encoded for a checkpoint, with its offset in the parameter."""
    return shards.encode_shard(values, get_full_shape(shard.param), shard.start)


def find_saved_shard(shard: Shard, saved: Any) -> Tensor | None:
    """Return a shard's values from a full tensor or a saved shard; None if that has other elements."""
    if type(saved) is Tensor and saved.shape == (shard.size,):  # selected already
        return saved
    return shards.find_range(saved, get_full_shape(shard.param), shard.start, shard.size)


def make_layout_error(subject: str) -> CheckpointError:
    """Return the error for a saved tensor that lacks this process's shard."""
    return CheckpointError(
        f"the checkpoint has {subject} in another shape or in other slices than this run",
        "expected the same model and, on the same processes, the same ZeRO stage",
        "resume with the config that saved it, or from the result of `hf-decentral export CHECKPOINT NEW`",
    )


def _gather_partitioned(tensor: Tensor) -> Tensor:
    import deepspeed

    with deepspeed.zero.GatheredParameters(tensor):
        return tensor.detach()


class ZeroWeights(ModelWeights):
    """Reads and writes one engine's weights for checkpoints.

    Attributes:
        trained: the optimizer's partition and slices; None if the engine only evaluates.
    """

    def __init__(self, model: nn.Module, node: Any) -> None:
        super().__init__(model)
        self._node = node
        self.trained: tuple[Partition, MasterSlices] | None = None

    def _find_stored(self) -> dict[str, tuple[Shard, Tensor]]:
        """Return the shard and the values of each sharded parameter, under all of its names."""
        masters = self.trained[0].list_masters() if self.trained else []
        stored = {shard.param: (shard, master) for shard, master in masters}
        for p in self._model.parameters():
            if p not in stored and hasattr(p, "ds_tensor"):
                shard = find_stored_shard(p)
                stored[p] = shard, shard.view_in_model()
        state = self._model.state_dict(keep_vars=True)
        return {name: stored[p] for name, p in state.items() if torch.is_tensor(p) and p in stored}

    def get_local_state(self) -> State:
        """Return the model's state, with this process's shards in place of the sharded parameters."""
        shards = {name: encode_shard(*stored) for name, stored in self._find_stored().items()}
        return self._model.state_dict() | shards

    def gather_state(self, is_receiver: bool, names: Collection[str] | None) -> State:
        """Return the full weights on the CPU. Under ZeRO-3 that is collective, and only for receivers."""
        is_receiver = is_receiver or not any(hasattr(p, "ds_tensor") for p in self._model.parameters())
        return gather_tensors(self._read_state(names, keep_vars=True), is_receiver, _gather_partitioned)

    def select_local_state(self, items: Iterable[tuple[str, Any]]) -> State:
        """Return a state with only this process's shards of the sharded parameters."""
        stored = self._find_stored()
        state = {}
        for name, full in items:
            values = find_saved_shard(stored[name][0], full) if name in stored else None
            state[name] = full if values is None else values.clone()
        return state

    def load_weights_kept_outside_model(self, state: State) -> set[str]:
        """Load the sharded parameters of a state, and return all their names. Collective inside the node."""
        stored = self._find_stored()
        saved = {
            name: find_saved_shard(shard, state[name]) for name, (shard, _) in stored.items() if name in state
        }
        found = {name: values for name, values in saved.items() if values is not None}
        if unfit := max(messages.gather(min(saved.keys() - found.keys(), default=""), self._node)):
            raise make_layout_error(repr(unfit))
        loaded = {id(stored[name][0].param) for name in found}
        handles = [handle for handle in list_gossip_handles() if handle.averages_any_of(loaded)]
        for handle in handles:
            handle.exchange.record_checksums_before_load()
        for name, values in found.items():
            stored[name][1].copy_(values)
        for handle in handles:
            handle.exchange.protect_loaded_weights_from_overwrite()
        if self.trained:
            self.trained[1].copy_to_model()
        return {name for name, (shard, _) in stored.items() if id(shard.param) in loaded}
