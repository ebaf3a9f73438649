"""Present ZeRO to the rest of the package as one torch optimizer of the model's parameters."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable
from contextlib import AbstractContextManager
from itertools import count
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from hf_decentral.features.export.zero_format import COUNTERS, LOSS_SCALE
from hf_decentral.features.sharded.deepspeed.partition import FlatBuffer, Partition, Shard
from hf_decentral.features.sharded.deepspeed.weights import (
    MasterSlices,
    encode_shard,
    find_saved_shard,
    make_layout_error,
)
from hf_decentral.job.checkpoint.shards import ENGINE_KEY, FLAT_STATE_KEY, SHARD, State
from hf_decentral.sync.gossip.clipping import shares_estimates
from hf_decentral.sync.gossip.registry import find_gossip_handle
from hf_decentral.sync.replicas.parameters import get_params
from hf_decentral.sync.transport import messages
from hf_decentral.utils.log import warn_once


class ZeroOptimizer(Optimizer):
    """Runs step hooks once around ZeRO's step, which calls the script's optimizer once for each buffer.

    Its ``state_dict()`` has an entry for each parameter, as an unsharded optimizer's has. So checkpoints
    can average and export the moments, and load them on other processes.

    Attributes:
        flat_optimizer: the script's optimizer, which updates ZeRO's flat buffers.
        local_slices: this process's rows of the master weights.
        before_step: runs when the node's gradients are complete, before any step hook.
        average_gradients: runs next, under gradient compression.
        is_in_step: whether a training pass has begun since the last update. A loss may then gather
            parameters, and needs this node's.
    """

    def __init__(self, engine: Any, partition: Partition, slices: MasterSlices) -> None:
        self.engine = engine
        self._zero = engine.optimizer
        self.partition = partition
        self._buffers = partition.buffers
        self._slices = slices
        self.flat_optimizer: Optimizer = self._zero.optimizer
        self.before_step: Callable[[], None] | None = None
        self.average_gradients: Callable[[], None] | None = None
        super().__init__([shard.param for shard, _ in partition.list_masters()], {})
        self._follow_param_groups()
        self.flat_optimizer.register_load_state_dict_post_hook(lambda _: self._follow_param_groups())
        self.local_slices = slices.list_slices(get_params(self))
        slices.attach(self)
        self._update = self._zero.step
        self._zero.step = self._step_with_hooks
        self._clipping_correction: Tensor | None = None  # of this step
        self.flat_optimizer.register_step_pre_hook(self._clip_by_shared_norm)
        self.is_in_step = False
        if engine.zero_optimization_partition_weights():
            for module in engine.module.modules():  # a fused loss calls the backbone, and not the engine
                module.register_forward_pre_hook(self._note_pass)

    def _note_pass(self, module: nn.Module, _: Any) -> None:
        if module.training and torch.is_grad_enabled():
            self.is_in_step = True

    def _list_buffers(self, group: int) -> list[FlatBuffer]:
        return [buffer for buffer in self._buffers if buffer.group == group]

    def _follow_param_groups(self) -> None:
        """Build param groups that list the model's parameters, with the flat optimizer's hyperparameters.

        Those are not copied, so a scheduler's changes show in both optimizers.
        """
        self.param_groups = []
        for k, group in enumerate(self.flat_optimizer.param_groups):
            params = [shard.param for buffer in self._list_buffers(k) for shard in buffer.shards]
            self.param_groups.append(cast(State, ChainMap({"params": params}, group)))

    def attach_slices(self) -> None:
        """Make gossip exchange the master weights, also after an earlier gossip has detached them."""
        self._slices.attach(self)

    def _step_with_hooks(self, closure: None = None) -> None:
        with self._slices.watch_step():
            if self.before_step:
                self.before_step()
            if self.average_gradients:
                self.average_gradients()
            self.step()
        self.is_in_step = False
        if find_gossip_handle(self) is not None:
            self._slices.record_masters()

    def step(self, closure: Any = None) -> Any:
        """Take ZeRO's step. A gossiping node whose gradients overflow still averages, and stays in step."""
        self._clipping_correction = None
        self._update()
        if self._zero.overflow and find_gossip_handle(self) is not None:
            self._slices.copy_to_model()
            self.engine.skipped_steps += 1
            self._zero.overflow = False  # or only this node's schedule would wait

    def _clip_by_shared_norm(self, flat_optimizer: Optimizer, *_: Any) -> None:
        """Rescale a buffer that ZeRO has clipped by this node's norm, for the estimated norm of all nodes."""
        handle = find_gossip_handle(self)
        max_norm = self._zero.clip_grad
        if handle is None or not shares_estimates(handle) or max_norm <= 0:
            return
        if self._clipping_correction is None:
            norm = torch.as_tensor(self._zero._global_grad_norm)
            shared_norm = handle.recent_steps.estimate_shared_norm(norm, handle.workers, step=handle.step)
            self._clipping_correction = norm.clamp(min=max_norm) / shared_norm.clamp(min=max_norm)
        for buffer in get_params(flat_optimizer):
            if buffer.grad is not None:
                buffer.grad.mul_(self._clipping_correction.to(buffer.device))

    def edit_master_weights(self) -> AbstractContextManager[None]:
        """Return a context whose changes to the master weights reach the model. Collective in the node."""
        return self._slices.edit_between_steps()

    def view_flat_state(self) -> State:
        """Return the flat optimizer's state and groups. Between two steps, ZeRO-3 leaves those empty."""
        groups = [
            group | {"params": [buffer.weights for buffer in self._list_buffers(k)]}
            for k, group in enumerate(self.flat_optimizer.param_groups)
        ]
        return {"state": self.flat_optimizer.state, "param_groups": groups}

    # ---- checkpoints ----

    def state_dict(self) -> State:
        """Return this process's shards of the moments, the loss scale, and what state hooks add."""
        indices = count()
        groups = [
            {**group, "params": [next(indices) for _ in group["params"]]} for group in self.param_groups
        ]
        state: State = {"state": {}, "param_groups": groups, ENGINE_KEY: self._read_engine_state()}
        entries = [self.flat_optimizer.state.get(buffer.weights, {}) for buffer in self._buffers]
        if all(map(_is_elementwise, self._buffers, entries)):
            split = (entry for shards in map(_split_entry, self._buffers, entries) for entry in shards)
            state["state"] = {index: entry for index, entry in enumerate(split) if entry}
        else:  # as for 8-bit moments, whose blocks ignore the parameters' borders
            state[FLAT_STATE_KEY] = {"parts": self._describe_shards(), "entries": entries}
        for hook in self._optimizer_state_dict_post_hooks.values():
            state = hook(self, state) or state
        return state

    def gather_state_dict(self, state: State, is_receiver: bool) -> State:
        """Return a ``state_dict()`` unsharded; only a receiver gets moments. Collective in the node."""
        group = self.engine.data_parallel_group
        if any(messages.gather(bool(state.pop(FLAT_STATE_KEY, None)), group)):
            warn_once(
                "Checkpoints lack this optimizer's moments, which need `--save_workers true` under ZeRO."
            )
            state["state"] = {}
        shards = [shard for buffer in self._buffers for shard in buffer.shards]
        for index, entry in state["state"].items():
            for name in [name for name, value in entry.items() if isinstance(value, dict)]:
                values = entry[name][SHARD]
                shard = shards[index]
                full = values.new_zeros(entry[name]["shape"], device=self.engine.device)
                full.view(-1)[shard.start : shard.start + shard.size] = values
                dist.all_reduce(full, group=group)
                entry[name] = full.cpu() if is_receiver else None
        return state

    def load_state_dict(self, state_dict: State) -> None:
        """Load this process's own state, or its shard of an unsharded optimizer's."""
        # The hooks may convert the moments, which takes less memory for one parameter at a time.
        is_flat = FLAT_STATE_KEY in state_dict
        state = self._select_local_state(state_dict)
        state = self._flatten_state(state) if is_flat else state
        for hook in self._optimizer_load_state_dict_pre_hooks.values():
            state = hook(self, state) or state
        state = state if is_flat else self._flatten_state(state)
        # Between two steps, ZeRO-3 leaves its optimizer's groups empty.
        before = [group["params"] for group in self.flat_optimizer.param_groups]
        for k, group in enumerate(self.flat_optimizer.param_groups):
            group["params"] = [buffer.weights for buffer in self._list_buffers(k)]
        self.flat_optimizer.load_state_dict({key: state[key] for key in ("state", "param_groups")})
        for group, params in zip(self.flat_optimizer.param_groups, before, strict=True):
            group["params"] = params
        if saved := state.get(ENGINE_KEY):
            self._load_engine_state(saved)

    def _select_local_state(self, state: State) -> State:
        """Return an optimizer state with flat views of this process's shard of each moment."""
        saved = [group for group in state["param_groups"] if group["params"]]  # as DeepSpeed does
        if [len(group["params"]) for group in saved] != [len(group["params"]) for group in self.param_groups]:
            raise make_layout_error("the optimizer's param groups")
        indices = (index for group in saved for index in group["params"])
        pairs = zip(indices, (shard for buffer in self._buffers for shard in buffer.shards), strict=True)
        entries = {index: _select_entry(shard, state["state"].get(index) or {}) for index, shard in pairs}
        return state | {"state": {k: entry for k, entry in entries.items() if entry}, "param_groups": saved}

    def _flatten_state(self, state: State) -> State:
        """Convert a local state with an entry for each parameter to one for each of ZeRO's buffers."""
        saved = state["param_groups"]
        entries = (state["state"].get(index) for group in saved for index in group["params"])
        joined = [_join_entries(buffer, [next(entries) for _ in buffer.shards]) for buffer in self._buffers]
        indices = count()
        groups = [
            group | {"params": [next(indices) for _ in self._list_buffers(k)]}
            for k, group in enumerate(saved)
        ]
        if unsplit := state.get(FLAT_STATE_KEY):
            if unsplit.get("parts") != self._describe_shards():
                raise make_layout_error("the optimizer's moments")
            joined = unsplit["entries"]
        flat = {index: entry for index, entry in enumerate(joined) if entry}
        return state | {"state": flat, "param_groups": groups}

    def _describe_shards(self) -> list[list[tuple[int, int, int]]]:
        """Return which elements of the parameters each of this process's buffers holds."""
        return [
            [(shard.start, shard.size, shard.offset) for shard in buffer.shards] for buffer in self._buffers
        ]

    def _read_engine_state(self) -> State:
        engine = self.engine
        scaler = vars(self._zero.loss_scaler)
        return {
            "counters": {name: getattr(engine, name) for name in COUNTERS},
            "loss_scale": {name: scaler[name] for name in LOSS_SCALE} if scaler["dynamic"] else {},
            "scheduler": engine.lr_scheduler and engine.lr_scheduler.state_dict(),
        }

    def _load_engine_state(self, saved: State) -> None:
        vars(self.engine).update(saved["counters"])
        if self._zero.loss_scaler.dynamic:
            vars(self._zero.loss_scaler).update(saved["loss_scale"])
        if saved["scheduler"] and self.engine.lr_scheduler:
            self.engine.lr_scheduler.load_state_dict(saved["scheduler"])


