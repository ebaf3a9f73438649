"""One attempt to average the gradients over a group of hosts, in chunks that leave during backward."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from itertools import accumulate
from typing import NamedTuple

import torch
from torch import Tensor

from hf_decentral.allreduce.hooks import MIN_ELEMENTS_TO_COMPILE
from hf_decentral.allreduce.reduction import QuantizedReducer
from hf_decentral.codecs.formats import build_format, is_quantized
from hf_decentral.elastic.group import (
    HostGroup,
    Job,
    MessageTag,
    choose_unquantized_chunk_size,
    iter_scatter_gather_for_mean,
)
from hf_decentral.transport.collectives import CollectiveKind, CollectiveRequest, Steps, WorkerPosition


class ScalarsSentWithGradients(NamedTuple):
    """The scalars that a host sends with its gradients."""

    learning_rate: float
    loss: float
    wants_check: float


class GradientAverager:
    """Averages copies of the gradients over one group of hosts, so that the originals survive for a retry.

    The quantization residuals (rounding errors carried into the next step) are dropped when the group
    changes. After a failed exchange they would count part of the retried gradient twice.

    Attributes:
        means: the averaged gradients as flat tensors by name; valid once the jobs of
            :meth:`submit_remaining_gradients` are done.
        used: for each parameter, whether any host had a gradient for it.
        notes: the :class:`ScalarsSentWithGradients` that each host passed to
            :meth:`submit_remaining_gradients`.
        stale: whether a gradient changed after it was submitted, so that this attempt's result is invalid.
    """

    def __init__(self, group: HostGroup, params: Mapping[str, Tensor], averaging: str, fuse: bool) -> None:
        self.group, self._params = group, dict(reversed(list(params.items())))
        sizes = [p.numel() for p in self._params.values()]
        flat = next(iter(params.values())).new_empty(sum(sizes), dtype=torch.float32)
        self.means = dict(zip(self._params, torch.split(flat, sizes), strict=True))
        self.used: list[bool] = []
        self.notes: list[ScalarsSentWithGradients] = []
        self.stale, self._flat = False, flat
        self._reduction: QuantizedReducer | None = None
        self._chunks: list[tuple[list[str], Callable[[], Steps]]] = []  # the gradients in each, and its steps
        if is_quantized(averaging) and group.size > 1:
            self._plan_quantized_chunks(averaging, flat.device, fuse and len(flat) >= MIN_ELEMENTS_TO_COMPILE)
        else:
            self._plan_unquantized_chunks(flat, sizes, torch.bfloat16 if averaging == "bf16" else flat.dtype)
        self._reset_pending_gradients()

    def _plan_quantized_chunks(self, averaging: str, device: torch.device, compile_kernels: bool) -> None:
        shapes = {name: list(p.shape) or [1] for name, p in self._params.items()}
        reduction = self._reduction = QuantizedReducer(
            shapes, build_format(averaging), WorkerPosition(self.group.rank, self.group.size), device
        )
        if compile_kernels:
            reduction.compile_quantizers()
        for chunk in reduction.chunks:
            self._chunks.append(
                (
                    [p.name for p in chunk.parts],
                    partial(reduction.iter_all_reduce_collectives, chunk, self.means),
                )
            )
        order = {name: index for index, name in enumerate(shapes)}
        self._chunks.sort(key=lambda chunk: max(order[name] for name in chunk[0]))

    def _plan_unquantized_chunks(self, flat: Tensor, sizes: list[int], wire_dtype: torch.dtype) -> None:
        names, ends, size = (
            list(self.means),
            list(accumulate(sizes)),
            choose_unquantized_chunk_size(flat, self.group.size),
        )
        for start in range(0, len(flat), size):
            inside = names[bisect_left(ends, start + 1) : bisect_left(ends, start + size) + 1]
            self._chunks.append(
                (
                    inside,
                    partial(
                        iter_scatter_gather_for_mean,
                        flat[start : start + size],
                        self.group.size,
                        wire_dtype,
                    ),
                )
            )

    def _reset_pending_gradients(self) -> None:
        self._unsent = deque(self._chunks)
        self._offered: set[str] = set()
        self._uncopied: list[tuple[str, Tensor | None, Job | None]] = []
        self._jobs: list[Job] = []

    def submit_gradient(
        self, name: str, gradient: Tensor | None, wait_until_ready: Job | None = None
    ) -> None:
        """Queue a parameter's gradient for averaging, and start to reduce every chunk whose gradients are all
        queued.

        ``wait_until_ready``, if given, blocks until the gradient's values are final.
        """
        self.stale |= name in self._offered
        if self.stale:
            return
        self._offered.add(name)
        if self._reduction is not None and gradient is not None:
            self._reduction.warn_if_gradient_masked(name, self._params[name], gradient)
        self._uncopied.append((name, gradient, wait_until_ready))
        # In a fixed order, since hosts may use different parameters.
        while self._unsent and self._offered.issuperset(self._unsent[0][0]):
            steps = self._copy_gradients_then_reduce(self._uncopied, self._unsent.popleft()[1]())
            self._jobs.append(self.group.start_all_reduce(steps, MessageTag.GRADIENTS, self._flat))
            self._uncopied = []

    def _copy_gradients_then_reduce(
        self, gradients: list[tuple[str, Tensor | None, Job | None]], collectives: Steps
    ) -> Steps:
        for name, gradient, ready in gradients:
            if ready is not None:
                ready()
            if gradient is None:
                self.means[name].zero_()
            else:
                self.means[name].view_as(gradient).copy_(gradient)
        yield from collectives

    def submit_remaining_gradients(self, scalars: ScalarsSentWithGradients) -> list[Job]:
        """Submit the remaining gradients for averaging, send this host's scalars (``scalars``) to the others,
        and return the background jobs to wait for.
        """
        for name, p in self._params.items():
            if name not in self._offered:
                self.submit_gradient(name, p.grad)
        used = torch.tensor(
            [[*scalars, *(p.grad is not None for p in self._params.values())]],
            dtype=torch.float32,
            device="cpu",
        )
        jobs = [
            *self._jobs,
            self.group.start_all_reduce(self._gather_scalars_and_grad_flags(used), MessageTag.GRADIENTS),
        ]
        self._reset_pending_gradients()
        return jobs

    def _gather_scalars_and_grad_flags(self, local_values: Tensor) -> Steps:
        received = yield CollectiveRequest(CollectiveKind.GATHER, local_values)
        fields = len(ScalarsSentWithGradients._fields)
        self.notes = [ScalarsSentWithGradients(*row) for row in received[:, :fields].tolist()]
        self.used = received[:, fields:].any(0).tolist()

    @torch.no_grad()
    def write_mean_gradients(self) -> list[str]:
        """Replace the gradients by their means over the hosts; return the names of the parameters that got
        one.
        """
        if self._reduction is not None:
            self._reduction.finish_step(self._reduction.checksum)
        names = [name for name, used in zip(self.means, self.used, strict=True) if used]
        for name in names:
            get_or_create_grad(self._params[name]).copy_(self.means[name].view_as(self._params[name]))
        return names


def get_or_create_grad(p: Tensor) -> Tensor:
    """Return a parameter's gradient, after setting a missing one to zero."""
    if p.grad is None:
        p.grad = torch.zeros_like(p)
    return p.grad
