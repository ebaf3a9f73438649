"""Let each process of a node keep Adam's moments, and take its step, only for the rows that it sends.

The optimizer holds the slices only while its ``step`` computes. Everything else, such as clipping, a
scheduler or a script's hook, sees the model's parameters.

A script that uses ``optimizer.state`` gets full moments, even on one process alone. After the next update all
processes of that node keep them in full, so that further reads cost nothing.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial, partialmethod
from operator import attrgetter
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch._compile import _disable_dynamo
from torch.optim import Adam, AdamW, Optimizer

from hf_decentral.errors import CheckpointError
from hf_decentral.features.nodes.peer_memory import PeerMemory
from hf_decentral.features.nodes.rows import RowDivision, SlicedParameter
from hf_decentral.sync.replicas.deferred import is_averaging_optimizer
from hf_decentral.sync.replicas.listeners import add_step_listener
from hf_decentral.sync.replicas.parameters import get_params, get_trainable_params
from hf_decentral.sync.transport.nodes import Node
from hf_decentral.sync.transport.pinned import MEMORY_MARGIN, read_spare_gpu_bytes
from hf_decentral.utils.log import print_notice_once
from hf_decentral.utils.patching import temporarily_set_attributes

SLICED = "hf_decentral_rows"
"""The key under which an optimizer's state lists its rows, if it has only some."""
_STEP = "step"  # the only entry of a parameter's state that has no rows

Moments = dict[int, dict[str, Tensor]]
"""The state of each parameter, by its index in the optimizer."""


_USES = (
    "__contains__", "__delitem__", "__eq__", "__getitem__", "__ior__", "__iter__", "__len__", "__ne__",
    "__or__", "__repr__", "__reversed__", "__ror__", "__setitem__", "clear", "copy", "__copy__", "get",
    "items", "keys", "pop", "popitem", "setdefault", "update", "values",
)  # fmt: skip


class LazyState(defaultdict[Tensor, Any]):
    """An ``optimizer.state`` that calls ``fetch`` for its entries when a script first uses it.

    A test of whether it is empty does not count as a use.
    """

    fetch: Callable[[], Mapping[Tensor, Any]] | None = None
    rows: Mapping[Tensor, Any] = {}

    def list_held_values(self) -> list[Any]:
        """Return the entries that this process holds, which are its ``rows`` until the first use."""
        return list((self.rows if self.fetch else self).values())

    def __bool__(self) -> bool:
        return self.fetch is not None or len(self) > 0

    def __reduce__(self) -> tuple[Any, ...]:
        return defaultdict, (dict,), None, None, iter(self.items())

    def _fill_and_call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        if self.fetch is not None:
            super().update(self.fetch())
            self.fetch = None
        return getattr(super(), name)(*args, **kwargs)


for _name in _USES:
    setattr(LazyState, _name, partialmethod(LazyState._fill_and_call, _name))


def is_elementwise(optimizer: Optimizer) -> bool:
    """Return whether an optimizer is known to update each element by itself, as Adam and AccumAdam do."""
    return type(optimizer) in (Adam, AdamW) or is_averaging_optimizer(optimizer)


