"""Choose the members of each of AccumAdam's packs (``accum_packs.py``)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, cast

from torch import Tensor

from hf_decentral.optimizers.accum_kernel import MIN_ELEMENTS, is_large_enough
from hf_decentral.optimizers.accum_packs import SCRATCH_BYTES, Member
from hf_decentral.optimizers.accum_rule import MOMENTS, PLAIN_CLASSES, State, get_kernel_device, get_mixing
from hf_decentral.sync.gossip.bucket import count_padded_elements
from hf_decentral.sync.replicas.deferred import Averages, DeferredAverage

MAX_ELEMENTS = {"cpu": 1 << 12, "cuda": 1 << 20}
"""The largest tensor whose copies take less time than the host would spend on it."""
_LARGEST_GAP = 1 << 14  # elements; a pack's moments have that room too
_SHORTEST_RUN = 8  # fewer neighbours in a bucket do not repay a pack of their own


class GroupParams(NamedTuple):
    """The parameters of a param group that a step updates, and their states."""

    params: list[Tensor]
    states: list[State]
    may_pack: bool


def list_packs(
    group: GroupParams, averages: Averages, shared: set[int]
) -> list[tuple[list[Member], list[int]]]:
    """Return the members of each pack of a param group, and their offsets if it takes a bucket's layout.

    Args:
        shared: the result of :func:`find_shared_memory`.
    """
    packs: list[tuple[list[Member], list[int]]] = []
    for alike in _group_alike(group, averages, shared):
        scattered = alike
        if alike[0].average is not None:
            scattered = []
            for run in _split_into_runs(alike):
                # The compiled kernel must take the average too, or it would round differently.
                if len(run) >= _SHORTEST_RUN or is_large_enough(run[0].parameter):
                    packs.append((run, list(map(_get_offset, run))))
                else:
                    scattered += run
        packs += [(members, []) for members in _split_by_scratch_space(scattered)]
    return [(members, offsets) for members, offsets in packs if len(members) > 1]


def _group_alike(group: GroupParams, averages: Averages, shared: set[int]) -> list[list[Member]]:
    """Return the parameters that may be packed, as lists of those that can take one update."""
    if not group.may_pack:
        return []
    by_kind: dict[tuple[Any, ...], list[Member]] = defaultdict(list)
    for p, state in zip(group.params, group.states, strict=True):
        member = Member(p, state, averages.get(id(p)))
        if id(p) not in shared and _can_pack(member):
            step = state["step"]
            mixing = member.average and get_mixing(member.average)
            by_kind[p.device, p.dtype, is_large_enough(p), int(step), step.dtype, mixing].append(member)
    return list(by_kind.values())


def _split_into_runs(members: Sequence[Member]) -> list[list[Member]]:
    """Return runs of neighbours in gossip's buckets, each of which fits the scratch space."""
    first = members[0].parameter
    # Biases lie between a model's matrices. A gap is too small for another tensor of the compiled kernel.
    largest_gap = min(_LARGEST_GAP, MIN_ELEMENTS[first.device.type] - 1) if is_large_enough(first) else 0
    runs: list[list[Member]] = []
    for member in sorted(members, key=lambda member: _get_sent(member).data_ptr()):
        run = runs[-1] if runs else []
        is_in_bucket = (
            bool(run) and _get_sent(member).untyped_storage() is _get_sent(run[0]).untyped_storage()
        )
        is_near = is_in_bucket and _get_offset(member) - _get_end(run[-1]) <= largest_gap
        if is_near and _get_end(member) - _get_offset(run[0]) <= _count_scratch_elements(first):
            run.append(member)
        else:
            runs.append([member])
    return runs


def _split_by_scratch_space(members: Sequence[Member]) -> Iterator[list[Member]]:
    part: list[Member] = []
    filled = 0
    for member in members:
        size = count_padded_elements(member.parameter)
        if filled + size > _count_scratch_elements(member.parameter):
            yield part
            part = []
            filled = 0
        part.append(member)
        filled += size
    yield part


def _count_scratch_elements(like: Tensor) -> int:
    return SCRATCH_BYTES[like.device.type] // like.element_size()


def _get_sent(member: Member) -> Tensor:
    return cast(DeferredAverage, member.average).sent


def _get_offset(member: Member) -> int:
    return int(_get_sent(member).storage_offset())


def _get_end(member: Member) -> int:
    return _get_offset(member) + count_padded_elements(member.parameter)


def find_shared_memory(params: Sequence[Tensor]) -> set[int]:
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
    tensors = [parameter, cast(Tensor, parameter.grad), *(state[name] for name in MOMENTS)]
    for tensor in tensors:
        is_plain = type(tensor) in PLAIN_CLASSES and tensor.is_contiguous()
        if not (is_plain and tensor.shape == parameter.shape and tensor.dtype == parameter.dtype):
            return False
    is_sent_flat = average is None or average.sent.is_contiguous()
    is_movable = all(_can_move(state[name]) for name in ("step", *MOMENTS))
    return is_sent_flat and is_movable and state["step"].dim() == 0


def _can_move(tensor: Tensor) -> bool:
    """Return whether a state tensor may get other memory: it is no view, and no other process sees it."""
    is_shared = tensor.is_cpu and tensor.is_shared()  # type: ignore[no-untyped-call]
    return tensor.untyped_storage().nbytes() == tensor.nbytes and not is_shared and not tensor.is_inference()
