"""Decide which of AccumAdam's parameters are packed (``accum_packs.py``), and notice when that is outdated.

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
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hf_decentral.optimizers.accum_kernel import is_large_enough
from hf_decentral.optimizers.accum_packs import (
    SCRATCH_BYTES,
    Member,
    Pack,
    PackBatch,
    count_padded_elements,
    divide_into_batches,
)
from hf_decentral.optimizers.accum_rule import MOMENTS, PLAIN_CLASSES, State, get_kernel_device
from hf_decentral.sync.replicas.deferred import Averages

MAX_ELEMENTS = {"cpu": 1 << 12, "cuda": 1 << 20}
"""The largest tensor whose copies take less time than the host would spend on it."""
_REPAYING_STEPS = 16  # after which a plan has saved the time that packing and unpacking take
_get_state_tensors = itemgetter("step", *MOMENTS)
_get_gradient = attrgetter("grad")
_get_shape = attrgetter("shape")
_get_dtype = attrgetter("dtype")


class GroupParams(NamedTuple):
    """The parameters of a param group that a step updates, and their states."""

    params: list[Tensor]
    states: list[State]
    may_pack: bool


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
        shared = _find_shared_memory(params)
        self._signature = []  # so that the next step starts again if this fails
        self._packs = []
        with torch.inference_mode(False), torch.no_grad():
            for index, group in enumerate(groups):
                for members in _list_runs(group, averages, shared):
                    self._packs.append(Pack(index, members))
            self.batches = divide_into_batches(self._packs)
        packed = {id(parameter) for pack in self._packs for parameter in pack.params}
        self._is_packed = [id(parameter) in packed for parameter in params]
        self.unpacked = [[k for k, p in enumerate(group.params) if id(p) not in packed] for group in groups]
        self._signature = self._read_signature(groups)

    def _read_signature(self, groups: Sequence[GroupParams]) -> list[Any]:
        """Return everything that a script can change, and on which the packs depend."""
        params = list(chain.from_iterable([group.params for group in groups]))
        states = list(chain.from_iterable([group.states for group in groups]))
        packed = list(compress(params, self._is_packed))
        packed_states = compress(states, self._is_packed)
        gradients = list(map(_get_gradient, packed))
        return [
            [(len(group.params), group.may_pack) for group in groups],
            list(map(id, params)),
            list(map(id, chain.from_iterable(map(_get_state_tensors, states)))),
            list(map(Tensor.data_ptr, chain.from_iterable(map(_get_state_tensors, packed_states)))),
            list(map(Tensor.data_ptr, packed)),
            list(map(_get_shape, packed)),
            list(map(_get_dtype, packed + gradients)),
            set(map(type, gradients)),
            all(map(Tensor.is_contiguous, packed + gradients)),
        ]


def _find_shared_memory(params: Sequence[Tensor]) -> set[int]:
    """Return the ids of the parameters that overlap in memory. Their updates must follow each other."""
    plain = [p for p in params if type(p) in PLAIN_CLASSES and p.numel()]
    shared: set[int] = set()
    furthest = None  # of the parameters so far, the one whose memory ends last
    end = 0
    for parameter in sorted(plain, key=Tensor.data_ptr):
        if parameter.data_ptr() < end:
            shared |= {id(parameter), id(furthest)}
        if parameter.data_ptr() + parameter.nbytes > end:
            furthest = parameter
            end = parameter.data_ptr() + parameter.nbytes
    return shared


def _list_runs(group: GroupParams, averages: Averages, shared: set[int]) -> list[list[Member]]:
    """Return the members of each pack of a param group. Under gossip they are neighbours in a bucket."""
    if not group.may_pack:
        return []
    runs: list[list[Member]] = []
    last_runs: dict[tuple[Any, ...], list[Member]] = {}
    filled_bytes: dict[tuple[Any, ...], int] = {}
    pairs = zip(group.params, group.states, strict=True)
    members = [Member(p, state, averages.get(id(p))) for p, state in pairs if id(p) not in shared]
    for member in sorted(filter(_can_pack, members), key=_get_address_in_bucket):
        parameter = member.parameter
        step = member.state["step"]
        kind = parameter.device, parameter.dtype, is_large_enough(parameter), int(step), step.dtype
        size = count_padded_elements(parameter) * parameter.element_size()
        has_room = kind in last_runs and filled_bytes[kind] + size <= SCRATCH_BYTES[parameter.device.type]
        if not (has_room and _follows_in_bucket(member, last_runs[kind][-1])):
            last_runs[kind] = []
            filled_bytes[kind] = 0
            runs.append(last_runs[kind])
        last_runs[kind].append(member)
        filled_bytes[kind] += size
    return [run for run in runs if len(run) > 1]


def _get_address_in_bucket(member: Member) -> int:
    return 0 if member.average is None else member.average.sent.data_ptr()


def _follows_in_bucket(member: Member, last: Member) -> bool:
    """Return whether a parameter lies right behind another in gossip's bucket, or neither has an average."""
    if member.average is None or last.average is None:
        return member.average is None and last.average is None
    sent = member.average.sent
    before = last.average.sent
    end = int(before.storage_offset()) + count_padded_elements(last.parameter)
    return sent.untyped_storage() is before.untyped_storage() and sent.storage_offset() == end


def _can_pack(member: Member) -> bool:
    """Return whether a parameter is small, and gets the same result in a pack as by itself."""
    parameter, state, average = member
    device = get_kernel_device(parameter)
    if device is None or not 0 < parameter.numel() <= MAX_ELEMENTS[device]:
        return False
    if device == "cpu" and parameter.element_size() < 4:
        return False  # a CPU rounds 16 bits differently after the last full vector
    if is_large_enough(parameter) and count_padded_elements(parameter) > parameter.numel():
        return False  # the compiled kernel leaves its last elements to the sliced step
    tensors = [parameter, _get_gradient(parameter), *(state[name] for name in MOMENTS)]
    for tensor in tensors:
        is_plain = type(tensor) in PLAIN_CLASSES and tensor.is_contiguous()
        if not (is_plain and tensor.shape == parameter.shape and tensor.dtype == parameter.dtype):
            return False
    is_sent_flat = average is None or average.sent.is_contiguous()
    return is_sent_flat and state["step"].dim() == 0 and all(map(_can_move, _get_state_tensors(state)))


def _can_move(tensor: Tensor) -> bool:
    """Return whether a state tensor may get other memory: it is no view, and no other process sees it."""
    is_shared = tensor.is_cpu and tensor.is_shared()  # type: ignore[no-untyped-call]
    return tensor.untyped_storage().nbytes() == tensor.nbytes and not is_shared and not tensor.is_inference()
