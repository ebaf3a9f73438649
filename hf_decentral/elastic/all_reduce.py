"""The mean of the gradients over the live hosts, overlapped with backward and repeated after a failure."""

from __future__ import annotations

import logging
import math
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor
from torch.autograd import Variable
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.elastic.buffers import Buffers
from hf_decentral.elastic.group import Group, Job, Tag, mean_steps, plain_piece_size
from hf_decentral.elastic.handler import ElasticHandler
from hf_decentral.engine.all_reduce import CODES, WORTH_COMPILING, comm_hook
from hf_decentral.engine.reduction import Reduction
from hf_decentral.errors import ParameterError
from hf_decentral.transport.collectives import Exchange, Hop, Position, Steps

logger = logging.getLogger(__name__)


class GradientMean:
    """Reduces copies of the gradients on one group. The originals stay intact for another attempt.

    Quantization residuals end with the group: after a failed exchange they would count a gradient twice.

    Attributes:
        means: flat, by name; valid when the jobs of :meth:`finish` are done.
        used: for each of them, whether any host had a gradient.
        rates: what each host passed to :meth:`finish`.
    """

    def __init__(self, group: Group, params: Mapping[str, Tensor], averaging: str, fuse: bool) -> None:
        self.group, self._params = group, dict(reversed(list(params.items())))
        sizes = [p.numel() for p in self._params.values()]
        flat = next(iter(params.values())).new_empty(sum(sizes), dtype=torch.float32)
        self.means = dict(zip(self._params, torch.split(flat, sizes), strict=True))
        self.used: list[bool] = []
        self.rates: list[float] = []
        self._reduction: Reduction | None = None
        self._pieces: list[tuple[list[str], Callable[[], Steps]]] = []  # the gradients in each, and its steps
        if averaging in CODES and group.size > 1:
            self._cut_quantized(CODES[averaging], flat.device, fuse and len(flat) >= WORTH_COMPILING)
        else:
            self._cut_plain(flat, sizes, torch.bfloat16 if averaging == "bf16" else flat.dtype)
        self._reset()

    def _cut_quantized(self, bits: int, device: torch.device, fuse: bool) -> None:
        shapes = {name: list(p.shape) or [1] for name, p in self._params.items()}
        reduction = self._reduction = Reduction(
            shapes, bits, Position(self.group.rank, self.group.size), device
        )
        if fuse:
            reduction.fuse()
        for piece in reduction.pieces:
            self._pieces.append(([p.name for p in piece.parts], partial(reduction.steps, piece, self.means)))
        order = {name: index for index, name in enumerate(shapes)}
        self._pieces.sort(key=lambda piece: max(order[name] for name in piece[0]))

    def _cut_plain(self, flat: Tensor, sizes: list[int], wire: torch.dtype) -> None:
        names, ends, size = list(self.means), list(accumulate(sizes)), plain_piece_size(flat, self.group.size)
        for start in range(0, len(flat), size):
            inside = names[bisect_left(ends, start + 1) : bisect_left(ends, start + size) + 1]
            self._pieces.append(
                (inside, partial(mean_steps, flat[start : start + size], self.group.size, wire))
            )

    def _reset(self) -> None:
        self._unsent = deque(self._pieces)
        self._offered: set[str] = set()
        self._uncopied: list[tuple[str, Tensor | None, Job | None]] = []
        self._jobs: list[Job] = []

    def offer(self, name: str, gradient: Tensor | None, ready: Job | None = None) -> None:
        """Take a gradient, final once ``ready`` returns, and send the pieces that it completes."""
        if name in self._offered:
            raise ParameterError(
                f"{name!r} received two gradients in one backward pass",
                "a gradient is final when autograd has accumulated it",
                "use activation checkpointing with use_reentrant=False",
            )
        self._offered.add(name)
        if self._reduction is not None and gradient is not None:
            self._reduction.warn_if_masked(name, self._params[name], gradient)
        self._uncopied.append((name, gradient, ready))
        # In a fixed order, since hosts may use different parameters.
        while self._unsent and self._offered.issuperset(self._unsent[0][0]):
            steps = self._after_copying(self._uncopied, self._unsent.popleft()[1]())
            self._jobs.append(self.group.reduce(steps, Tag.GRADIENTS))
            self._uncopied = []

    def _after_copying(self, gradients: list[tuple[str, Tensor | None, Job | None]], steps: Steps) -> Steps:
        for name, gradient, ready in gradients:
            if ready is not None:
                ready()
            if gradient is None:
                self.means[name].zero_()
            else:
                self.means[name].view_as(gradient).copy_(gradient)
        yield from steps

    def finish(self, rate: float) -> list[Job]:
        """Send what backward has not offered, and return all jobs of this step."""
        for name, p in self._params.items():
            if name not in self._offered:
                self.offer(name, p.grad)
        used = torch.tensor(
            [[rate, *(p.grad is not None for p in self._params.values())]], dtype=torch.float32
        )
        jobs = [*self._jobs, self.group.reduce(self._gather_used(used), Tag.GRADIENTS)]
        self._reset()
        return jobs

    def _gather_used(self, own: Tensor) -> Steps:
        received = yield Exchange(Hop.GATHER, own)
        self.rates, self.used = received[:, 0].tolist(), received[:, 1:].any(0).tolist()

    @torch.no_grad()
    def apply(self) -> list[str]:
        """Replace the gradients by their means, and return the names of those that exist."""
        if self._reduction is not None:
            self._reduction.end_step(self._reduction.checksum)
        names = [name for name, used in zip(self.means, self.used, strict=True) if used]
        for name in names:
            _gradient(self._params[name]).copy_(self.means[name].view_as(self._params[name]))
        return names


