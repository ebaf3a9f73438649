"""Check on virtual GPUs what streamed gossip holds there, and that its steps never stop the host."""

import gc
import os
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn

from hf_decentral import decentralize, gossip
from tests.virtual_gpu import events

RANK = int(os.environ["RANK"])
GPU = torch.device("cuda", RANK)
ROWS = (288, *[128] * 5)  # the first has 31 % of the weights, as GPT-2's embedding does


# The model has a thousandth of GPT-2's weights, and so have the parts that are handled at once.
@patch("hf_decentral.sync.gossip.averaging.stream._MAX_CHUNK_ELEMENTS", 1 << 11)
@patch("hf_decentral.sync.gossip.machines._AVERAGE_ELEMENTS", 1 << 12)
@patch("hf_decentral.sync.gossip.stream._CATCH_UP_BYTES", 1 << 13)
@patch("hf_decentral.sync.transport.pinned._PAGE", 1 << 12)
def check(hosts, dtype, averaging="stream(8, 2)"):
    torch.manual_seed(RANK)
    model = nn.ParameterList(torch.randn(rows, 128).to(GPU, dtype) for rows in ROWS)
    for p in model:
        p.grad = torch.randn(p.shape).to(p)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    gc.collect()
    before, size = torch.cuda.memory_allocated(), sum(p.nbytes for p in model)
    handle = gossip(decentralize(optimizer, "complete", averaging=averaging, hosts=hosts, model=model))
    copies = {}

    def record_peak(name):
        copies[name] = (torch.cuda.max_memory_allocated() - before) / size
        torch.cuda.reset_peak_memory_stats()

    torch.cuda.reset_peak_memory_stats()
    for step in range(1, 6):
        optimizer.step()
        copies[step] = (events.steps[-2]["peak"] - before) / size
    waits = [key for key in events.steps[-2] if key.startswith("sync")]
    with handle.averaged(model):
        record_peak("evaluation")
    handle.exchange.show_until_next_step()
    handle.exchange.restore_local_weights()
    record_peak("a loop's evaluation")
    if (shared := handle.exchange.release_model()) is not None:  # as when auto changes the schedule
        handle.exchange.continue_from(shared)
        pairs = zip(shared.values, handle.exchange.model.values, strict=True)
        assert all(old is new and new.is_pinned() for old, new in pairs)
    handle.average_parameters(model)
    record_peak("end")
    assert max(copies.values()) <= 0.5 and not waits, (hosts, dtype, copies, waits)
    first, *others = handle.transport.gather(torch.cat([p.detach().cpu() for p in model]))
    assert all(torch.equal(first, other) for other in others)
    handle.remove()
    handle.transport.release()


if __name__ == "__main__":
    torch.cuda.set_device(GPU)
    dist.init_process_group("nccl")
    machines = tuple(range(dist.get_world_size()))
    check(machines, torch.float32)
    check(machines, torch.bfloat16)
    check(machines, torch.float32, "stream(5, 2, 3)")
    check((0,) * len(machines), torch.float32)
