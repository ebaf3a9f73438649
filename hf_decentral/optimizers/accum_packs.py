"""Update many small parameters as one flat tensor, so that the host does not handle each in every step.

The moments of a *pack* are flat tensors, of which ``optimizer.state`` holds views. Weights and gradients stay
the script's own tensors: a step copies them into scratch space, and the weights back.

Gossip's buckets keep their order, since checkpoints store them. A pack of parameters that are adjacent in a
bucket takes their layout, so its average is flat too. It may skip a few small tensors, whose places are its
*gaps*. The members of any other pack are averaged one by one, before they are copied.

Every element goes through the same arithmetic as without a pack, so packing never changes a result.
``accum_members.py`` decides which parameters are packed, and ``accum_plan.py`` when.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import compress, pairwise
from operator import attrgetter
from typing import NamedTuple, cast

import torch
from torch import Tensor

from hf_decentral.optimizers.accum_kernel import is_large_enough_to_compile
from hf_decentral.optimizers.accum_rule import MOMENTS, Operands, State, get_averaging_key
from hf_decentral.sync.gossip.bucket import count_padded_elements
from hf_decentral.sync.replicas.deferred import Averages, DeferredAverage, add_averages, copy_for_sending

SCRATCH_BYTES = {"cpu": 1 << 19, "cuda": 1 << 26}
"""The most scratch space on a device, once for the weights and once for the gradients."""
_get_gradient = attrgetter("grad")


class PackMember(NamedTuple):
    """A parameter that is about to be packed."""

    parameter: Tensor
    state: State
    average: DeferredAverage | None


class Pack:
    """Parameters of one param group, step count, device and dtype. Creating it moves their state.

    It keeps no state tensor or bucket alive, so a script can still free those by moving or deleting them.

    Args:
        offsets: each member's place in gossip's bucket, if the pack is to take that layout.

    Attributes:
        group_index: the index of the param group.
        may_compile: whether its parameters are large enough for the compiled kernel, which rounds
            differently. Either all are, or none.
    """

    def __init__(self, group_index: int, members: Sequence[PackMember], offsets: Sequence[int] = ()) -> None:
        self.group_index = group_index
        self.params = [member.parameter for member in members]
        self.may_compile = is_large_enough_to_compile(self.params[0])
        self._param_ids = list(map(id, self.params))

        padded_sizes = list(map(count_padded_elements, self.params))
        self._lengths = padded_sizes
        if offsets:
            self._lengths = [following - offset for offset, following in pairwise(offsets)]
            self._lengths.append(padded_sizes[-1])
        self.length = sum(self._lengths)

        # The pack's memory alternates: a parameter, the unused gap after it, the next parameter, and so on.
        self._segment_sizes: list[int] = []
        self._is_gap: list[bool] = []
        for size, length in zip(padded_sizes, self._lengths, strict=True):
            self._segment_sizes += [size, length - size]
            self._is_gap += [False, length > size]

        average = members[0].average
        self._expects_averages = average is not None
        # A pack may copy the layout of one of gossip's communication buckets. This reference lets later steps
        # check that gossip still uses the same bucket.
        self._first_send_buffer = weakref.ref(average.sent) if average is not None and offsets else None

        # For each key of the state, these hold the members' tensors and the memory that they are views of.
        self._state_tensors: dict[str, list[weakref.ref[Tensor]]] = {}
        self._storages: dict[str, weakref.ref[torch.UntypedStorage]] = {}
        steps = torch.stack([member.state["step"] for member in members])
        self._move_state_into_views(members, "step", steps.unbind())
        for name in MOMENTS:
            flat = members[0].state[name].new_zeros(self.length)
            self._move_state_into_views(members, name, self.split_into_param_views(flat))

    def _move_state_into_views(
        self, members: Sequence[PackMember], name: str, views: Sequence[Tensor]
    ) -> None:
        tensors = [member.state[name] for member in members]
        torch._foreach_copy_(list(views), tensors)
        self._state_tensors[name] = [weakref.ref(tensor) for tensor in tensors]
        self._storages[name] = weakref.ref(views[0].untyped_storage())
        for tensor, view in zip(tensors, views, strict=True):
            tensor.data = view  # The object must stay the same, since the script may hold it.

    def unpack(self) -> None:
        """Give each state tensor that is still a view of this pack its own memory again."""
        for name, references in self._state_tensors.items():
            storage = self._storages[name]()
            for reference in references:
                tensor = reference()
                if tensor is not None and tensor.untyped_storage() is storage:
                    tensor.data = tensor.clone()

    def split_into_param_views(self, flat: Tensor) -> list[Tensor]:
        """Return each parameter's part of a flat tensor with this pack's layout."""
        parts = zip(flat.split_with_sizes(self._lengths), self.params, strict=True)
        return [part[: parameter.numel()].view(parameter.shape) for part, parameter in parts]

    def is_state_still_packed(self) -> bool:
        """Return whether the flat tensors still exist, and count one step for all parameters."""
        for name, storage in self._storages.items():
            first = self._state_tensors[name][0]()
            if first is None or first.untyped_storage() is not storage():
                return False
        return len(set(self._view_flat_state("step", len(self.params)).tolist())) == 1

    def matches_gossip_average_layout(self, averages: Averages) -> bool:
        """Return whether a step has no averages for these parameters, or has them as this pack expects."""
        first = averages.get(self._param_ids[0])
        if first is None:
            return averages.keys().isdisjoint(self._param_ids)
        if self._first_send_buffer is not None:
            return self._first_send_buffer() is first.sent
        if not (self._expects_averages and averages.keys() >= set(self._param_ids)):
            return False
        return len(set(map(get_averaging_key, map(averages.__getitem__, self._param_ids)))) == 1

    def pop_per_param_gossip_averages(self, averages: Averages) -> list[DeferredAverage]:
        """Remove and return each member's average, unless the pack takes them as one flat average."""
        if self._first_send_buffer is not None or self._param_ids[0] not in averages:
            return []
        return list(map(averages.pop, self._param_ids))

    def list_gaps_in_gossip_buffers(self, average: DeferredAverage | None) -> list[Tensor]:
        """Return the parts of a flat average's buffers that belong to other parameters."""
        if average is None or not any(self._is_gap):
            return []
        segments = average.sent.split_with_sizes(self._segment_sizes)
        segments += average.received.split_with_sizes(self._segment_sizes)
        return list(compress(segments, 2 * self._is_gap))

    def advance_step(self) -> int:
        """Count a step of all parameters, and return its number."""
        return int(self._view_flat_state("step", len(self.params)).add_(1)[0])

    def make_flat_operands(self, weights: Tensor, gradients: Tensor, averages: Averages) -> Operands:
        """Return the flat operands of a step, and remove the parameters' entries from ``averages``."""
        exp_avg, exp_avg_sq, accum_grad = [self._view_flat_state(name, self.length) for name in MOMENTS]
        average = averages.get(self._param_ids[0])
        if average is not None:
            # An empty deque consumes the map faster than a Python loop would.
            deque(map(averages.pop, self._param_ids), maxlen=0)
            sent = average.sent.as_strided((self.length,), (1,))
            received = average.received.as_strided((self.length,), (1,))
            average = average._replace(parameter=weights, sent=sent, received=received)
        return Operands(weights, gradients, exp_avg, exp_avg_sq, accum_grad, average)

    def _view_flat_state(self, name: str, length: int) -> Tensor:
        first = cast(Tensor, self._state_tensors[name][0]())
        return first.as_strided((length,), (1,))


