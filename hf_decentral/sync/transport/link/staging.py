"""Hold GPU tensors in pinned memory while gloo works on them."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from datetime import timedelta
from functools import partial

import torch
from torch import Tensor
from torch._C._distributed_c10d import Work

from hf_decentral.sync.transport.background import BackgroundThread, get_copy_stream
from hf_decentral.sync.transport.lost import LinkError

logger = logging.getLogger(__name__)

Start = Callable[[list[Tensor], list[Tensor]], Callable[[], object]]
"""Starts an operation, given the CPU copies of its inputs and outputs, and returns its wait."""


class HostBuffers:
    """Flat CPU copies of an operation's tensors. Create it on the calling thread, which it does not block.

    Args:
        outputs: the tensors that get the results; None if the inputs do.
    """

    def __init__(self, inputs: Sequence[Tensor], outputs: Sequence[Tensor] | None = None) -> None:
        self.targets = list(inputs if outputs is None else outputs)
        self.gpu = next((tensor.device for tensor in (*inputs, *self.targets) if tensor.is_cuda), None)
        # Inference mode is turned off, since gloo's threads cannot write to inference tensors.
        with torch.inference_mode(False), torch.no_grad():
            self.inputs = [_flatten(_allocate(tensor).copy_(tensor, non_blocking=True)) for tensor in inputs]
            self.outputs = self.inputs if outputs is None else [_flatten(_allocate(t)) for t in outputs]
        self._copied = None
        if self.gpu is not None:
            self._copied = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
            self._copied.record(torch.cuda.current_stream(self.gpu))

    def wait_for_gpu(self) -> None:
        """Block a background thread until the inputs are here, and no earlier kernel uses the targets."""
        if self._copied is not None:
            torch.cuda.set_device(self.gpu)  # or this thread would create a context on GPU 0
            self._copied.synchronize()

    def write_results(self) -> None:
        """Copy the outputs to the targets, and block until any stream may use them."""
        if self.gpu is None:
            return self._copy_outputs()
        with torch.cuda.stream(get_copy_stream(self.gpu)):
            return self._copy_outputs()

    @torch.inference_mode()
    def _copy_outputs(self) -> None:
        for target, output in zip(self.targets, self.outputs, strict=True):
            target.data.copy_(output.view(target.dtype).view(target.shape))  # NCCL hides from autograd too


def allocate_on_host(shape: Sequence[int], dtype: torch.dtype, for_gpu: bool) -> Tensor:
    """Return an uninitialized CPU tensor; for a GPU it is pinned, as far as the system allows."""
    if for_gpu:
        try:
            return torch.empty(shape, dtype=dtype, device="cpu", pin_memory=True)
        except RuntimeError as error:
            if "out of memory" not in str(error):
                raise
            logger.debug("This system pins no more memory, as under WSL2, so GPU copies are slower.")
    return torch.empty(shape, dtype=dtype, device="cpu")


def _allocate(like: Tensor) -> Tensor:
    return allocate_on_host(like.shape, like.dtype, like.is_cuda)


def _flatten(tensor: Tensor) -> Tensor:
    as_bytes = tensor.itemsize == 1 and tensor.dtype != torch.int8  # gloo lacks bool and float8
    return tensor.view(-1).view(torch.uint8) if as_bytes else tensor.view(-1)


class StagedWork(Work):
    """The handle of an operation on :class:`HostBuffers`. Unlike NCCL's, its ``wait`` blocks the thread."""

    def __init__(self, buffers: HostBuffers) -> None:
        super().__init__()
        self._targets = buffers.targets
        self._gpu = buffers.gpu
        self._done: Future[None] = Future()

    def complete(self, buffers: HostBuffers, wait_for_gloo: Callable[[], object]) -> None:
        """Wait for the transfer on a background thread, and publish its results or its error."""
        try:
            buffers.wait_for_gpu()
            wait_for_gloo()
            buffers.write_results()
        except Exception as error:
            self._done.set_exception(error)
        else:
            self._done.set_result(None)

    def writes_to(self, tensor: Tensor) -> bool:
        """Return whether a result overlaps a dense tensor in memory."""
        return any(-own.nbytes < own.data_ptr() - tensor.data_ptr() < tensor.nbytes for own in self._targets)

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait for the results. Without a timeout, or with zero, the group's applies."""
        if not wait([self._done], timeout.total_seconds() if timeout else None).done:
            raise LinkError("the wait for a transfer timed out")
        self._done.result()
        return True

    def is_completed(self) -> bool:
        """Return whether the operation has succeeded or failed."""
        return self._done.done()

    def result(self) -> list[Tensor]:
        """Wait for the results, and return them."""
        self.wait()
        return self._targets

    def get_future(self) -> torch.futures.Future[list[Tensor]]:
        """Return a future of the results, as DDP and its hooks need it."""
        ended: torch.futures.Future[None] = torch.futures.Future(devices=[self._gpu] if self._gpu else None)
        # C++ sees an error that a callback raises, but takes that of set_exception() for a value.
        results = ended.then(lambda _: self.result())
        self._done.add_done_callback(lambda _: ended.set_result(None))
        return results


class Stager:
    """Runs operations on CPU copies of their tensors.

    A call queues the copy from the GPU and returns. One thread starts the transfers in the order of the
    calls, and another waits for them and copies the results back.
    """

    def __init__(self) -> None:
        self._starter = BackgroundThread()
        self._finisher = BackgroundThread()
        for thread in (self._finisher, self._starter):
            # The threads are also stopped at exit, since one that is still inside torch would abort the
            # process.
            weakref.finalize(self, thread.close)
        self._works: list[weakref.ref[StagedWork]] = []

    def list_running_works(self) -> list[StagedWork]:
        """Return the handles of the ordered operations that have not ended."""
        return [work for ref in self._works if (work := ref()) and not work.is_completed()]

    def submit(
        self, start: Start, inputs: list[Tensor], outputs: list[Tensor] | None = None, in_order: bool = True
    ) -> Work:
        """Queue an operation; without ``outputs`` it is in place."""
        running = self.list_running_works()
        for earlier in running:  # NCCL's stream lets a call read the result of the one before
            if any(map(earlier.writes_to, inputs)):
                earlier.wait()
        buffers = HostBuffers(inputs, outputs)
        work = StagedWork(buffers)

        def start_when_copied() -> Callable[[], object]:
            buffers.wait_for_gpu()
            return start(buffers.inputs, buffers.outputs)

        started = self._starter.submit(start_when_copied)
        # A message may wait for its peer longer than the calls after it.
        finisher = self._finisher if in_order else BackgroundThread()
        finisher.submit(partial(work.complete, buffers, lambda: started()()))
        if in_order:
            self._works = [weakref.ref(item) for item in (*running, work)]
        return work
