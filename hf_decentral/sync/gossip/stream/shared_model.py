"""The model that all workers of streamed gossip hold in common, and the arithmetic of one fragment.

It is in the host's memory. A GPU holds the chunks that it is working on, or during steps all, if they fit.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from hf_decentral.errors import checkpoint_mismatch_error
from hf_decentral.sync.codecs.base import add_scaled_without_fma_
from hf_decentral.sync.gossip.averaging.base import StreamSchedule
from hf_decentral.sync.gossip.averaging.vectors import get_state_dtype
from hf_decentral.sync.gossip.stream.edits import EditDetector
from hf_decentral.sync.gossip.stream.fused import FusedFragment, fuse
from hf_decentral.sync.gossip.stream.rule import (
    Chunk,
    Fragment,
    Turns,
    assign_owners,
    choose_chunk_elements,
    list_chunks,
    resolve_chunk_elements,
    split_message,
)
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.sync.replicas.parameters import (
    all_finite,
    has_pruned_weights,
    to_local,
    view_with_worker_axis,
)
from hf_decentral.sync.transport import Transport
from hf_decentral.sync.transport.gpu_cache import GpuCache, Slot
from hf_decentral.sync.transport.pinned import PinnedPool, has_free_host_memory
from hf_decentral.utils.kernel_check import has_triton
from hf_decentral.utils.log import format_with_unit, warn_once

# A round of catching up takes as long as a period's steps. Below this, it gains less loss than they would.
_CLOSE_ENOUGH = 0.05


class Residuals:
    """The quantization errors of an owner's means: a matrix for each chunk that this process owns.

    Two machines have no owners, and so none.

    Args:
        values: the shared model's, whose dtypes the residuals take.
        earlier: the :attr:`tensors` of an earlier or a saved model. A chunk that they lack starts from zero.

    Attributes:
        tensors: the residuals, by a name that gives their parameter and rows.
    """

    def __init__(
        self, chunks: Sequence[Chunk], values: Sequence[Tensor], earlier: Mapping[str, Tensor]
    ) -> None:
        self.chunks = list(chunks)
        self.tensors: dict[str, Tensor] = {}
        self._by_parameter: dict[int, list[Chunk]] = {}
        for chunk in chunks:
            like = values[chunk.parameter]
            name = _name_residual(chunk)
            known = earlier.get(name)
            self.tensors[name] = (
                like.new_zeros(chunk.rows, chunk.columns) if known is None else known.to(like)
            )
            self._by_parameter.setdefault(chunk.parameter, []).append(chunk)

    def view(self, chunk: Chunk) -> Tensor:
        """Return the residual of some rows of an owned chunk, ``[rows, columns]``."""
        candidates = reversed(self._by_parameter[chunk.parameter])
        whole = next(each for each in candidates if each.first_row <= chunk.first_row)
        return self.tensors[_name_residual(whole)].narrow(0, chunk.first_row - whole.first_row, chunk.rows)

    def measure_squared_norm(self) -> float:
        """Return the sum of the residuals' squares. A GPU must have finished writing them."""
        return sum(float(x.norm()) ** 2 for x in self.tensors.values())


def _name_residual(chunk: Chunk) -> str:
    return f"{chunk.parameter}[{chunk.first_row}:{chunk.first_row + chunk.rows},:{chunk.columns}]"


