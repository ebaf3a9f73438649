"""Let each process of a node keep Adam's moments, and take its step, only for the rows that it sends.

The optimizer holds the slices only while its ``step`` computes. Everything else, such as clipping, a
scheduler or a script's hook, sees the model's parameters.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from operator import attrgetter
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch._compile import _disable_dynamo
from torch.optim import Adam, AdamW, Optimizer

from hf_decentral.errors import CheckpointError
from hf_decentral.sync.gossip.ddp_node.rows import RowDivision, SlicedParameter
from hf_decentral.sync.replicas.deferred import APPLIES_AVERAGES
from hf_decentral.sync.replicas.parameters import get_params, get_trainable_params
from hf_decentral.sync.replicas.step_listeners import add_step_listener
from hf_decentral.sync.transport.nodes import Node
from hf_decentral.utils.log import warn_once
from hf_decentral.utils.patching import temporarily_set_attributes

SLICED = "hf_decentral_rows"
"""The key under which an optimizer's state lists its rows, if it has only some."""
_STEP = "step"  # the only entry of a parameter's state that has no rows

Moments = dict[int, dict[str, Tensor]]
"""The state of each parameter, by its place in the optimizer."""


def is_elementwise(optimizer: Optimizer) -> bool:
    """Return whether an optimizer is known to update each element by itself, as Adam and AccumAdam do."""
    return type(optimizer) in (Adam, AdamW) or getattr(type(optimizer).step, APPLIES_AVERAGES, False)


