"""What gossip adds to local training: one receive buffer, and nothing anew in a step."""

from __future__ import annotations

import pytest
import torch

from hf_decentral import decentralize, gossip
from tests import allocations
from tests.sync.launches import run_among

pytestmark = pytest.mark.processes

SIZE = 1 << 19  # more than one chunk of the weighted sum and of the codecs
BUFFERS = {"aer": 1, "complete": 1, "one_peer_exponential": 1, "ring": 2}
CODECS = ["bf16", "fp16", "int8", "int4"]


def allocated(worker: int, topology: str, averaging: str = "plain") -> tuple[int, float]:
    """Bytes that two exchanges allocate once buffers stand, and the parameters held besides."""
    x = torch.nn.Parameter(torch.zeros(SIZE))
    optimizer = decentralize(torch.optim.SGD([x], lr=0.1), topology, averaging=averaging)
    for _ in range(3):
        x.grad = torch.ones(SIZE)
        optimizer.step()
    handle = gossip(optimizer)
    return allocations.of_exchanges(handle, 2), allocations.held(handle) / x.nbytes


@pytest.mark.parametrize(("topology", "buffers"), BUFFERS.items())
def test_an_exchange_allocates_nothing_and_keeps_one_buffer_a_neighbour(topology: str, buffers: int) -> None:
    for fresh, held in run_among(BUFFERS, 4, allocated, topology):
        assert fresh < SIZE // 250, "bytes allocated in two exchanges"
        assert held <= buffers * 1.05


@pytest.mark.parametrize("averaging", CODECS)
def test_encoding_and_decoding_allocate_nothing(averaging: str) -> None:
    cases = [("one_peer_exponential", codec) for codec in CODECS]
    for fresh, _ in run_among(cases, 2, allocated, "one_peer_exponential", averaging):
        assert fresh < SIZE // 250, "bytes allocated in two exchanges"
