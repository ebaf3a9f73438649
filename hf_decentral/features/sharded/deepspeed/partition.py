"""Find this process's shard of each parameter in ZeRO's flat buffers. Only this module knows their layout.

Stages 1 and 2 join a param group's parameters and cut the result, so most belong to a single process.
Stage 3 cuts every parameter. Neither cuts at the end of a row.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import accumulate, filterfalse
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hf_decentral.features.nodes.node_copy import copy_to_host
from hf_decentral.sync.replicas.parameters import get_full_shape
from hf_decentral.sync.replicas.partitioned import is_gathered


class Shard(NamedTuple):
    """The consecutive elements of a parameter that this process updates; there may be none.

    Attributes:
        start: where they begin in the flattened parameter.
        offset: where they begin in ZeRO's flat buffer.
    """

    param: Any
    start: int
    size: int
    offset: int = 0

    def view_in(self, flat: Tensor) -> Tensor:
        """Return a view of this shard in a flat buffer of master weights, gradients or moments."""
        return flat.data[self.offset : self.offset + self.size]

    def view_in_model(self) -> Tensor:
        """Return a view of this shard in the weights that the model computes with."""
        is_partitioned = hasattr(self.param, "ds_tensor")
        values: Tensor = self.param.ds_tensor if is_partitioned else self.param.data.view(-1)[self.start :]
        return values.data[: self.size]

    def split_into_rows(self, values: Tensor) -> dict[str, Tensor]:
        """Split this shard's flat values into views of its full rows and of a partial row at each end.

        The keys are suffixes for the parameter's name.
        The codecs scale and factorize matrices, and would send a flat tensor almost uncompressed.
        """
        row_shape = get_full_shape(self.param)[1:]
        width = max(1, math.prod(row_shape))
        head = min(-self.start % width, self.size)
        rows, tail = divmod(self.size - head, width)
        first, full, last = values.split_with_sizes([head, rows * width, tail])
        views = {".head": first, "": full.view(rows, *row_shape), ".tail": last}
        return {suffix: view for suffix, view in views.items() if view.numel()}


class FlatBuffer(NamedTuple):
    """A tensor of master weights that ZeRO's optimizer updates, with its param group and its shards."""

    weights: Tensor
    group: int
    shards: list[Shard]


def find_stored_shard(param: Any, offset: int = 0) -> Shard:
    """Return this process's shard of a ZeRO-3 parameter, without the padding."""
    padded = param.partition_numel()
    start = min(param.ds_process_group.rank() * padded, param.ds_numel)
    return Shard(param, start, min(padded, param.ds_numel - start), offset)


def _find_overlap(param: Tensor, owned: Tensor) -> Shard:
    """Return a parameter's shard in ``owned``, this process's range of the buffer that both are views of.

    ZeRO's own table of these shards has the wrong order with ``round_robin_gradients``.
    """
    position = (param.data_ptr() - owned.data_ptr()) // param.itemsize
    first = max(position, 0)
    end = min(position + param.numel(), len(owned))
    return Shard(param, first - position, end - first, first) if first < end else Shard(param, 0, 0)


