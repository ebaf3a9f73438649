"""A process group that sends CUDA tensors over gloo, staged in pinned memory.

It replaces NCCL through ssh and between distant machines; see ``routes.py``. Gloo's own CUDA support lacks
send and recv, and does not know which ranks share a machine. The group calls no NCCL, not even inside a
machine: background threads would launch its kernels in different orders on different GPUs, and could hang.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import AllToAllOptions, BarrierOptions, ReduceOp, Store, Work

from hf_decentral.sync.transport.link.staging import Stager
from hf_decentral.sync.transport.two_level import Finish, TwoLevelGloo

if TYPE_CHECKING:
    ProcessGroup = Any  # its overloads differ between versions of torch
else:
    ProcessGroup = dist.ProcessGroup

Tensors = list[Tensor]


def make_completed_work() -> Work:
    """Return the handle of an operation that has succeeded."""
    done: torch.futures.Future[None] = torch.futures.Future()
    done.set_result(None)
    work: Work = torch._C._distributed_c10d._create_work_from_future(done)
    return work


class StagedGroup(ProcessGroup):  # type: ignore[misc]
    """A process group for CPU and CUDA tensors. Its methods are those that torch.distributed and DDP call.

    Args:
        machines: the machine of each rank.
    """

    def __init__(self, store: Store, rank: int, machines: Sequence[int], timeout: timedelta) -> None:
        super().__init__(rank, len(machines))
        self._levels = TwoLevelGloo(store, rank, machines, timeout)
        self._gloo = self._levels.flat
        self._set_default_backend(self.BackendType.GLOO)
        for device in ("cpu", "cuda"):  # torch reads a group's name and devices from its backends
            self._register_backend(torch.device(device), self.BackendType.GLOO, self._gloo)
        self.stager = Stager()
        self._submit = self.stager.submit

    def _reduce(self, inputs: Tensors, outputs: Tensors | None, opts: Any, scatter: bool = False) -> Work:
        """Reduce each input over all ranks. With ``scatter``, its output gets only this rank's part."""
        op = ReduceOp.SUM if opts is None else getattr(opts, "reduceOp", opts)
        mean = op == ReduceOp.AVG
        if inputs[0].is_floating_point() and inputs[0].itemsize == 1:
            raise TypeError(f"gloo cannot reduce {inputs[0].dtype}; convert it to bfloat16")
        if mean or op == ReduceOp.SUM:
            op = ReduceOp.MAX if inputs[0].dtype == torch.bool else ReduceOp.SUM

        def start(sent: Tensors, received: Tensors) -> Finish:
            for tensor in sent:
                if mean and tensor.is_floating_point():  # first, or float16 could overflow
                    tensor.div_(self.size())
            return partial(finish, sent, received, [self._levels.start_all_reduce(t, op) for t in sent])

        def finish(totals: Tensors, received: Tensors, waits: list[Finish]) -> None:
            for index, total in enumerate(totals):
                waits[index]()
                if mean and not total.is_floating_point():
                    total.div_(self.size(), rounding_mode="trunc")
                if scatter:
                    received[index].copy_(total.view(self.size(), len(received[index]))[self.rank()])

        return self._submit(start, inputs, outputs)

    def allreduce(self, tensors: Tensors | Tensor, opts: Any = None) -> Work:
        """Reduce tensors in place."""
        return self._reduce([tensors] if isinstance(tensors, Tensor) else tensors, None, opts)

    def reduce(self, tensors: Tensors, opts: Any) -> Work:
        """Reduce a tensor into the root's."""
        return self._reduce(tensors, None if opts.rootRank == self.rank() else [], opts)

    def reduce_scatter(self, outputs: Tensors, inputs: list[Tensors], opts: Any = None) -> Work:
        """Reduce lists of equally large tensors, and keep the one at this rank's index."""
        return self._reduce([torch.stack(parts) for parts in inputs], outputs, opts, scatter=True)

    def reduce_scatter_single(self, output: Tensor, input: Tensor, opts: Any = None) -> Work:
        """Reduce a tensor, and keep this rank's part."""
        return self._reduce([input], [output], opts, scatter=True)

    def reduce_scatter_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        """Reduce several tensors, and keep this rank's part of each."""
        return self._reduce(inputs, outputs, opts, scatter=True)

    def broadcast(self, tensors: Tensors, opts: Any = None) -> Work:
        """Overwrite a tensor with the root's."""
        root = 0 if opts is None else opts.rootRank
        return self._submit(lambda own, _: self._levels.start_broadcast(own[0], root), tensors)

    def allgather(self, outputs: list[Tensors], inputs: Tensors, opts: Any = None) -> Work:
        """Gather every rank's tensor into a list."""
        if len({tensor.numel() for tensor in outputs[0]}) > 1:  # NCCL allows that, gloo does not
            return self.alltoall(outputs[0], inputs * self.size())

        def start(sent: Tensors, received: Tensors) -> Finish:
            whole = received[0].new_empty(self.size() * len(received[0]))
            received[:] = whole.view(self.size(), len(received[0]))
            return self._levels.start_all_gather(whole, sent[0])

        return self._submit(start, inputs, outputs[0])

    def all_gather_single(self, output: Tensor, input: Tensor, opts: Any = None) -> Work:
        """Gather every rank's tensor into one."""
        return self.all_gather_single_coalesced([output], [input])

    def all_gather_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        """Gather each input of every rank into its output."""

        def start(sent: Tensors, received: Tensors) -> Finish:
            waits = list(map(self._levels.start_all_gather, received, sent))
            return lambda: [wait() for wait in waits]

        return self._submit(start, inputs, outputs)

    def gather(self, outputs: list[Tensors], inputs: Tensors, opts: Any) -> Work:
        """Gather every rank's tensor into the root's list."""

        def start(own: Tensors, parts: Tensors) -> Finish:
            work: Work = self._gloo.gather([parts] if parts else [], own, opts)
            return work.wait

        return self._submit(start, inputs, outputs[0] if outputs else [])

    def gather_single(self, output: Tensor, input: Tensor, opts: Any) -> Work:
        """Gather every rank's tensor into one of the root."""
        is_root = opts.rootRank == self.rank()
        return self.gather([list(output.view(self.size(), input.numel()))] if is_root else [], [input], opts)

    def scatter(self, outputs: Tensors, inputs: list[Tensors], opts: Any) -> Work:
        """Give each rank its tensor of the root's list."""

        def start(parts: Tensors, own: Tensors) -> Finish:
            work: Work = self._gloo.scatter(own, [parts] if parts else [], opts)
            return work.wait

        return self._submit(start, inputs[0] if inputs else [], outputs)

    def all_to_all_single(
        self, output: Tensor, input: Tensor, output_rows: list[int], input_rows: list[int], opts: Any = None
    ) -> Work:
        """Send each rank its rows of a tensor; empty lists mean equally many."""
        sizes = [
            [count * math.prod(tensor.shape[1:]) for count in rows]
            for tensor, rows in ((output, output_rows), (input, input_rows))
        ]
        return self._submit(
            lambda sent, got: self._start_all_to_all(got[0], sent[0], sizes), [input], [output]
        )

    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        """Send each rank its tensor of a list."""

        def start(sent: Tensors, received: Tensors) -> Finish:
            sizes = [[len(part) for part in parts] for parts in (received, sent)]
            whole = received[0].new_empty(sum(sizes[0]))
            received[:] = torch.split(whole, sizes[0])
            return self._start_all_to_all(whole, torch.cat(sent), sizes)

        return self._submit(start, inputs, outputs)

    def _start_all_to_all(self, output: Tensor, input: Tensor, sizes: list[list[int]]) -> Finish:
        work: Work = self._gloo.alltoall_base(output, input, *sizes, AllToAllOptions())
        return work.wait

    def barrier(self, opts: BarrierOptions | None = None) -> Work:
        """Wait for all ranks, and for this group's earlier collectives."""
        return self._submit(lambda *_: self._gloo.barrier(opts or BarrierOptions()).wait, [])

    def send(self, tensors: Tensors, peer: int, tag: int) -> Work:
        """Send a tensor to one rank."""
        return self._submit(lambda own, _: self._gloo.send(own, peer, tag).wait, tensors, [], in_order=False)

    def recv(self, tensors: Tensors, peer: int, tag: int) -> Work:
        """Receive a tensor from one rank."""
        if tensors[0].is_cpu:  # gloo's own handle, whose timeout closes the connections
            work: Work = self._gloo.recv(tensors, peer, tag)
            return work
        return self._submit(lambda _, own: self._gloo.recv(own, peer, tag).wait, [], tensors, in_order=False)

    allreduce_coalesced = allreduce
    # The names before torch 2.13.
    alltoall_base = all_to_all_single
    _allgather_base = all_gather_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    _reduce_scatter_base = reduce_scatter_single
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
