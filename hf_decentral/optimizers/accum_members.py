"""Choose the members of each of AccumAdam's packs (``accum_packs.py``)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple, cast

from torch import Tensor

from hf_decentral.optimizers.accum_kernel import MIN_ELEMENTS, is_large_enough_to_compile
from hf_decentral.optimizers.accum_packs import SCRATCH_BYTES, PackMember
from hf_decentral.optimizers.accum_rule import (
    MOMENTS,
    PLAIN_TENSOR_CLASSES,
    State,
    get_averaging_key,
    get_kernel_device,
)
from hf_decentral.sync.gossip.bucket import count_padded_elements, group_up_to_size
from hf_decentral.sync.replicas.deferred import Averages, DeferredAverage

MAX_ELEMENTS = {"cpu": 1 << 12, "cuda": 1 << 20}
"""The largest tensor to pack. Copying a larger one takes longer than launching its kernels separately."""
_MAX_GAP_ELEMENTS = 1 << 14  # Gaps between a pack's parameters waste memory in each of its moments.
_MIN_ADJACENT_MEMBERS = 8  # Fewer adjacent parameters of a bucket are not worth a pack of their own.


class GroupParams(NamedTuple):
    """The parameters of a param group that a step updates, and their states."""

    params: list[Tensor]
    states: list[State]
    may_pack: bool


def choose_pack_members(
    group: GroupParams, averages: Averages, overlapping: set[int]
) -> list[tuple[list[PackMember], list[int]]]:
    """Return the members of each pack of a param group, and their offsets if it takes a bucket's layout.

    Args:
        overlapping: the result of :func:`find_overlapping_params`.
    """
    packs: list[tuple[list[PackMember], list[int]]] = []
    for candidates in _group_packable_params(group, averages, overlapping):
        scattered = candidates
        if candidates[0].average is not None:
            scattered = []
            for run in _group_by_adjacency_in_buckets(candidates):
                # Large parameters keep the bucket's layout even in a short run. The compiled kernel then
                # applies gossip's average too, and rounds as it does without a pack.
                if len(run) >= _MIN_ADJACENT_MEMBERS or is_large_enough_to_compile(run[0].parameter):
                    packs.append((run, list(map(_get_bucket_offset, run))))
                else:
                    scattered += run
        capacity = _get_scratch_capacity_in_elements(candidates[0].parameter)
        parts = group_up_to_size(scattered, lambda member: count_padded_elements(member.parameter), capacity)
        packs += [(members, []) for members in parts]
    return [(members, offsets) for members, offsets in packs if len(members) > 1]


def _group_packable_params(
    group: GroupParams, averages: Averages, overlapping: set[int]
) -> list[list[PackMember]]:
    """Return the parameters that may be packed, as lists of those that can take one update."""
    if not group.may_pack:
        return []
    by_key: dict[tuple[Any, ...], list[PackMember]] = defaultdict(list)
    for p, state in zip(group.params, group.states, strict=True):
        member = PackMember(p, state, averages.get(id(p)))
        if id(p) not in overlapping and _can_pack(member):
            step = state["step"]
            averaging_key = None if member.average is None else get_averaging_key(member.average)
            key = (p.device, p.dtype, is_large_enough_to_compile(p), int(step), step.dtype, averaging_key)
            by_key[key].append(member)
    return list(by_key.values())


def _group_by_adjacency_in_buckets(members: Sequence[PackMember]) -> list[list[PackMember]]:
    """Return runs of parameters that are adjacent in gossip's buckets. Each run fits the scratch space."""
    first = members[0].parameter
    max_gap = 0
    if is_large_enough_to_compile(first):
        # Large matrices count as adjacent across small gaps, since biases lie between them in a bucket. The
        # limit keeps any tensor that is large enough for the compiled kernel out of such a gap.
        max_gap = min(_MAX_GAP_ELEMENTS, MIN_ELEMENTS[first.device.type] - 1)

    runs: list[list[PackMember]] = []
    for member in sorted(members, key=lambda member: _get_send_buffer(member).data_ptr()):
        if runs and _can_join_adjacent_params(runs[-1], member, max_gap):
            runs[-1].append(member)
        else:
            runs.append([member])
    return runs


def _can_join_adjacent_params(run: Sequence[PackMember], member: PackMember, max_gap: int) -> bool:
    """Return whether a parameter follows a run closely in the same bucket, and both fit the scratch space."""
    if _get_send_buffer(member).untyped_storage() is not _get_send_buffer(run[0]).untyped_storage():
        return False
    if _get_bucket_offset(member) - _get_bucket_end(run[-1]) > max_gap:
        return False
    length = _get_bucket_end(member) - _get_bucket_offset(run[0])
    return length <= _get_scratch_capacity_in_elements(member.parameter)


def _get_scratch_capacity_in_elements(like: Tensor) -> int:
    return SCRATCH_BYTES[like.device.type] // like.element_size()


def _get_send_buffer(member: PackMember) -> Tensor:
    return cast(DeferredAverage, member.average).sent


def _get_bucket_offset(member: PackMember) -> int:
    return int(_get_send_buffer(member).storage_offset())


def _get_bucket_end(member: PackMember) -> int:
    return _get_bucket_offset(member) + count_padded_elements(member.parameter)


def find_overlapping_params(params: Sequence[Tensor]) -> set[int]:
    """Return the ids of the parameters that overlap in memory. Their updates must follow each other."""
    plain = [p for p in params if type(p) in PLAIN_TENSOR_CLASSES and p.numel()]
    overlapping: set[int] = set()
    last_ending = None  # Of the parameters seen so far, this one's memory ends last.
    end = 0
    for parameter in sorted(plain, key=Tensor.data_ptr):
        if parameter.data_ptr() < end:
            overlapping |= {id(parameter), id(last_ending)}
        if parameter.data_ptr() + parameter.nbytes > end:
            last_ending = parameter
            end = parameter.data_ptr() + parameter.nbytes
    return overlapping


def _can_pack(member: PackMember) -> bool:
    """Return whether a parameter is small, and gets the same result in a pack as by itself."""
    parameter, state, average = member
    device = get_kernel_device(parameter)
    if device is None or not 0 < parameter.numel() <= MAX_ELEMENTS[device]:
        return False
    if device == "cpu" and parameter.element_size() < 4:
        # Packing would change the result: a CPU rounds a 16-bit tensor's last elements, which fill no SIMD
        # vector, differently from the rest.
        return False
    if is_large_enough_to_compile(parameter) and count_padded_elements(parameter) > parameter.numel():
        # Packing would change the result: in a pack this tensor's last elements would go through the compiled
        # kernel, which they bypass otherwise and which rounds differently.
        return False

    tensors = [parameter, cast(Tensor, parameter.grad), *(state[name] for name in MOMENTS)]
    for tensor in tensors:
        is_plain = type(tensor) in PLAIN_TENSOR_CLASSES and tensor.is_contiguous()
        if not (is_plain and tensor.shape == parameter.shape and tensor.dtype == parameter.dtype):
            return False
    is_sent_flat = average is None or average.sent.is_contiguous()
    is_movable = all(_can_move_state_tensor(state[name]) for name in ("step", *MOMENTS))
    return is_sent_flat and is_movable and state["step"].dim() == 0


def _can_move_state_tensor(tensor: Tensor) -> bool:
    """Return whether a state tensor may get other memory: it is no view, and no other process sees it."""
    is_shared = tensor.is_cpu and tensor.is_shared()  # type: ignore[no-untyped-call]
    return tensor.untyped_storage().nbytes() == tensor.nbytes and not is_shared and not tensor.is_inference()