def _is_moment(value: Any) -> bool:
    return isinstance(value, Tensor) and value.dim() > 0


def _is_elementwise(buffer: FlatBuffer, entry: State) -> bool:
    return all(value.shape == buffer.weights.shape for value in filter(_is_moment, entry.values()))


def _split_entry(buffer: FlatBuffer, entry: State) -> list[State]:
    """Split a flat buffer's optimizer state into one entry for each of its parameters."""
    return [
        {name: encode_shard(shard, shard.view_in(x)) if _is_moment(x) else x for name, x in entry.items()}
        for shard in buffer.shards
    ]


def _select_entry(shard: Shard, entry: State) -> State:
    local = dict(entry)
    for name, saved in entry.items():
        if name != "step" and isinstance(saved, Tensor | dict):
            if (values := find_saved_shard(shard, saved)) is not None:
                local[name] = values
            elif _is_moment(saved):
                raise make_layout_error(f"the optimizer's {name}")
    return local


def _join_entries(buffer: FlatBuffer, entries: list[State | None]) -> State:
    """Return a buffer's optimizer state, given that of each parameter; an unused one may have none."""
    joined: State = {}
    for shard, entry in zip(buffer.shards, entries, strict=True):
        for name, saved in (entry or {}).items():
            if name == "step" or not _is_moment(saved):
                joined[name] = saved.clone() if isinstance(saved, Tensor) else saved
                continue
            if name not in joined:
                joined[name] = torch.zeros_like(buffer.weights)
            shard.view_in(joined[name]).copy_(saved)
    return joined
