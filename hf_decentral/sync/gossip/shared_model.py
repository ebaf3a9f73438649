"""The model that all workers of streamed gossip hold in common, and the arithmetic of one fragment.

It stays in the host's memory. A GPU holds only the chunk that it is working on.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from hf_decentral.errors import checkpoint_mismatch_error
from hf_decentral.sync.codecs import factors, signs
from hf_decentral.sync.codecs.base import add_scaled_without_fma_
from hf_decentral.sync.gossip.averaging.base import StreamSchedule
from hf_decentral.sync.gossip.averaging.stream import Chunk, Fragment, Turns, list_chunks
from hf_decentral.sync.gossip.averaging.vectors import get_state_dtype
from hf_decentral.sync.replicas.parameters import all_finite, to_local, view_with_worker_axis
from hf_decentral.sync.transport import Transport
from hf_decentral.sync.transport.link.staging import allocate_on_host


class SharedModel:
    """The shared values of some parameters, in at least float32.

    Args:
        values: those of an earlier or a saved model, by the place of their parameter. Each other parameter
            must be equal on all workers, and gives its present values.

    Attributes:
        params: the optimizer's parameters, with tied ones listed once.
        values: the shared values of each one's local shard.
        device: where messages are put together.
        progress: the sum of the squared norms of all updates, a measure of how far training has moved.
    """

    def __init__(
        self, params: Sequence[Tensor], transport: Transport, values: Mapping[int, Tensor] | None = None
    ) -> None:
        self.params = list(params)
        self._transport = transport
        weights = [view_with_worker_axis(p, transport) for p in self.params]
        self.device = next((x.device for x in weights if x.is_cuda), weights[0].device)
        self.values = [_copy_to_host((values or {}).get(k, x[0]), x) for k, x in enumerate(weights)]
        self.progress = torch.zeros((), dtype=torch.float64, device=self.device)
        self._has_infinities = [not all_finite([x]) for x in weights]
        self._widest_dtype = max((z.dtype for z in self.values), key=lambda kind: kind.itemsize)
        self._norms: Tensor | None = None
        self._is_edited = torch.zeros(len(weights), dtype=torch.bool, device=self.device)

    def list_chunks(self) -> list[Chunk]:
        """Return all rows of these parameters."""
        return list_chunks([z.shape for z in self.values])

    def plan_turns(self, schedule: StreamSchedule) -> Turns:
        """Return when these parameters are sent under a schedule."""
        if schedule.interval and self.device.type == "cuda":
            torch.cuda.empty_cache()  # factors need cuSOLVER, whose handles take memory outside torch's cache
        return Turns([z.shape for z in self.values], schedule)

    # ---- one fragment ----

    def encode(self, fragment: Fragment) -> Tensor:
        """Return each local worker's quantized difference from this model, ``[local workers, bytes]``."""
        payloads = map(_encode_chunk, fragment, self._iterate_differences(fragment))
        return torch.cat([payload.to(self.device) for payload in payloads], 1)

    def apply(
        self, fragment: Fragment, messages: Tensor, shares: Sequence[float], machines: Sequence[int]
    ) -> None:
        """Add the machines' mean difference to this model, and put it in place of their own in the weights.

        Args:
            messages: each machine's result of :meth:`encode`, ``[machines, bytes]``.
            shares: each machine's weight in the mean.
            machines: the machine of each local worker.
        """
        sizes = [chunk.payload_bytes for chunk in fragment]
        for chunk, payloads in zip(fragment, torch.split(messages, sizes, 1), strict=True):
            x, stored = self._view_chunk(chunk)
            mean = torch.zeros(x.shape[1:], dtype=stored.dtype, device=x.device)
            sent = {}
            for machine, payload in enumerate(payloads.to(x.device)):
                difference = _decode_chunk(chunk, payload, stored.dtype).view_as(mean)
                if machine in machines:
                    sent[machine] = difference.clone()
                add_scaled_without_fma_(mean, difference, shares[machine])
            for weights, machine in zip(x, machines, strict=True):
                weights.add_(mean - sent[machine])
            self.progress += torch.linalg.vector_norm(mean).square().to(self.device)
            stored.copy_(stored.to(x.device, non_blocking=True).add_(mean), non_blocking=True)

    def measure_squared_distance(self) -> float:
        """Return the largest squared distance of a local worker's weights from this model."""
        total = torch.zeros(len(self._transport.local), dtype=torch.float64, device=self.device)
        for difference in self._iterate_differences(self.list_chunks()):
            total += torch.linalg.vector_norm(difference, dim=(1, 2)).square().to(self.device)
        return float(total.max())

    def _iterate_differences(self, fragment: Fragment) -> Iterator[Tensor]:
        """Yield the weights minus this model for each chunk, ``[local workers, rows, columns]``."""
        for chunk in fragment:
            x, stored = self._view_chunk(chunk)
            z = stored.to(x.device, non_blocking=True)
            difference = x - z
            if self._has_infinities[chunk.parameter]:  # inf - inf is NaN, as in a mask that is a parameter
                difference.masked_fill_(x == z, 0.0)
            yield difference.reshape(len(x), chunk.rows, chunk.columns)

    def _view_chunk(self, chunk: Chunk) -> tuple[Tensor, Tensor]:
        """Return a chunk's weights, ``[local workers, rows, ...]``, and its shared values."""
        values = self.values[chunk.parameter]
        z = values.narrow(0, chunk.first_row, chunk.rows) if values.dim() else values[None]
        return view_chunk_of_weights(self.params[chunk.parameter], chunk, self._transport), z

    # ---- weights that the script writes between steps ----

    def record_weights(self) -> None:
        """Note the weights as a step has left them."""
        self._norms = self._compute_norms()

    def detect_edits(self) -> None:
        """Mark the parameters that have changed since :meth:`record_weights`, without waiting for a GPU.

        This model follows such a change only over several periods, so it must not stand in for them.
        """
        if self._norms is not None:
            self._is_edited |= self._compute_norms() != self._norms

    def list_edited(self) -> list[int]:
        """Return the places of the parameters that anything but a step has ever changed on this process."""
        return [k for k, is_edited in enumerate(self._is_edited.tolist()) if is_edited]

    @torch.no_grad()
    def _compute_norms(self) -> Tensor:
        # Not version counters: a write through `.data` leaves those as they are.
        norms = torch._foreach_norm([to_local(p) for p in self.params], 2, dtype=self._widest_dtype)
        return torch.stack([norm.to(self.device) for norm in norms])

    # ---- checkpoints ----

    def state_dict(self) -> dict[str, Any]:
        """Return the values, and what decides how they are evaluated."""
        edited = self.list_edited()  # this call also waits for a GPU's writes to the values
        return {"values": list(self.values), "progress": float(self.progress), "edited": edited}

    @classmethod
    def from_state_dict(
        cls, params: Sequence[Tensor], transport: Transport, state: Mapping[str, Any]
    ) -> SharedModel:
        """Return the model of :meth:`state_dict`.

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
        model._is_edited[state["edited"]] = True
        return model


def view_chunk_of_weights(param: Tensor, chunk: Chunk, transport: Transport) -> Tensor:
    """Return a chunk's part of a parameter, ``[local workers, rows, ...]``."""
    x = view_with_worker_axis(param, transport)
    return x[:, None] if x.dim() == 1 else x.narrow(1, chunk.first_row, chunk.rows)


def _encode_chunk(chunk: Chunk, differences: Tensor) -> Tensor:
    return factors.encode(differences, chunk.rank) if chunk.rank else signs.encode(differences)


def _decode_chunk(chunk: Chunk, payload: Tensor, dtype: torch.dtype) -> Tensor:
    if chunk.rank:
        return factors.decode(payload, chunk.rows, chunk.columns, chunk.rank, dtype)
    return signs.decode(payload, chunk.rows, chunk.columns, dtype)


def _copy_to_host(values: Tensor, weights: Tensor) -> Tensor:
    with torch.inference_mode(False):
        return allocate_on_host(values.shape, get_state_dtype(weights), weights.is_cuda).copy_(values)
