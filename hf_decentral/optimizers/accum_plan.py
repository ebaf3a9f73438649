"""Keep AccumAdam's packs (``accum_packs.py``) from step to step, and notice when they are outdated.

A script may replace a parameter's ``.data`` or ``.grad``, its state or a param group at any time. So each
step compares the ids, shapes and addresses with those of the last step. It reads them with ``map``, which
runs no Python code for each tensor. After a change all parameters are updated one by one, and they are
packed again once nothing changes any more.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, compress
from operator import attrgetter, itemgetter
from typing import Any

import torch
from torch import Tensor

from hf_decentral.optimizers.accum_members import GroupParams, find_shared_memory, list_packs
from hf_decentral.optimizers.accum_packs import Pack, PackBatch, divide_into_batches
from hf_decentral.optimizers.accum_rule import MOMENTS
from hf_decentral.sync.replicas.deferred import Averages

_REPAYING_STEPS = 16  # after which a plan has saved the time that packing and unpacking take
_get_state_tensors = itemgetter("step", *MOMENTS)
_get_gradient = attrgetter("grad")
_get_shape = attrgetter("shape")
_get_dtype = attrgetter("dtype")


class PackPlan:
    """The packs of one optimizer.

    Attributes:
        batches: the packs, as they share the scratch space.
        unpacked: for each param group, the positions of its updated parameters that are in no pack.
    """

    def __init__(self) -> None:
        self.batches: list[PackBatch] = []
        self.unpacked: list[Sequence[int]] = []
        self._packs: list[Pack] | None = None  # None until the steps are steady
        self._is_packed: list[bool] = []  # for the updated parameters of all groups
        self._signature: list[Any] = []
        self._steady_steps = 0
        self._needed_steps = 1
        self._lock = threading.Lock()

    @contextmanager
    def use(self, groups: Sequence[GroupParams], averages: Averages) -> Iterator[None]:
        """Return a context for one step, in which the attributes fit that step."""
        with self._lock:
            self._refresh(groups, averages)
            yield

    def unpack(self) -> None:
        """Give every state tensor its own memory, as code that saves or sends single tensors needs."""
        # A signal handler or another thread may save in the middle of a step, which still needs the packs.
        if self._lock.acquire(blocking=False):
            try:
                self._discard_packs()
            finally:
                self._lock.release()

    def _refresh(self, groups: Sequence[GroupParams], averages: Averages) -> None:
        is_unchanged = self._read_signature(groups) == self._signature
        if is_unchanged and all(map(Pack.is_intact, self._packs or ())):
            self._steady_steps += 1
        else:
            self._discard_packs()
            self._steady_steps = 0
            self._signature = self._read_signature(groups)
        if self._packs is None:
            self.unpacked = [range(len(group.params)) for group in groups]
            if self._steady_steps >= self._needed_steps:
                self._pack(groups, averages)
        elif not all(pack.fits(averages) for pack in self._packs):
            # Gossip has new buckets, or the packs are from a step without a round.
            self._release_packs()
            self._pack(groups, averages)

    def _discard_packs(self) -> None:
        if self._packs is not None:
            # A script that keeps changing things must not pay for packing again and again.
            has_repaid = self._steady_steps >= self._needed_steps + _REPAYING_STEPS
            self._needed_steps = 1 if has_repaid else 2 * self._needed_steps
            self._release_packs()

    def _release_packs(self) -> None:
        packs = self._packs or []
        self._packs = None
        self._is_packed = []
        self._signature = []
        self.batches = []
        with torch.inference_mode(False), torch.no_grad():
            for pack in packs:
                pack.unpack()

    def _pack(self, groups: Sequence[GroupParams], averages: Averages) -> None:
        params = [parameter for group in groups for parameter in group.params]
        shared = find_shared_memory(params)
        self._signature = []  # so that the next step starts again if this fails
        self._packs = []
        with torch.inference_mode(False), torch.no_grad():
            for index, group in enumerate(groups):
                for members, offsets in list_packs(group, averages, shared):
                    self._packs.append(Pack(index, members, offsets))
            self.batches = divide_into_batches(self._packs)
        packed = {id(parameter) for pack in self._packs for parameter in pack.params}
        self._is_packed = [id(parameter) in packed for parameter in params]
        self.unpacked = [[k for k, p in enumerate(group.params) if id(p) not in packed] for group in groups]
        self._signature = self._read_signature(groups)

    def _read_signature(self, groups: Sequence[GroupParams]) -> list[Any]:
        """Return everything that a script can change, and on which the packs depend."""
        params = list(chain.from_iterable([group.params for group in groups]))
        states = list(map(_get_state_tensors, chain.from_iterable([group.states for group in groups])))
        packed = list(compress(params, self._is_packed))
        gradients = list(map(_get_gradient, packed))
        return [
            [(len(group.params), group.may_pack) for group in groups],
            list(map(id, chain(params, *states))),
            list(map(Tensor.data_ptr, chain(packed, *compress(states, self._is_packed)))),
            list(map(_get_shape, packed)),
            list(map(_get_dtype, gradients)),  # a parameter's new dtype shows here too
            set(map(type, gradients)),
            all(map(Tensor.is_contiguous, chain(packed, gradients))),
        ]
