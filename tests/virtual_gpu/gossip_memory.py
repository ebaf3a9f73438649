"""Check on two or four virtual GPUs what compressed gossip holds, and that offloading changes no bit."""

import copy
import gc
import os
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.testing import assert_close

from hf_decentral import decentralize, gossip

RANK = int(os.environ["RANK"])
GPU = torch.device("cuda", RANK)
ROWS = (288, *[128] * 5)  # the first has 31 % of the weights, as GPT-2's embedding does


def train(averaging, dtype=torch.float32, saved=None):
    """Return the peak of extra copies, a checkpoint of step 3, and the weights and state after step 6."""
    torch.manual_seed(RANK)
    params = [nn.Parameter(torch.randn(rows, 128).to(GPU, dtype)) for rows in ROWS]
    for p in params:
        p.grad = torch.randn(p.shape).to(p)
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    before, optimizer = torch.cuda.memory_allocated(), torch.optim.SGD(params, lr=0.1)
    handle = gossip(decentralize(optimizer, "one_peer_exponential", averaging=averaging, bucket_mb=0.01))
    for _ in range(1 if saved else 3):
        optimizer.step()
    state = handle.state_dict()  # with a round in flight
    copies = (torch.cuda.max_memory_allocated() - before) / sum(p.nbytes for p in params)
    if saved:
        handle.load_state_dict(saved[1])
        for p, weights in zip(params, saved[0], strict=True):
            p.data.copy_(weights)
    saved = [p.detach().cpu() for p in params], copy.deepcopy(state)
    for _ in range(3):
        optimizer.step()
        handle.discard_exchange()  # a dropped round leaves no trace
    end = [p.detach().cpu() for p in params], copy.deepcopy(handle.state_dict()["states"])
    handle.remove()
    handle.transport.release()
    return copies, saved, end


@patch("hf_decentral.sync.gossip.decisions._SAMPLED_ELEMENTS", 1 << 7)
@patch("hf_decentral.sync.transport.pinned._PAGE", 1 << 12)
def compare_with_resident_state(*case):
    """Return the copies with and without offloading."""
    with patch.dict(os.environ, LOCAL_WORLD_SIZE=str(10**12)):  # the machine's memory does not suffice
        resident, resident_saved, expected = train(*case)
    offloaded, saved, end = train(*case)
    assert_close(saved[1]["states"], resident_saved[1]["states"], rtol=0, atol=0, check_device=False)
    for got in (end, train(*case, resident_saved)[2]):
        assert_close(got, expected, rtol=0, atol=0, check_device=False)
    print(f"{case}: {offloaded:.1f} extra copies on the GPU, and {resident:.1f} without offloading")
    return offloaded, resident


if __name__ == "__main__":
    torch.cuda.set_device(GPU)
    dist.init_process_group("nccl")
    offloaded, resident = compare_with_resident_state("int4", torch.float32)
    assert offloaded <= 3.1 < resident, (offloaded, resident)
    offloaded, resident = compare_with_resident_state("choco(int4, 0.7)", torch.bfloat16)
    assert offloaded <= 4.7 < resident, (offloaded, resident)