class SlicedMoments:
    """Makes one optimizer update only this process's rows. Creating it is collective in the node.

    Attributes:
        is_sliced: False once the optimizer has full moments again.
    """

    def __init__(self, optimizer: Optimizer, division: RowDivision, node: Node, peers: PeerMemory) -> None:
        self._optimizer = optimizer
        self._division = division
        self._node = node
        self._peers = peers
        self.is_sliced = True
        self._full: Moments | None = None
        self._is_saving = self._is_updating = self._has_moments = self._was_used = False
        self._lazy = LazyState(dict)
        self._rows: defaultdict[Tensor, Any] = defaultdict(dict)
        self._visible = optimizer.state  # what the script sees, while the optimizer works on the rows
        optimizer.state = self._read_rows()
        self._end_change()
        self._enter = optimizer.register_step_pre_hook(self._use_slices)
        self._leave = optimizer.register_step_post_hook(self._end_change)
        self._hooks = [
            self._enter,
            self._leave,
            optimizer.register_state_dict_pre_hook(self._begin_saved_state),
            optimizer.register_state_dict_post_hook(self._complete_saved_state),
            optimizer.register_load_state_dict_pre_hook(self._slice_loaded_state),
            optimizer.register_load_state_dict_post_hook(self._end_change, prepend=True),
        ]
        add_step_listener(self)

    def remove(self) -> None:
        """Make the optimizer update full parameters again. Collective inside the node."""
        if self.is_sliced:
            self._keep_full_moments(self._read_rows())
        while self._hooks:
            self._hooks.pop().remove()

    def _iterate_sliced(self) -> Iterator[tuple[int, SlicedParameter]]:
        self._division.update(get_trainable_params(self._optimizer))
        for index, p in enumerate(get_params(self._optimizer)):
            entry = self._division.find(p)
            if entry is not None:
                yield index, entry

    def get_local(self) -> Moments:
        """Return the moments of this process's rows."""
        return self._number_moments(self._read_rows())

    def _number_moments(self, state: dict[Tensor, Any]) -> Moments:
        moments = {}
        for index, entry in self._iterate_sliced():
            values = state.get(entry.full, {})
            if _STEP in values:
                moments[index] = {
                    name: x for name, x in values.items() if name == _STEP or _has_rows(name, x, entry.local)
                }
        return moments

    def _read_rows(self) -> defaultdict[Tensor, Any]:
        """Return the optimizer's state for this process's rows, with what the script has changed in it."""
        if self._is_updating:  # after an error inside the step
            self._replace_params(attrgetter("full"))
            self._optimizer.state = self._visible
            self._is_updating = False
        if not self._is_visible_full():
            return self._rows
        params = get_params(self._optimizer)
        state = self._optimizer.state
        sliced = self._slice_moments({k: state[p] for k, p in enumerate(params) if p in state})
        return defaultdict(dict, {params[k]: values for k, values in sliced.items()})

    # ---- a script's use of the state ----

    def _is_visible_full(self) -> bool:
        return self._optimizer.state is not self._lazy or self._lazy.fetch is None

    def _begin_change(self) -> None:
        """Wait until no process is reading the moments, and learn whether any has. Collective in the node."""
        self._was_used = any(self._node.gather(self._has_moments and self._is_visible_full()))
        self._visible = self._optimizer.state

    @_disable_dynamo
    def _end_change(self, *_: Any) -> None:
        """Take the rows from the optimizer after a step or a load, and offer them. Collective in the node."""
        if not self.is_sliced:
            return
        optimizer = self._optimizer
        self._replace_params(attrgetter("full"))
        self._rows = optimizer.state
        self._is_updating = False
        if self._was_used:
            if os.environ.get("LOCAL_RANK", "0") == "0":
                print_notice_once(
                    "The script uses the optimizer's state, so each GPU now keeps full moments."
                )
            optimizer.state = self._visible
            self._keep_full_moments(self._rows)
            return
        params = get_params(optimizer)
        local = self._number_moments(self._rows)
        steps_on_device = [k for k, values in local.items() if not values[_STEP].is_cpu]
        self._peers.offer((local, steps_on_device), params[0].device)
        self._has_moments = any(self._node.gather(bool(local)))
        dict.clear(self._lazy)
        self._lazy.rows = self._rows
        self._lazy.fetch = (
            partial(self._fetch_full_state, params) if self._has_moments or self._rows else None
        )
        optimizer.state = self._visible = self._lazy

    @torch.inference_mode(False)
    def _fetch_full_state(self, params: list[Tensor]) -> dict[Tensor, Any]:
        """Return the state with all processes' rows. The others need not call anything."""
        offers = list(self._peers.read()) if self._has_moments else []
        if None in offers:
            raise CheckpointError(
                f"rank {self._node.ranks[offers.index(None)]} has ended without leaving its moments",
                "the optimizer's state needs the slices of all processes of this node",
                "read it before that process ends, or set gossip_between=gpus",
            )
        state = dict(self._rows)
        steps_on_device = {k for _, indices in offers for k in indices}
        for k, values in join_moments([moments for moments, _ in offers]).items():
            p = params[k]
            state.pop(p, None)  # Inserting it again keeps the state in the parameters' order.
            state[p] = {
                name: x.to("cpu" if name == _STEP and k not in steps_on_device else p.device, copy=True)
                for name, x in values.items()
            }
        return state

    def _keep_full_moments(self, rows: dict[Tensor, Any]) -> None:
        """Stop slicing, and put all processes' rows into the optimizer's state. Collective in the node."""
        full = join_moments(self._gather_slices(self._number_moments(rows), receives=True))
        self.is_sliced = False
        self._lazy.fetch = None
        self._peers.close()
        state = self._optimizer.state
        params = get_params(self._optimizer)
        unsliced = {p: values for p, values in rows.items() if self._division.find(p) is None}
        known = dict(state)
        for outdated in (state, rows, self._rows):
            outdated.clear()
        for k, values in full.items():
            kept = state[params[k]] = known.get(params[k], {})
            for name, x in values.items():
                if name in kept and kept[name].shape == x.shape:  # the script may hold this tensor
                    kept[name].copy_(x)
                else:
                    kept[name] = x if name == _STEP else x.to(params[k].device)
        state.update(unsliced)

    # ---- a step ----

    def before_optimizer_step(self, optimizer: Optimizer) -> None:
        """Reorder the step hooks so that ours run right around the update, and no other sees the slices."""
        if optimizer is self._optimizer and self._hooks:
            optimizer._optimizer_step_pre_hooks.move_to_end(self._enter.id)  # type: ignore[attr-defined]
            optimizer._optimizer_step_post_hooks.move_to_end(self._leave.id, last=False)  # type: ignore[attr-defined]

    @_disable_dynamo
    def _use_slices(self, *_: Any) -> None:
        if not self.is_sliced:
            return
        rows = self._read_rows()
        self._begin_change()
        self._optimizer.state = rows
        self._is_updating = True
        self._division.slice_gradients()  # a hook may have replaced them
        self._replace_params(attrgetter("local"))

    def _replace_params(self, choose: Callable[[SlicedParameter], Tensor]) -> None:
        state = self._optimizer.state
        for group in self._optimizer.param_groups:
            for index, old in enumerate(group["params"]):
                entry = self._division.find(old)
                new = old if entry is None else choose(entry)
                if new is not old:
                    group["params"][index] = new
                    if old in state:
                        state[new] = state.pop(old)

    # ---- checkpoints ----

    @contextmanager
    def gather(self) -> Iterator[None]:
        """Return a context in which the node's first process saves full moments. Collective in the node."""
        is_first = self._node.local_rank == 0
        params = get_trainable_params(self._optimizer)
        needed = 2 * sum(p.nbytes for p in params)  # the window, and a copy while it is joined or rounded
        has_room = any(
            p.is_cuda and needed <= read_spare_gpu_bytes(p.device, MEMORY_MARGIN) for p in params[:1]
        )
        slices = self._gather_slices(self.get_local(), is_first, on_gpu="accum_grad" if has_room else "")
        with self.use_full(join_moments(slices) if is_first else None):
            yield

    @contextmanager
    def use_full(self, moments: Moments | None) -> Iterator[None]:
        """Return a context in which ``state_dict()`` has these moments; None if another rank saves them."""
        with temporarily_set_attributes(self, _full=moments, _is_saving=True):
            yield

    def _gather_slices(self, local: Moments, receives: bool, on_gpu: str = "") -> list[Moments]:
        """Return each process's moments on the CPU, one tensor at a time, so that no GPU holds all.

        Args:
            on_gpu: the name of a moment that stays on the GPU, so that the host holds only Adam's two.
        """
        entries = dict(self._iterate_sliced())
        outline = {k: (list(state), state[_STEP].cpu(), state[_STEP].is_cpu) for k, state in local.items()}
        slices: list[Moments] = []
        for local_rank, held in enumerate(self._node.gather(outline)):
            sliced: Moments = {}
            slices.append(sliced)
            for index, (names, step, is_step_on_cpu) in held.items():
                like = entries[index].slices[local_rank]
                sliced[index] = {_STEP: step if is_step_on_cpu else step.to(like.device)}
                for name in (name for name in names if name != _STEP):
                    is_sender = local_rank == self._node.local_rank
                    moment = (
                        local[index][name].to(like).contiguous() if is_sender else like.new_empty(like.shape)
                    )
                    dist.broadcast(moment, self._node.ranks[local_rank], self._node.group)
                    if receives:  # a fused optimizer needs the parameter's memory layout
                        device = like.device if name == on_gpu else "cpu"
                        sliced[index][name] = torch.empty_like(like, device=device).copy_(moment)
        return slices

    def _list_ranges(self) -> list[list[int]]:
        return [list(entry.local_range) for _, entry in self._iterate_sliced()]

    def _begin_saved_state(self, optimizer: Optimizer) -> None:
        if self._is_saving:  # a checkpoint must not count as the script's use
            rows = self._read_rows()
            self._visible = optimizer.state
            optimizer.state = rows

    def _complete_saved_state(self, optimizer: Optimizer, saved: dict[str, Any]) -> dict[str, Any]:
        if not self._is_saving:
            return saved
        optimizer.state = self._visible
        if self._full is not None:
            return saved | {"state": dict(sorted((saved["state"] | self._full).items()))}
        return saved | {SLICED: self._list_ranges()}

    def _slice_loaded_state(self, _: Optimizer, saved: dict[str, Any]) -> dict[str, Any]:
        if SLICED not in saved and not self.is_sliced:
            return saved
        self._begin_change()
        if SLICED not in saved:
            return saved | {"state": self._slice_moments(saved["state"])}
        if any(self._node.gather(saved[SLICED] != self._list_ranges())):
            raise CheckpointError(
                "the optimizer's state has only another process's slice of the moments",
                "expected full moments, or those that this process has saved on the same nodes",
                "resume from a checkpoint of the Trainer, or save and load one file for each process",
            )
        self._was_used |= not self.is_sliced  # the slices are then joined again after the load
        self.is_sliced = True
        return saved

    def select_rows(self, param: Tensor, moment: Tensor) -> Tensor:
        """Return this process's rows of a full moment, which loading takes instead."""
        entry = self._division.find(param)
        return entry.view_rows(moment).clone() if entry and moment.shape == param.shape else moment

    def _slice_moments(self, full: Moments) -> Moments:
        sliced = dict(full)
        for index, entry in self._iterate_sliced():
            state = sliced.pop(index, None)
            if state and entry.local.numel():
                # Copies, since a view would keep the full tensor alive.
                sliced[index] = {
                    n: entry.view_rows(x).clone() if _has_rows(n, x, entry.full) else x
                    for n, x in state.items()
                }
        return sliced


def _has_rows(name: str, value: object, like: Tensor) -> bool:
    """Return whether an entry of a parameter's state is a moment. A script may add others."""
    return name != _STEP and isinstance(value, Tensor) and value.shape == like.shape


def join_moments(slices: Sequence[Moments]) -> Moments:
    """Return full moments, given those of each process of a node in their order.

    The slices are emptied meanwhile, so that the host does not hold the moments twice.
    """
    full: Moments = {}
    for index in sorted(set().union(*slices)):
        first, *others = (sliced.pop(index) for sliced in slices if index in sliced)
        full[index] = {
            name: x if name == _STEP or not others else torch.cat([x, *(other[name] for other in others)])
            for name, x in first.items()
        }
    return full