class SharedModel:
    """Streamed gossip's copy of the parameters that is equal on all workers, in at least float32.

    Args:
        values: those of an earlier or a saved model, by the index of their parameter; they are not copied.
            Each other parameter must be equal on all workers, and gives its present values.

    Attributes:
        params: the optimizer's parameters, with tied ones listed once.
        values: the shared values of each one's local shard.
        device: where messages are put together.
        progress: the sum of the squared norms of all updates, a measure of how far training has moved.
        preview: the values of a copy that has caught up with the workers' present weights, or None.
        edits: finds the parameters that the script writes.
        residuals: what this process, as an owner, has yet to add to the values.
        cache: has the values and residuals while they are on the GPU.
        chunk_elements: the size of the largest chunk, or 0 for the default.
    """

    def __init__(
        self, params: Sequence[Tensor], transport: Transport, values: Mapping[int, Tensor] | None = None
    ) -> None:
        self.params = list(params)
        self._transport = transport
        weights = [view_with_worker_axis(p, transport) for p in self.params]
        self.device = next((x.device for x in weights if x.is_cuda), weights[0].device)
        self.values = [_move_to_host((values or {}).get(k), x) for k, x in enumerate(weights)]
        self.progress = torch.zeros((), dtype=torch.float64, device=self.device)
        self._has_infinities = [not all_finite([x]) for x in weights]
        self.preview: list[Tensor] | None = None
        widest = max((z.dtype for z in self.values), key=lambda kind: kind.itemsize)
        self.edits = EditDetector(self.params, self.device, widest)
        self.residuals = Residuals([], self.values, {})
        self.cache = GpuCache()
        self.chunk_elements = choose_chunk_elements(sum(z.numel() for z in self.values))

    @property
    def eval_values(self) -> list[Tensor]:
        """The values that an evaluation or a save gets: the preview, if any, else the shared values."""
        return self.preview or self.values

    def clone(self, params: Sequence[Tensor], transport: Transport) -> SharedModel:
        """Return a model of other tensors or the same, with a copy of these values."""
        progress = float(self.progress)  # this also waits for a GPU's writes to the values
        model = SharedModel(params, transport, {k: z.to("cpu", copy=True) for k, z in enumerate(self.values)})
        model.progress.fill_(progress)
        model.chunk_elements = self.chunk_elements
        model.edits.mark(self.edits.list_edited())
        copies = {name: x.to("cpu", copy=True) for name, x in self.residuals.tensors.items()}
        model.residuals = Residuals(self.residuals.chunks, model.values, copies)
        return model

    def gather_edited_indices(self) -> set[int]:
        """Return the indices of the parameters that the script edits on any worker. Collective."""
        return set().union(*self._transport.gather(self.edits.list_edited()))

    def find_reusable_values(self, params: Sequence[Tensor], edited: Collection[int]) -> dict[int, Tensor]:
        """Return the values for a new model of ``params``, except those that are resized or ``edited``."""
        self.cache.write_back()
        pairs = enumerate(zip(self.params, self.values, strict=True))
        known = {id(p): z for k, (p, z) in pairs if k not in edited}
        return {
            k: known[id(p)]
            for k, p in enumerate(params)
            if id(p) in known and known[id(p)].shape == view_with_worker_axis(p, self._transport).shape[1:]
        }

    def inherit_from(self, old: SharedModel) -> dict[str, Tensor]:
        """Continue an earlier model, and return its residuals unless the rows change their owners."""
        self.progress.copy_(old.progress)
        self.cache = old.cache
        self.chunk_elements = old.chunk_elements
        return old.residuals.tensors if list(map(id, old.params)) == list(map(id, self.params)) else {}

    def accept_preview(self, outer_lr: float) -> None:
        """Make the preview, a copy that has caught up, the shared model.

        The local weights move too, by the part of that change that is due to ``outer_lr``.
        """
        if outer_lr != 1:
            self.edits.detect()
            edited = set(self.edits.list_edited())
            for chunk in self.list_chunks():
                if chunk.parameter not in edited:
                    x, stored = self._view_chunk(chunk)
                    move = self._view_chunk(chunk, self.eval_values)[1] - stored
                    x.add_(move.nan_to_num_(0.0).to(x.device), alpha=1 - 1 / outer_lr)  # inf - inf is NaN
            self.edits.record_weights()
        torch._foreach_copy_(self.values, self.eval_values)
        self.preview = None

    def scale_unsent(self, factor: float, sent: Iterator[tuple[Chunk, Tensor]]) -> None:
        """Multiply the weights' differences from this model, less the payloads ``sent``, by ``factor``."""
        edited = set(self.edits.list_edited())  # their outer learning rate is always 1
        chunks = [chunk for chunk in self.list_chunks() if chunk.parameter not in edited]
        for chunk, difference in zip(chunks, self._iterate_differences(chunks), strict=True):
            x, _ = self._view_chunk(chunk)
            x.add_(difference.view_as(x), alpha=factor - 1)
        for chunk, payloads in sent:
            if chunk.parameter not in edited:
                self.add_payloads_to_weights(chunk, payloads, 1 - factor)
        self.edits.record_weights()

    def add_payloads_to_weights(self, chunk: Chunk, payloads: Tensor, factor: float) -> None:
        """Add a multiple of what each local worker has sent of a chunk to its weights."""
        x, stored = self._view_chunk(chunk)
        for weights, payload in zip(x, payloads.to(x.device), strict=True):
            weights.add_(chunk.decode(payload, stored.dtype).view_as(weights), alpha=factor)

    def allocate_residuals(self, owners: int, local: Sequence[int], earlier: Mapping[str, Tensor]) -> None:
        """Allocate a residual for each chunk that this process owns, reusing those in ``earlier`` that fit.

        ``owners`` is the number of owners, and ``local`` lists those in this process.
        """
        parts = assign_owners(self.list_chunks(), owners)
        self.residuals = Residuals([chunk for owner in local for chunk in parts[owner]], self.values, earlier)

    def pin_values(self) -> None:
        """Pin the values and residuals of a GPU's parameters, so that their copies overlap with compute."""
        if self.device.type != "cuda" or self.values[0].is_cuda:
            return
        slots = [(tensors, key) for tensors, key in self._list_slots() if not tensors[key].is_pinned()]
        nbytes = sum(tensors[key].nbytes for tensors, key in slots)
        if not has_free_host_memory(nbytes):
            warn_once(
                f"This machine has little free memory beside the {format_with_unit(nbytes, 'B')} that the "
                "shared model of streamed gossip takes in each process. Unpinned, it slows the steps."
            )
            return
        pool = PinnedPool(nbytes)
        for tensors, key in sorted(slots, key=lambda slot: -slot[0][slot[1]].nbytes):
            tensors[key] = pool.copy(tensors[key])

    def move_to_gpu_if_fits(self) -> None:
        """Keep the values and residuals on the parameters' GPU, which spares each turn three copies."""
        if self.device.type == "cuda" and all(p.device == self.device for p in self.params):
            self.cache.fill_if_fits(self._list_slots(), self.device)

    def _list_slots(self) -> list[Slot]:
        slots: list[Slot] = [(self.values, k) for k in range(len(self.values))]
        return slots + [(self.residuals.tensors, name) for name in self.residuals.tensors]

    def list_chunks(self) -> list[Chunk]:
        """Return chunks that cover all rows of the parameters."""
        return list_chunks([z.shape for z in self.values], self.chunk_elements)

    def plan_turns(self, schedule: StreamSchedule, owners: int = 0) -> Turns:
        """Return the timetable that says which chunks of the parameters are sent after each step."""
        if schedule.interval and self.device.type == "cuda":
            torch.cuda.empty_cache()  # factors need cuSOLVER, whose handles take memory outside torch's cache
        return Turns([z.shape for z in self.values], schedule, owners, self.chunk_elements)

    # ---- one fragment ----

    def fuse(self, fragment: Fragment, as_owner: bool = False) -> FusedFragment | None:
        """Return a fragment's weights and values, or its residuals, for Triton; None if torch must do."""
        if len(self._transport.local) > 1 or not has_triton(self.device):
            return None
        largest = resolve_chunk_elements(self.chunk_elements)
        if as_owner:
            return fuse(fragment, None, list(map(self.residuals.view, fragment)), self.device, largest)
        views = list(map(self._view_chunk, fragment))
        return fuse(fragment, [x for x, _ in views], [z for _, z in views], self.device, largest)

    def encode(self, fragment: Fragment) -> Tensor:
        """Return each local worker's quantized difference from this model, ``[local workers, bytes]``."""
        fused = self.fuse(fragment)
        if fused is not None:
            return fused.encode()[None]
        payloads = map(Chunk.encode, fragment, self._iterate_differences(fragment))
        return torch.cat([payload.to(self.device) for payload in payloads], 1)

    def compute_outer_lrs(self, outer_lr: float) -> Tensor:
        """Return each parameter's outer learning rate, or 1 if the script wrote it. It waits for no GPU."""
        return torch.full_like(self.edits.mask, outer_lr, dtype=torch.float32).masked_fill_(
            self.edits.mask, 1.0
        )

    def apply(
        self, fragment: Fragment, messages: Tensor, shares: Sequence[float], machines: Sequence[int]
    ) -> None:
        """Add the machines' mean difference for a fragment to the shared model.

        Each local worker adds that mean to its weights, and subtracts the difference that its machine sent.

        Args:
            messages: each machine's result of :meth:`encode`, ``[machines, bytes]``.
            shares: each machine's weight in the mean.
            machines: the machine of each local worker.
        """
        fused = self.fuse(fragment) if len(messages) == 2 else None
        if fused is not None:
            own = machines[0]
            pair = shares[own], shares[1 - own]
            fused.apply(messages[own], messages[1 - own], pair, self.edits.mask, self.progress)
            return
        for chunk, payloads in zip(fragment, split_message(fragment, messages), strict=True):
            x, stored = self._view_chunk(chunk)
            mean = torch.zeros(x.shape[1:], dtype=stored.dtype, device=x.device)
            sent = {}
            for machine, payload in enumerate(payloads.to(x.device)):
                difference = chunk.decode(payload, stored.dtype).view_as(mean)
                if machine in machines:
                    sent[machine] = difference.clone()
                add_scaled_without_fma_(mean, difference, shares[machine])
            for weights, machine in zip(x, machines, strict=True):
                self._add_to_weights(chunk, weights, mean - sent[machine])
            self._add_to_values(stored, mean)

    def apply_mean(self, fragment: Fragment, replies: Tensor, sent: Tensor) -> None:
        """Update the shared model and the weights as :meth:`apply` does, from the owners' quantized means.

        ``replies`` has those means, and ``sent`` is this process's result of :meth:`encode`.
        """
        fused = self.fuse(fragment)
        if fused is not None:
            fused.apply(sent[0], replies, None, self.edits.mask, self.progress)
            return
        by_chunk = zip(fragment, split_message(fragment, replies), split_message(fragment, sent), strict=True)
        for chunk, reply, payloads in by_chunk:
            x, stored = self._view_chunk(chunk)
            mean = chunk.decode(reply.to(x.device), stored.dtype).view(x.shape[1:])
            for weights, payload in zip(x, payloads.to(x.device), strict=True):
                self._add_to_weights(chunk, weights, mean - chunk.decode(payload, stored.dtype).view_as(mean))
            self._add_to_values(stored, mean)

    def _add_to_weights(self, chunk: Chunk, weights: Tensor, change: Tensor) -> None:
        """Add a change, but not to the zeros of an edited parameter: they are pruned, and no sign is zero."""
        is_edited = self.edits.mask[chunk.parameter].to(weights.device)
        weights.add_(change.masked_fill_((weights == 0).logical_and_(is_edited), 0.0))

    def _add_to_values(self, stored: Tensor, mean: Tensor) -> None:
        self.progress += torch.linalg.vector_norm(mean).square().to(self.device)
        stored.copy_(stored.to(mean.device, non_blocking=True).add_(mean), non_blocking=True)

    def measure_squared_size(self) -> float:
        """Return the sum of the squares of the first local worker's matrices, without infinite ones."""
        weights = [view_with_worker_axis(p, self._transport)[0] for p in self.params]
        matrices = [x for x in weights if x.dim() > 1]  # a norm layer's ones would outweigh them
        if not matrices:
            return 0.0
        norms = torch._foreach_norm(matrices, 2, dtype=self.edits.dtype)
        squares = torch.stack([norm.to(self.device) for norm in norms]).square_()
        return float(squares.nan_to_num_(0.0, 0.0).sum(dtype=torch.float64))

    def is_close_on_all_machines(self, machines: int, outer_lr: float) -> bool:
        """Return whether the shared model is near enough to all workers to stop catching up. Collective.

        A machine's squared distance from it must be small beside :attr:`progress`. The owners' residuals
        count towards that distance. More machines may each be further away: their differences are mostly
        noise, which cancels in their mean.
        """
        squares = torch.zeros(len(self._transport.local), dtype=torch.float64, device=self.device)
        for difference in self._iterate_differences(self.list_chunks()):
            squares += torch.linalg.vector_norm(difference, dim=(1, 2)).square().to(self.device)
        distance = outer_lr**2 * float(squares.max())  # this also waits for a GPU's writes
        local = distance, self.residuals.measure_squared_norm(), float(self.progress)
        of_worker = tuple(map(sum, zip(*self._transport.gather_in_shard_group(local), strict=True)))
        distances, residuals, progress = zip(*self._transport.gather(of_worker), strict=True)
        lacking = max(distances) + machines * sum(residuals)  # residuals do not cancel in a mean
        return not lacking > _CLOSE_ENOUGH * machines * min(progress)  # no round would fix a NaN

    def _iterate_differences(self, fragment: Fragment) -> Iterator[Tensor]:
        """Yield the weights minus this model for each chunk, ``[local workers, rows, columns]``."""
        for chunk in fragment:
            x, stored = self._view_chunk(chunk)
            z = stored.to(x.device, non_blocking=True)
            difference = x - z
            if self._has_infinities[chunk.parameter]:  # inf - inf is NaN, as in a mask that is a parameter
                difference.masked_fill_(x == z, 0.0)
            yield difference.reshape(len(x), chunk.rows, chunk.columns)

    def _view_chunk(self, chunk: Chunk, source: Sequence[Tensor] = ()) -> tuple[Tensor, Tensor]:
        """Return a chunk's weights, ``[local workers, rows, ...]``, and its shared or ``source`` values."""
        values = (source or self.values)[chunk.parameter]
        z = values.narrow(0, chunk.first_row, chunk.rows) if values.dim() else values[None]
        return view_chunk_of_weights(self.params[chunk.parameter], chunk, self._transport), z

    # ---- checkpoints ----

    def state_dict(self) -> dict[str, Any]:
        """Return the shared values, their progress, and the indices of the edited parameters."""
        self.cache.write_back()
        edited = self.edits.list_edited()  # this call also waits for a GPU's writes to the values
        state = {"values": list(self.values), "progress": float(self.progress), "edited": edited}
        return state | ({"chunk_elements": self.chunk_elements} if self.chunk_elements else {})

    @classmethod
    def from_state_dict(
        cls, params: Sequence[Tensor], transport: Transport, state: Mapping[str, Any]
    ) -> SharedModel:
        """Rebuild the shared model of ``params`` from a saved :meth:`state_dict`.

        Raises:
            MismatchError: it belongs to other parameters.
        """
        saved = [list(z.shape) for z in state["values"]]
        present = [list(view_with_worker_axis(p, transport).shape[1:]) for p in params]
        if saved != present:
            raise checkpoint_mismatch_error(
                f"a shared model of the shapes {saved!s:.80}", f"parameters of the shapes {present!s:.80}"
            )
        model = cls(params, transport, dict(enumerate(state["values"])))
        model.progress.fill_(state["progress"])
        model.chunk_elements = state.get("chunk_elements", 0)  # saved messages and residuals are cut by it
        model.edits.mark(state["edited"])
        return model