class PackBatch:
    """Packs whose weights and gradients are in the scratch space at the same time.

    Args:
        scratch: ``[2, elements]`` in the packs' dtype. Other batches use the same memory.

    Attributes:
        flat_tensors: each pack, with its weights and its gradients in the scratch space.
    """

    def __init__(self, packs: Sequence[Pack], scratch: Tensor) -> None:
        lengths = [pack.length for pack in packs]
        self._scratch = scratch[:, : sum(lengths)]
        weights = self._scratch[0].split_with_sizes(lengths)
        gradients = self._scratch[1].split_with_sizes(lengths)
        self.flat_tensors = list(zip(packs, weights, gradients, strict=True))
        self._params = [parameter for pack in packs for parameter in pack.params]
        self._weights = [
            view for pack, flat, _ in self.flat_tensors for view in pack.split_into_param_views(flat)
        ]
        self._gradients = [
            view for pack, _, flat in self.flat_tensors for view in pack.split_into_param_views(flat)
        ]
        self._has_padding = sum(lengths) > sum(parameter.numel() for parameter in self._params)

    @contextmanager
    def hold_weights_and_grads_in_scratch(self, averages: Averages) -> Iterator[None]:
        """Return a context in which the flat tensors hold the weights and gradients.

        The weights are copied back at its end. It also applies and removes the averages that are not flat.
        """
        copies_to_send = []
        for pack, _, _ in self.flat_tensors:
            member_averages = pack.pop_per_param_gossip_averages(averages)
            if member_averages:
                first = member_averages[0]
                params, sent, received, *_ = zip(*member_averages, strict=True)
                add_averages(params, sent, received, first.weight, first.adds_sent)
                copies_to_send.append((params, sent, received, first.fills_received))

        if self._has_padding:
            self._scratch.zero_()  # A bucket's padding is sent too, and must stay zero.
        gradients = list(map(_get_gradient, self._params))
        torch._foreach_copy_(self._weights + self._gradients, self._params + gradients)
        yield

        torch._foreach_copy_(self._params, self._weights)
        for params, sent, received, fills_received in copies_to_send:
            copy_for_sending(params, sent, received, fills_received)


@contextmanager
def restore_buffer_gaps_on_exit(gaps: list[Tensor]) -> Iterator[None]:
    """Return a context after which these parts of gossip's buffers are as before, whatever a kernel wrote."""
    if not gaps:
        yield
        return
    backup = torch._foreach_mul(gaps, 1)  # This copies all in one kernel, where clone() takes one for each.
    yield
    torch._foreach_copy_(gaps, backup)


def divide_into_batches(packs: Sequence[Pack]) -> list[PackBatch]:
    """Return batches that fill the scratch space, which is allocated once for each device."""
    by_device: dict[torch.device, list[list[Pack]]] = {}
    for pack in packs:
        first = pack.params[0]
        batches = by_device.setdefault(first.device, [])
        for batch in batches:
            has_room = _count_packed_weight_bytes([*batch, pack]) <= SCRATCH_BYTES[first.device.type]
            if has_room and batch[0].params[0].dtype == first.dtype:
                batch.append(pack)
                break
        else:
            batches.append([pack])

    result = []
    for device, batches in by_device.items():
        scratch = torch.empty(
            2, max(map(_count_packed_weight_bytes, batches)), dtype=torch.uint8, device=device
        )
        result += [PackBatch(batch, scratch.view(batch[0].params[0].dtype)) for batch in batches]
    return result


def _count_packed_weight_bytes(packs: Sequence[Pack]) -> int:
    return sum(pack.length * pack.params[0].element_size() for pack in packs)
