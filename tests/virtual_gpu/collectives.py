"""Check a script's own collectives on the default group, against values that each rank can compute."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.distributed import _functional_collectives as functional
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close

from hf_decentral import QuantizedAllReduce
from hf_decentral.sync.transport.frames import FrameExchange
from hf_decentral.sync.transport.interception import CollectiveWatch
from hf_decentral.sync.transport.small_collectives import shorten_small_collectives


@contextmanager
def record_shortened_calls() -> Iterator[list[bool]]:
    """Yield a list that says of each collective whether it took one message, rather than torch's way."""
    calls, exchange = [], FrameExchange.exchange

    def record(*args):
        calls.append((received := exchange(*args)) is not None)
        return received

    with patch.object(FrameExchange, "exchange", record):
        yield calls


def make_inputs(device: torch.device) -> tuple[int, int, torch.Tensor]:
    """Return the rank, the world's size, and all ranks' tensors, which have a row for each rank."""
    size = dist.get_world_size()
    return dist.get_rank(), size, torch.arange(size * size * 2.0, device=device).view(size, size, 2)


def check_reductions(device: torch.device) -> None:
    rank, size, every = make_inputs(device)
    for op, inputs, expected in (
        (dist.ReduceOp.SUM, every.bfloat16(), every.sum(0).bfloat16()),
        (dist.ReduceOp.SUM, every > 13, (every > 13).any(0)),
        (dist.ReduceOp.AVG, every, every.mean(0)),
        (dist.ReduceOp.AVG, every.half() + 60000, every.half()[0] + 60000),
        (dist.ReduceOp.MAX, every[:, 0, 0].long(), every[-1, 0, 0].long()),
    ):
        with torch.inference_mode():
            dist.all_reduce(own := inputs[rank].clone(), op)
        assert_close(own, expected)
    dist.reduce(own := every[rank].clone(), size - 1)
    assert_close(own, every.sum(0) if rank == size - 1 else every[rank])
    dist.reduce_scatter(own := every.new_empty(2), list(every[rank]))
    assert_close(own, every.sum(0)[rank])
    dist.reduce_scatter_tensor(own := every.new_empty(1, 2), every[rank], async_op=True)
    dist.all_gather_into_tensor(whole := every.new_empty(size, 2), own)  # no wait is needed on NCCL's stream
    assert_close(whole, every.sum(0))
    assert_close(functional.all_reduce(every[rank], "sum", dist.group.WORLD) + 0, every.sum(0))
    assert_close(functional.all_gather_tensor(every[rank], 0, dist.group.WORLD) + 0, every.flatten(0, 1))


def check_transfers(device: torch.device) -> None:
    rank, size, every = make_inputs(device)
    for root in range(size):
        dist.broadcast(own := every[rank].clone().T, root)
        assert_close(own, every[root].T)
    dist.all_gather(parts := list(torch.zeros_like(every)), every[rank])
    assert_close(parts, list(every))
    dist.all_gather(parts := [every.new_zeros(k, 2) for k in range(size)], every[rank, :rank])
    assert_close(parts, [every[k, :k] for k in range(size)])
    parts = list(torch.zeros_like(every)) if rank == 1 else None
    dist.gather(every[rank], parts, 1)
    dist.scatter(own := every.new_zeros(size, 2), parts, 1)
    assert_close(own, every[rank])
    for rows in (None, [1] * size):
        dist.all_to_all_single(own.zero_(), every[rank], rows, rows)
        assert_close(own, every[:, rank])
    receive = dist.irecv(own, (rank - 1) % size)
    dist.barrier()  # a pending message holds up nothing
    dist.batch_isend_irecv([dist.P2POp(dist.isend, every[rank], (rank + 1) % size)])[0].wait()
    receive.wait()
    assert_close(own, every[rank - 1])
    dist.all_gather_object(values := [None] * size, "x" * rank)
    dist.broadcast_object_list(last := [rank], size - 1)
    assert (values, last) == (["x" * k for k in range(size)], [size - 1])


def check_small_collectives(device: torch.device) -> None:
    """Repeat the checks as after the start of a training, when balancing must see the collectives too."""
    shorten_small_collectives(machines=dist.get_world_size())  # so that gathers are shortened too
    with record_shortened_calls() as calls:
        check_reductions(device)
        check_transfers(device)
    assert calls[-5:] == [True, False, True, False, True], calls  # not for uneven sizes
    seen = []
    watch = CollectiveWatch(seen.append)
    watch.start()
    dist._broadcast_coalesced(dist.group.WORLD, [torch.ones(1, device=device)], 100, 0)  # DDP's own
    dist.all_reduce(torch.ones(1, device=device))
    watch.stop()
    assert seen == ["allreduce"], seen


def check_ddp(device: torch.device) -> DistributedDataParallel:
    rank, _, every = make_inputs(device)
    for hook in (fp16_compress_hook, None):
        model = DistributedDataParallel(torch.nn.Linear(2, 1).to(device), find_unused_parameters=bool(hook))
        if hook:
            model.register_comm_hook(None, hook)
        for _ in range(2):  # the second pass rebuilds the buckets
            model.zero_grad()
            model(every[rank]).sum().backward()
            assert_close(model.module.weight.grad[0], every.sum(1).mean(0), rtol=2e-3 * bool(hook), atol=1e-5)
    for is_static in (False, True):
        check_ddp_messages(device, is_static)
    return model


def check_ddp_messages(device: torch.device, is_static: bool) -> None:
    """Check the buffers and the map of used parameters of a model with quantized gradients."""
    rank, _, every = make_inputs(device)
    layer = torch.nn.Linear(2, 1)
    layer.unused, layer.mark = torch.nn.Parameter(torch.ones(1)), torch.nn.Buffer(torch.zeros(3))
    model = DistributedDataParallel(layer.to(device), find_unused_parameters=True, static_graph=is_static)
    QuantizedAllReduce("int8", hosts=(0, 0, 1, 1)).attach(model)
    for step in range(3):
        model.zero_grad()
        layer.mark.fill_(step + rank)
        model(every[rank]).sum().backward()
        assert layer.mark.tolist() == [step] * 3 and layer.unused.grad is None
        assert_close(layer.weight.grad[0], every.sum(1).mean(0))
