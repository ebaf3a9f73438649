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

from hf_decentral.optimizers.accum_members import GroupParams, choose_pack_members, find_overlapping_params
from hf_decentral.optimizers.accum_packs import Pack, PackBatch, divide_into_batches
from hf_decentral.optimizers.accum_rule import MOMENTS
from hf_decentral.sync.replicas.deferred import Averages

_BREAK_EVEN_STEPS = 16  # After this many steps, packs have saved the time that packing and unpacking take.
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
        self._packs: list[Pack] | None = None  # It is None while the script still changes tensors.
        self._is_packed: list[bool] = []  # It has an entry for each updated parameter of all groups.
        self._fingerprint: list[Any] = []
        self._unchanged_steps = 0
        self._steps_before_packing = 1
        self._lock = threading.Lock()

    @contextmanager
    def prepare_step(self, groups: Sequence[GroupParams], averages: Averages) -> Iterator[None]:
        """Return a context for one step, in which :attr:`batches` and :attr:`unpacked` are up to date."""
        with self._lock:
            self._repack_if_outdated(groups, averages)
            yield

    def unpack(self) -> None:
        """Give every state tensor its own memory, as code that saves or sends single tensors needs."""
        # A signal handler or another thread may save in the middle of a step, which still needs the packs.
        if self._lock.acquire(blocking=False):
            try:
                self._unpack_and_back_off()
            finally:
                self._lock.release()

    def _repack_if_outdated(self, groups: Sequence[GroupParams], averages: Averages) -> None:
        is_unchanged = self._compute_fingerprint(groups) == self._fingerprint
        if is_unchanged and all(map(Pack.is_state_still_packed, self._packs or ())):
            self._unchanged_steps += 1
        else:
            self._unpack_and_back_off()
            self._unchanged_steps = 0
            self._fingerprint = self._compute_fingerprint(groups)

        if self._packs is None:
            self.unpacked = [range(len(group.params)) for group in groups]
            if self._unchanged_steps >= self._steps_before_packing:
                self._create_packs(groups, averages)
        elif not all(pack.matches_gossip_average_layout(averages) for pack in self._packs):
            # Gossip has new buckets, or the packs are from a step without a round.
            self._unpack_all()
            self._create_packs(groups, averages)

    def _unpack_and_back_off(self) -> None:
        if self._packs is not None:
            # A script that keeps changing things must not pay for packing again and again.
            has_paid_off = self._unchanged_steps >= self._steps_before_packing + _BREAK_EVEN_STEPS
            self._steps_before_packing = 1 if has_paid_off else 2 * self._steps_before_packing
            self._unpack_all()

    def _unpack_all(self) -> None:
        packs = self._packs or []
        self._packs = None
        self._is_packed = []
        self._fingerprint = []
        self.batches = []
        with torch.inference_mode(False), torch.no_grad():
            for pack in packs:
                pack.unpack()

    def _create_packs(self, groups: Sequence[GroupParams], averages: Averages) -> None:
        params = [parameter for group in groups for parameter in group.params]
        overlapping = find_overlapping_params(params)
        self._fingerprint = []  # If packing fails, the empty fingerprint makes the next step start again.
        self._packs = []
        with torch.inference_mode(False), torch.no_grad():
            for index, group in enumerate(groups):
                for members, offsets in choose_pack_members(group, averages, overlapping):
                    self._packs.append(Pack(index, members, offsets))
            self.batches = divide_into_batches(self._packs)

        packed = {id(parameter) for pack in self._packs for parameter in pack.params}
        self._is_packed = [id(parameter) in packed for parameter in params]
        self.unpacked = [[k for k, p in enumerate(group.params) if id(p) not in packed] for group in groups]
        self._fingerprint = self._compute_fingerprint(groups)

    def _compute_fingerprint(self, groups: Sequence[GroupParams]) -> list[Any]:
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
            list(map(_get_dtype, gradients)),  # A parameter's new dtype shows in its gradient too.
            set(map(type, gradients)),
            all(map(Tensor.is_contiguous, chain(packed, gradients))),
        ]