class SlicedMoments:
    """Makes one optimizer update only this process's rows."""

    def __init__(self, optimizer: Optimizer, division: RowDivision, node: Node) -> None:
        self._optimizer, self._division, self._node = optimizer, division, node
        self._whole: Moments | None = None
        self._is_saving = False
        self._set_state(self._slice_moments(self.get_local()))
        self._enter = optimizer.register_step_pre_hook(self._use_slices)
        self._leave = optimizer.register_step_post_hook(self._use_parameters)
        self._hooks = [
            self._enter,
            self._leave,
            optimizer.register_state_dict_post_hook(self._complete_saved_state),
            optimizer.register_load_state_dict_pre_hook(self._slice_loaded_state),
        ]
        add_step_listener(self)

    def remove(self) -> None:
        """Make the optimizer update whole parameters again. Collective inside the node."""
        self._set_state(join_moments(self._gather_parts(receives=True)))
        while self._hooks:
            self._hooks.pop().remove()

    def _iterate_sliced(self) -> Iterator[tuple[int, SlicedParameter]]:
        self._division.update(get_trainable_params(self._optimizer))
        for index, p in enumerate(get_params(self._optimizer)):
            if (entry := self._division.find(p)) is not None:
                yield index, entry

    def get_local(self) -> Moments:
        """Return the moments of this process's rows."""
        self._use_parameters()  # after an error inside the step
        state = self._optimizer.state
        return {k: state[entry.whole] for k, entry in self._iterate_sliced() if state.get(entry.whole)}

    def _set_state(self, moments: Moments) -> None:
        for index, entry in self._iterate_sliced():
            p, values = entry.whole, moments.get(index, {})
            self._optimizer.state.pop(p, None)
            for name, x in values.items():
                self._optimizer.state[p][name] = x if name == _STEP else x.to(p.device)

    # ---- a step ----

    def before_optimizer_step(self, optimizer: Optimizer) -> None:
        """Reorder the step hooks so that ours run right around the update, and no other sees the slices."""
        if optimizer is self._optimizer and self._hooks:
            optimizer._optimizer_step_pre_hooks.move_to_end(self._enter.id)  # type: ignore[attr-defined]
            optimizer._optimizer_step_post_hooks.move_to_end(self._leave.id, last=False)  # type: ignore[attr-defined]

    @_disable_dynamo
    def _use_slices(self, *_: Any) -> None:
        self._division.slice_gradients()  # a hook may have replaced them
        self._replace_params(attrgetter("local"))

    @_disable_dynamo
    def _use_parameters(self, *_: Any) -> None:
        self._replace_params(attrgetter("whole"))

    def _replace_params(self, choose: Callable[[SlicedParameter], Tensor]) -> None:
        state = self._optimizer.state
        for group in self._optimizer.param_groups:
            for place, old in enumerate(group["params"]):
                if (entry := self._division.find(old)) is not None and (new := choose(entry)) is not old:
                    group["params"][place] = new
                    if old in state:
                        state[new] = state.pop(old)

    # ---- checkpoints ----

    @contextmanager
    def gather(self) -> Iterator[None]:
        """Return a context in which the node's first process saves whole moments. Collective in the node."""
        is_first = self._node.place == 0
        parts = self._gather_parts(receives=is_first)
        with self.use_whole(join_moments(parts) if is_first else None):
            yield

    @contextmanager
    def use_whole(self, moments: Moments | None) -> Iterator[None]:
        """Return a context in which ``state_dict()`` has these moments; None if another rank saves them."""
        with temporarily_set_attributes(self, _whole=moments, _is_saving=True):
            yield

    def _gather_parts(self, receives: bool) -> list[Moments]:
        """Return each process's moments on the CPU, one tensor at a time, so that no GPU holds all."""
        local, entries = self.get_local(), dict(self._iterate_sliced())
        outline = {k: (list(state), state[_STEP].cpu(), state[_STEP].is_cpu) for k, state in local.items()}
        parts: list[Moments] = []
        for place, held in enumerate(self._node.gather(outline)):
            parts.append(part := {})
            for index, (names, step, is_step_on_cpu) in held.items():
                like = entries[index].slices[place]
                part[index] = {_STEP: step if is_step_on_cpu else step.to(like.device)}
                for name in (name for name in names if name != _STEP):
                    is_sender = place == self._node.place
                    moment = (
                        local[index][name].to(like).contiguous() if is_sender else like.new_empty(like.shape)
                    )
                    dist.broadcast(moment, self._node.ranks[place], self._node.group)
                    if receives:  # a fused optimizer needs the parameter's memory layout
                        part[index][name] = torch.empty_like(like, device="cpu").copy_(moment)
        return parts

    def _list_ranges(self) -> list[list[int]]:
        return [list(entry.local_range) for _, entry in self._iterate_sliced()]

    def _complete_saved_state(self, _: Optimizer, saved: dict[str, Any]) -> dict[str, Any]:
        if self._whole is not None:
            return saved | {"state": dict(sorted((saved["state"] | self._whole).items()))}
        if saved["state"] and not self._is_saving:
            warn_once(
                "optimizer.state_dict() has only this process's slice of its node's moments. The Trainer's "
                "checkpoints have them whole. To keep whole moments on each GPU, set gossip_between=gpus."
            )
        return saved | {SLICED: self._list_ranges()}

    def _slice_loaded_state(self, _: Optimizer, saved: dict[str, Any]) -> dict[str, Any]:
        if SLICED not in saved:
            return saved | {"state": self._slice_moments(saved["state"])}
        if any(self._node.gather(saved[SLICED] != self._list_ranges())):
            raise CheckpointError(
                "the optimizer's state has only another process's slice of the moments",
                "expected whole moments, or those that this process has saved on the same nodes",
                "resume from a checkpoint of the Trainer, or save and load one file for each process",
            )
        return saved

    def _slice_moments(self, whole: Moments) -> Moments:
        sliced = dict(whole)
        for index, entry in self._iterate_sliced():
            state = sliced.pop(index, None)
            if state and entry.local.numel():
                # Copies, since a view would keep the whole tensor alive.
                sliced[index] = {n: x if n == _STEP else entry.view_rows(x).clone() for n, x in state.items()}
        return sliced


def join_moments(parts: Sequence[Moments]) -> Moments:
    """Return whole moments, given those of each process of a node in their order."""
    whole: Moments = {}
    for index in sorted(set().union(*parts)):
        first, *others = (part[index] for part in parts if index in part)
        whole[index] = {
            name: x if name == _STEP or not others else torch.cat([x, *(other[name] for other in others)])
            for name, x in first.items()
        }
    return whole