def _gradient(p: Tensor) -> Tensor:
    if p.grad is None:
        p.grad = torch.zeros_like(p)
    return p.grad


class _Offers:
    """Passes gradients from autograd's or DDP's hooks to the mean of the backward pass under way."""

    def __init__(self) -> None:
        self.mean: GradientMean | None = None
        self.names: dict[int, str] = {}

    def accumulated(self, p: Tensor) -> None:
        if self.mean is not None:
            self.mean.offer(self.names[id(p)], p.grad)

    def reduce(self, bucket: Any) -> torch.futures.Future[Tensor]:
        default_group: Any = None
        future = allreduce_hook(default_group, bucket)
        if self.mean is not None:
            for p, gradient in zip(bucket.parameters(), bucket.gradients(), strict=True):
                if id(p) in self.names and p.is_contiguous():  # the bucket's views ignore other layouts
                    self.mean.offer(self.names[id(p)], gradient, future.wait)
        return future


class ElasticAllReduce(ElasticHandler):
    """All hosts hold the same weights."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._offers = _Offers()
        self._mean: GradientMean | None = None
        self._reduced = self._drifted = self._in_backward = self._queued = False
        self._buffers = Buffers([])

    def prepare_ddp(self, model: DistributedDataParallel) -> None:
        """Send each bucket on as soon as it is averaged inside the host."""
        if self.config.workers > 1:  # launchers also wrap a single process, where autograd's hooks send
            model.register_comm_hook(self._offers, comm_hook)

    def _install(self) -> None:
        self._offers.names = {id(p): name for name, p in self._params.items()}
        self._buffers = Buffers(self.models)
        params: list[Any] = list(self._params.values())
        self._hooks += [p.register_post_accumulate_grad_hook(self._notice_gradient) for p in params]
        if self.config.workers == 1:
            self._hooks += [p.register_post_accumulate_grad_hook(self._offers.accumulated) for p in params]

    @contextmanager
    def backward(self, syncs: bool) -> Iterator[None]:
        """Average the gradients, so that clipping and the loss scaler see the mean."""
        syncs = syncs and all(getattr(model, "require_backward_grad_sync", True) for model in self.models)
        with super().backward(syncs):
            self._offers.mean = self._current_mean() if syncs and self._host.leads else None
            self._in_backward = True
            try:
                yield
            finally:
                self._offers.mean, self._in_backward = None, False
            if syncs:
                self._average_gradients()
            self._reduced = syncs

    def _average_gradients(self) -> None:
        self._queued = False
        names = self._lead(self._average_between_hosts)
        self._host.broadcast_([_gradient(self._params[name]) for name in names])

    def _average_between_hosts(self) -> list[str]:
        mean, buffers = self._membership.collective(self._attempt)
        self._buffers.load(buffers)
        return mean.apply()

    def _notice_gradient(self, _: Tensor) -> None:
        """Average again after a further, plain ``loss.backward()``, as in adversarial training."""
        if self._in_backward or self._queued or not self._reduced:
            return
        self._queued, engine = True, Variable._execution_engine
        # Queued twice, to run after DDP's own callback, which writes the mean of this host.
        engine.queue_callback(lambda: engine.queue_callback(self._average_gradients))

    def _current_mean(self) -> GradientMean:
        group = self._membership.group
        if self._mean is None or self._mean.group is not group:
            self._mean = None  # frees its buffers first
            whole = group.size == self.elastic.slots  # compiling for another size would prolong a recovery
            self._mean = GradientMean(group, self._params, self.config.averaging, fuse=whole)
        return self._mean

    def _attempt(self) -> tuple[GradientMean, Tensor | None]:
        mean = self._current_mean()
        rate = max(float(group.get("lr") or 0) for held in self.optimizers for group in held.param_groups)
        *_, buffers = self._membership.wait([*mean.finish(rate), self._buffers.broadcast(mean.group)])
        if not self._drifted and not math.isclose(min(mean.rates), max(mean.rates), rel_tol=1e-5):
            self._drifted = True
            logger.warning(
                "The hosts' learning rates differ (%.3g to %.3g), so their weights drift apart. Give all the "
                "same schedule; pass a metric that it depends on through plugin.mean().",
                *(min(mean.rates), max(mean.rates)),
            )
        return mean, buffers

    def _before_update(self) -> None:
        if not self._reduced:
            raise ParameterError(
                "the optimizer stepped with gradients that were not averaged between the hosts",
                "with a lighthouse they are averaged in accelerator.backward()",
                "call accelerator.backward(loss) instead of loss.backward(), the last time outside no_sync()",
            )

    def begin_step(self, step: int) -> None:
        """Also expect new gradients."""
        super().begin_step(step)
        self._reduced = self._queued = False

    def leave(self) -> None:
        """Also free the copy of the gradients."""
        super().leave()
        self._mean, self._buffers = None, Buffers([])