def find_differing(params: Sequence[Tensor], transport: Transport) -> list[Tensor]:
    """Return the parameters that are not bitwise equal on all workers. Collective."""
    if len(transport.local) > 1:
        return [p for p in params if not torch.equal(p, p[:1].expand_as(p))]
    checksums = transport.gather([compute_tensor_checksum(to_local(p)) for p in params])
    return [p for p, *every in zip(params, *checksums, strict=True) if len(set(every)) > 1]


def find_pruned_indices(params: Sequence[Tensor], transport: Transport) -> list[int]:
    """Return the indices of the matrices that are pruned on all workers. Collective.

    Zeros that differ between workers are no mask, but weights that no batch has trained yet.
    """
    weights = [view_with_worker_axis(p, transport)[0] for p in params]
    counts = [(k, int(x.count_nonzero())) for k, x in enumerate(weights) if has_pruned_weights(x)]
    shared = set(counts).intersection(*transport.gather(counts))
    return sorted(k for k, _ in shared)


def view_chunk_of_weights(param: Tensor, chunk: Chunk, transport: Transport) -> Tensor:
    """Return a chunk's slice of a parameter, ``[local workers, rows, ...]``."""
    x = view_with_worker_axis(param, transport)
    return x[:, None] if x.dim() == 1 else x.narrow(1, chunk.first_row, chunk.rows)


def _move_to_host(values: Tensor | None, weights: Tensor) -> Tensor:
    """Return ``values``, or else a copy of the first worker's ``weights``, in the host's memory."""
    with torch.inference_mode(False):
        source = weights[0] if values is None else values
        return source.to("cpu", get_state_dtype(weights), copy=values is None).contiguous()
