"""Check on virtual GPUs what streamed gossip holds there, and that its steps never stop the host."""

import gc
import os
from contextlib import nullcontext
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn

from hf_decentral import decentralize, gossip
from tests.virtual_gpu import events
from tests.virtual_gpu.install import fill_card

RANK = int(os.environ["RANK"])
GPU = torch.device("cuda", RANK)
ROWS = (288, *[128] * 5)  # the first has 31 % of the weights, as GPT-2's embedding does


# The model has a thousandth of GPT-2's weights, and so have the parts that are handled at once.
@patch("hf_decentral.sync.gossip.stream.rule._MAX_CHUNK_ELEMENTS", 1 << 11)
@patch("hf_decentral.sync.gossip.stream.machines._AVERAGE_ELEMENTS", 1 << 12)
@patch("hf_decentral.sync.gossip.stream.catch_up._ROUND_BYTES", 1 << 13)
@patch("hf_decentral.sync.gossip.decisions._SAMPLED_ELEMENTS", 1 << 7)
@patch("hf_decentral.sync.transport.pinned._PAGE", 1 << 12)
@fill_card()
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


def train(full_from):
    """Return the results of a run whose GPU is full from a step on, and the steps with its state there."""
    torch.manual_seed(RANK)
    model = nn.ParameterList([torch.randn(24, 16).to(GPU)])
    model[0].grad = torch.randn(24, 16).to(GPU)
    optimizer, hosts = torch.optim.SGD(model.parameters(), lr=0.1), tuple(range(dist.get_world_size()))
    handle = gossip(decentralize(optimizer, "complete", averaging="stream(2, 2)", hosts=hosts, model=model))
    results, on_gpu = [], []
    for step in range(1, 13):
        with fill_card() if step >= full_from else nullcontext():
            optimizer.step()
        shared = handle.exchange.model
        on_gpu += [step] * all(x.is_cuda for x in (*shared.values, *shared.residuals.tensors.values()))
        if step == 4:
            assert not any(events.count(each, "sync") for each in events.steps[-3:])
            with handle.averaged(model):
                results.append(model[0].detach().cpu())
        if step == 7:
            results.append(handle.state_dict()["states"][0]["values"][0].clone())
    handle.average_parameters(model)
    handle.remove()
    handle.transport.release()
    return [*results, model[0].detach().cpu()], on_gpu


def check_state_on_gpu():
    """Check that the state leaves the GPU for an evaluation, a save or lack of room, and changes no bit."""
    (expected, never), (results, on_gpu) = train(full_from=0), train(full_from=10)
    assert (never, on_gpu) == ([], [3, 4, 6, 7, 9, 10, 11]), (never, on_gpu)
    torch.testing.assert_close(results, expected, rtol=0, atol=0)


if __name__ == "__main__":
    torch.cuda.set_device(GPU)
    dist.init_process_group("nccl")
    machines = tuple(range(dist.get_world_size()))
    check(machines, torch.float32)
    check(machines, torch.bfloat16)
    check(machines, torch.float32, "stream(5, 2, 3)")
    check((0,) * len(machines), torch.float32)
    check_state_on_gpu()