class Partition:
    """This process's share of one ZeRO optimizer.

    Attributes:
        buffers: its master weights, in the order of the param groups.
    """

    def __init__(self, engine: Any) -> None:
        zero = self._zero = engine.optimizer
        self._is_stage_3 = engine.zero_optimization_stage() == 3
        self._is_offloaded = zero.offload_optimizer if self._is_stage_3 else zero.cpu_offload
        self._device = engine.device
        self._persistent = list(zero.persistent_parameters) if self._is_stage_3 else []
        self.buffers: list[FlatBuffer] = []
        if self._is_stage_3:
            for k, params in enumerate(zero.fp16_groups):
                offsets = accumulate((p.partition_numel() for p in params), initial=0)
                shards = list(map(find_stored_shard, params, offsets))
                weights = zero.fp32_partitioned_groups_flat[k]
                self.buffers.append(FlatBuffer(weights, zero.sub_group_to_group_id[k], shards))
        else:
            for k, params in enumerate(zero.bit16_groups):
                owned = zero.parallel_partitioned_bit16_groups[k][zero.dp_process_group.rank()]
                shards = [_find_overlap(p, owned) for p in params]
                self.buffers.append(FlatBuffer(zero.single_partition_of_fp32_groups[k], k, shards))

    def list_masters(self) -> list[tuple[Shard, Tensor]]:
        """Return the shard of every trained parameter, with its master weights."""
        return [(shard, shard.view_in(buffer.weights)) for buffer in self.buffers for shard in buffer.shards]

    @contextmanager
    def gather_after_step(self) -> Iterator[None]:
        """Return the context of ZeRO's step, which then leaves gathering the small parameters to its end.

        ZeRO-3's own gather waits for all of the GPU's streams, and so for the messages between the nodes.
        """
        listed = self._zero.persistent_parameters if self._is_stage_3 else []
        listed.clear()
        try:
            yield
        finally:
            listed.extend(self._persistent)
        self._gather_persistent_parameters()

    def _gather_persistent_parameters(self) -> None:
        from deepspeed import comm

        by_dtype = defaultdict(list)
        for p in filterfalse(is_gathered, self._persistent):
            by_dtype[p.ds_tensor.dtype].append(p)
        for params in by_dtype.values():
            group = params[0].ds_process_group
            shards = [p.ds_tensor.data.to(self._device) for p in params]
            local = torch.cat(shards)
            gathered = local.new_empty(group.size(), len(local))
            comm.allgather_fn(gathered.view(-1), local, group=group)
            for p, full in zip(params, torch.split(gathered, list(map(len, shards)), 1), strict=True):
                p.data = full.flatten()[: p.ds_numel].clone().view(p.ds_shape)
                p.ds_status = type(p.ds_status).AVAILABLE
        if self._is_stage_3 and self._device.type != "cpu":
            # The next pass gathers the other parameters on a stream that does not wait for this one.
            torch.accelerator.current_stream().synchronize()

    def copy_masters_to_model(self, unchanged: Container[Tensor] = ()) -> None:
        """Give the model the master weights of all processes. Collective inside the node.

        Args:
            unchanged: parameters of which the model already has this process's shard.
        """
        from deepspeed.runtime.utils import all_gather_dp_groups

        self._copy_masters_to_stored_shards(unchanged)
        if self._is_stage_3:
            self._gather_persistent_parameters()
            return
        zero = self._zero
        all_gather_dp_groups(
            zero.bit16_groups_flat,
            zero.parallel_partitioned_bit16_groups,
            zero.real_dp_process_group,
            zero.nccl_start_alignment_factor,
            zero.allgather_bucket_size,
        )

    def _copy_masters_to_stored_shards(self, unchanged: Container[Tensor] = ()) -> None:
        if self._is_stage_3:
            self._zero.checkpoint_event_prologue()  # frees the gathered parameters, which would be stale
        for shard, master in self.list_masters():
            if shard.param not in unchanged:
                shard.view_in_model().copy_(master)

    def back_up_model(self) -> Callable[[], None]:
        """Copy the weights that come from other processes; return a function that restores the model.

        That function does not communicate. Call it when the master weights have their present values again.
        """
        if self._is_stage_3:
            gathered = [(p, p.data, p.ds_status) for p in self._persistent if is_gathered(p)]
            return partial(self._restore_partitioned_model, gathered)
        kept = copy_to_host(self._zero.bit16_groups_flat, self._zero.dp_process_group)
        return partial(self._restore_full_model, kept)

    def _restore_partitioned_model(self, gathered: list[tuple[Any, Tensor, Any]]) -> None:
        self._copy_masters_to_stored_shards()
        for p, values, status in gathered:  # a model may read these small parameters outside their layers
            p.data = values
            p.ds_status = status

    def _restore_full_model(self, kept: list[Tensor]) -> None:
        for flat, values in zip(self._zero.bit16_groups_flat, kept, strict=True):
            flat.data.copy_(values)

    def list_gradients(self) -> list[tuple[Shard, Tensor]]:
        """Return each shard that has elements, with the node's gradient. Call it just before ZeRO's step."""
        if self._is_offloaded and torch.accelerator.is_available():
            torch.accelerator.synchronize()  # ZeRO copies them to the host without waiting
        found = []
        for k, buffer in enumerate(self.buffers):
            shards = [shard for shard in buffer.shards if shard.size]
            chunks = [] if self._is_offloaded else self._zero.averaged_gradients[k]
            flat = buffer.weights.grad if self._is_offloaded else getattr(chunks, "flat_partition", None)
            if flat is not None:
                found += [(shard, shard.view_in(flat)) for shard in shards]
                continue
            by_offset = dict(zip(accumulate(map(torch.numel, chunks), initial=0), chunks, strict=False))
            found += [(shard, by_offset[shard.offset].data.view(-1)[: shard.size]) for shard in shards]
        return found

    def record_changed_gradients(self, gradients: list[tuple[Shard, Tensor]]) -> None:
        """Recompute ZeRO's norms of offloaded gradients, after the nodes have averaged those gradients.

        ZeRO clips by these norms, which it took before offloading.
        """
        if not self._is_offloaded:
            return
        for shard, gradient in gradients:
            norm = torch.linalg.vector_norm(gradient, dtype=torch.float64)
            self._zero.norm_for_param_grads[self._zero.get_param_id(shard.param)] = norm
