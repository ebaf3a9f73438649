"""Count the launches that streamed gossip adds to a step of a Llama with 1.2B parameters.

    TRITON_INTERPRET=1 python -m tests.sync.gossip.stream_launches

The weights are meta tensors, and neither kernels nor transfers run. Each of torch's operations counts once.
"""

from collections import Counter
from contextlib import ExitStack, nullcontext
from itertools import product
from types import SimpleNamespace
from unittest.mock import Mock, patch

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from hf_decentral.sync.gossip.averaging.base import StreamSchedule
from hf_decentral.sync.gossip.stream import edits, fragments, fused, shared_model
from hf_decentral.sync.gossip.stream.exchange import Stream
from hf_decentral.sync.transport import InMemoryTransport
from hf_decentral.utils import kernel_check
from tests.operations import Operations
from tests.sync.codecs.triton_tools import count_work

LAYER = [(2048, 2048), (512, 2048), (512, 2048), (2048, 2048), (8192, 2048), (8192, 2048), (2048, 8192)]
LLAMA = [(128256, 2048), *[*LAYER, (2048,), (2048,)] * 16, (2048,)][::-1]


class SkipCopiesToHost(TorchDispatchMode):
    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        if operation is torch.ops.aten.copy_.default and args[1].is_meta:
            return args[0]
        return operation(*args, **kwargs or {})


def build_stream(schedule, hosts, is_offloaded):
    params = [torch.empty(shape, device="meta") for shape in LLAMA]
    transport = InMemoryTransport(hosts)
    transport.local = (0,)
    gossip = Mock(workers=hosts, transport=transport, step=0, postponed=None)
    gossip.optimizer = torch.optim.SGD(params)
    gossip.plan.hosts = tuple(range(hosts))
    gossip.slices.worker_shares = None
    gossip.record_peer_loss_or_abandon_if_stopping = nullcontext
    gossip.buckets = SimpleNamespace(list_deduplicated_params=lambda: params)
    stream = Stream(gossip, schedule, None)
    place = "cpu" if is_offloaded else "meta"  # memory that nothing touches is not really taken
    with (
        patch.object(shared_model, "all_finite", lambda _: True),
        patch.object(shared_model, "_move_to_host", lambda _, x: torch.empty(x.shape[1:], device=place)),
        patch.object(torch.Tensor, "new_zeros", torch.Tensor.new_empty),
    ):
        stream._adopt(shared_model.SharedModel(params, transport), {})
    return stream


def count_steps(schedule, hosts, has_triton=True, is_offloaded=False):
    """Return the launches by name for each step in which the fragments have their turns once."""
    with ExitStack() as stack:
        stack.enter_context(patch.object(kernel_check, "TRITON_DEVICE_TYPES", ("meta",) * has_triton))
        for module in (fused, edits):
            stack.enter_context(patch.object(module, "_passes_check", lambda *_: True))
        transfer = stack.enter_context(patch.object(fragments, "BucketTransfer"))
        transfer.side_effect = lambda _, received, *args, **options: Mock(result=lambda: received)
        stream = build_stream(schedule, hosts, is_offloaded)
        work = stack.enter_context(count_work(executes=False))
        stack.enter_context(SkipCopiesToHost())
        steps = []
        for _ in range(schedule.delay + schedule.steps_between_turns):
            work.kernels.clear()
            with Operations() as operations:
                stream.prepare_params_for_update()
                stream.start_sending_updated_params()
            steps.append(Counter(operations.counts + work.kernels))
        return steps[schedule.delay :]


if __name__ == "__main__":
    for hosts, schedule in (2, (2, 2)), (2, (25, 2)), (2, (25, 2, 5)), (2, (75, 3, 18)), (3, (25, 3)):
        for has_triton, is_offloaded in product((False, True), repeat=2):
            steps = count_steps(StreamSchedule(*schedule), hosts, has_triton, is_offloaded)
            most = max(step.total() for step in steps)
            print(f"{hosts} hosts, stream{schedule}, {has_triton=}, {is_offloaded=}: {most}", flush=True)
