"""The quantized All-Reduce of several workers in one process, for the benchmarks of loss and for tests."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from unittest.mock import patch

import torch
from torch import Tensor

from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.codecs.gradients import low_bit
from hf_decentral.sync.codecs.gradients.formats import build_format, count_messages
from hf_decentral.sync.codecs.gradients.low_bit import add_gradients_to_residual
from hf_decentral.sync.transport.collectives import CollectiveKind, Steps, WorkerPosition


class SimulatedAllReduce:
    """A simulation of the quantized All-Reduce for workers in one process. Its results are bitwise equal to
    those of a real run with one worker per host.

    Args:
        code: the format, as for ``QuantizedAllReduce``.
        parameters: named tensors ``[W, *shape]``, in the model's order.
        residual_dtype: to which the residuals are rounded after each step, as a GPU's kernels do.

    Attributes:
        workers: each worker's :class:`QuantizedReducer`.
    """

    def __init__(
        self, code: str, parameters: Iterable[tuple[str, Tensor]], residual_dtype: torch.dtype | None = None
    ) -> None:
        self._residual_dtype = residual_dtype
        named = list(parameters)[::-1]
        shapes = {name: tensor.shape[1:] for name, tensor in named}
        like = named[0][1]
        self._sends_residuals = count_messages(code) > 1
        self.workers = [
            QuantizedReducer(shapes, build_format(code), WorkerPosition(w, len(like)), like.device)
            for w in range(len(like))
        ]

    @torch.no_grad()
    def reduce_(self, gradients: Mapping[str, Tensor]) -> None:
        """Average stacked gradients over the workers, in place; each is contiguous, ``[workers, *shape]``."""
        rows = [{name: g[w].view(-1) for name, g in gradients.items()} for w in range(len(self.workers))]
        if self._sends_residuals:
            for chunk in self.workers[0].list_residual_chunks():
                simulate_collectives([worker.iter_residual_collectives(chunk) for worker in self.workers])
        with patch.object(low_bit, "add_gradients_to_residual", self._add_and_round):
            for chunk in self.workers[0].chunks:
                pairs = zip(self.workers, rows, strict=True)
                simulate_collectives(
                    [worker.iter_all_reduce_collectives(chunk, own) for worker, own in pairs]
                )
        for worker in self.workers:
            worker.finish_step(worker.checksum)
            worker.turn += 1
            if self._residual_dtype:
                for residual in worker._residuals.values():
                    residual.write(residual.read().to(self._residual_dtype))

    def _add_and_round(self, tiles: Tensor, residual: Tensor, *norms: Tensor | None) -> Tensor:
        """Below 4 bits, the kernels also round the residual once it includes the gradient."""
        used = add_gradients_to_residual(tiles, residual, *norms)
        if self._residual_dtype:
            residual.copy_(residual.to(self._residual_dtype))
        return used


def simulate_collectives(workers: Sequence[Steps], workers_per_host: int = 1) -> None:
    """Simulate a reduction in this process: advance every worker's generator of collectives in lockstep.

    Args:
        workers: host by host.
    """
    requests = [next(steps) for steps in workers]
    while requests:
        hop = requests[0].hop
        sent = [request.tensor.clone() for request in requests]  # a worker that continues may overwrite it
        requests = []
        for rank, steps in enumerate(workers):
            host, local = divmod(rank, workers_per_host)
            if hop in (CollectiveKind.SCATTER_INSIDE, CollectiveKind.GATHER_INSIDE):
                peers = sent[rank - local : rank - local + workers_per_host]
                place = local
            else:
                peers = sent[local::workers_per_host]
                place = host
            received = peers if hop.is_gather else [x.chunk(len(peers))[place] for x in peers]
            with suppress(StopIteration):
                requests.append(steps.send(torch.cat(received)))
