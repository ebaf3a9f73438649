"""Only a failed connection is reported as a lost worker."""

from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from hf_decentral.errors import PeerLost
from hf_decentral.sync.transport import ProcessTransport
from hf_decentral.sync.transport.link.core import Link
from hf_decentral.sync.transport.link.staging import HostBuffers, StagedWork
from hf_decentral.sync.transport.lost import LinkError, is_connection_error
from tests.processes import run

HINT = "(run with NCCL_DEBUG=WARN for details)"


def _fail(rank):
    transport = ProcessTransport(20)
    with pytest.raises(RuntimeError) as unsupported:
        transport.average_(torch.zeros(2, dtype=torch.float8_e4m3fn))  # gloo cannot sum it
    with pytest.raises(RuntimeError) as sparse:
        transport.broadcast_(torch.zeros(2).to_sparse())
    return [isinstance(raised.value, PeerLost) for raised in (unsupported, sparse)], transport.gather(rank)


@pytest.mark.processes
def test_a_call_that_the_backend_rejects_blames_nobody():
    assert run(2, _fail) == [([False, False], [0, 1])] * 2


def make_nccl_error(text):
    return RuntimeError(f"{text} \nNCCL Last Error: ")


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (RuntimeError("[../third_party/gloo/gloo/transport/tcp/pair.cc:547] Read error"), True),
        (RuntimeError("Operation timed out!"), True),
        (RuntimeError("Application timeout caused pair closure"), True),
        (dist.DistBackendError("NCCL error in: ProcessGroupNCCL.cpp\nncclRemoteError"), True),
        (dist.DistBackendError("NCCL error in: ProcessGroupNCCL.cpp\nncclInvalidUsage"), False),
        (RuntimeError("NCCL operation timed out"), True),  # from torch 2.15 on
        (make_nccl_error("NCCL Async Error: remote process exited or there was a network error"), True),
        (make_nccl_error(f"NCCL Send failed: unhandled system error {HINT}"), True),
        (make_nccl_error(f"Failed to initialize NCCL communicator: invalid usage {HINT}"), False),
        (make_nccl_error(f"NCCL Send failed: invalid argument {HINT}"), False),
        (make_nccl_error(f"NCCL Send failed: unhandled cuda error {HINT}"), False),
        (RuntimeError("ProcessGroupGloo::allreduce: unsupported layout"), False),
        (RuntimeError("Input tensor data type is not supported for NCCL process group"), False),
        (NotImplementedError("in user code: log('NCCL error')"), False),
    ],
)
def test_which_errors_are_those_of_a_connection(error, expected):
    assert is_connection_error(error) == expected


def test_a_staged_wait_that_times_out_is_a_connection_error():
    with pytest.raises(LinkError, match="timed out") as raised:
        StagedWork(HostBuffers([torch.zeros(1)])).wait(timedelta(milliseconds=1))
    assert isinstance(raised.value, RuntimeError) and is_connection_error(raised.value)


def test_the_use_of_a_closed_link_is_a_connection_error_also_through_a_future():
    options = dist.ProcessGroupGloo._Options()
    options._devices = [dist.ProcessGroupGloo.create_device("127.0.0.1")]
    link = Link(dist.ProcessGroupGloo(dist.HashStore(), 0, 1, options), timedelta(seconds=60))
    link.abort()
    with pytest.raises(LinkError, match="closed") as direct:
        link.send(torch.zeros(1), 0, 0)
    assert is_connection_error(direct.value)

    work = StagedWork(buffers := HostBuffers([torch.zeros(1)]))
    work.complete(buffers, lambda: link.send(torch.zeros(1), 0, 0))
    with pytest.raises(RuntimeError, match="closed") as quoted:
        work.get_future().wait()  # as DDP waits
    assert is_connection_error(quoted.value)
