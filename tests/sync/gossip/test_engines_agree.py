"""The simulator and the processes run the same code and give the same numbers."""

from __future__ import annotations

from itertools import cycle, groupby, product

import numpy as np
import pytest
import torch
from torch import Tensor

from hf_decentral.sync.gossip import decentralize, gossip
from hf_decentral.sync.transport import InMemoryTransport
from hf_decentral.topology import TABLE, Topology
from hf_decentral.topology import build as build_topology
from tests.processes import run
from tests.sync.cases import OPTIMIZERS, pairs, parameters, train_one, train_stacked
from tests.sync.launches import shared_transport
from tests.topology.known import serves

pytestmark = pytest.mark.processes

WORKERS = 4
ORDERS = ("awc", "atc", "cta")
SERVED = [name for name in TABLE if serves(name, WORKERS)]
CASES = [
    *(("pairs", order, optimizer) for order, optimizer in product(ORDERS, OPTIMIZERS)),
    # Every order on every topology, with the optimizers in turn.
    *zip(np.repeat(SERVED, len(ORDERS)).tolist(), cycle(ORDERS), cycle(OPTIMIZERS), strict=False),
]


def build(name: str) -> Topology:
    return pairs(WORKERS) if name == "pairs" else build_topology(name, WORKERS)


def count_steps(name: str) -> int:
    """More than a period, and more than the three steps that accumadamw accumulates."""
    return min(8, max(4, (build(name).period or 3) + 2))


def one_worker(worker: int) -> list[list[Tensor]]:
    results = []
    for topology, cases in groupby(CASES, key=lambda case: case[0]):
        with shared_transport() as transport:
            how = {"model": torch.nn.Module(), "transport": transport, "hosts": [0] * WORKERS}
            for _, order, name in cases:
                params = [torch.nn.Parameter(p) for p in parameters()]
                optimizer = decentralize(OPTIMIZERS[name](params), build(topology), order=order, **how)
                train_one(params, optimizer, count_steps(topology), worker)
                results.append([p.detach().clone() for p in params])
                gossip(optimizer).stop_gossip_and_forbid_steps()
    return results


def simulated(topology: str, order: str, name: str) -> list[Tensor]:
    params = [torch.nn.Parameter(p.expand(WORKERS, *p.shape).clone()) for p in parameters()]
    optimizer = decentralize(
        OPTIMIZERS[name](params),
        build(topology),
        order=order,
        model=torch.nn.Module(),
        transport=InMemoryTransport(WORKERS),
    )
    train_stacked(params, optimizer, count_steps(topology), WORKERS)
    return [p.detach().clone() for p in params]


@pytest.mark.exhaustive
def test_four_processes_equal_the_simulator() -> None:
    """To the last bit where workers talk in pairs; a mean over three and more is one collective, which sums
    in an order of its own."""
    results = run(WORKERS, one_worker)
    for k, case in enumerate(CASES):
        for i, p in enumerate(simulated(*case)):
            for w in range(WORKERS):
                if case[0] in ("complete", "random_groups"):
                    torch.testing.assert_close(results[w][k][i], p[w], rtol=1e-5, atol=1e-5)
                else:
                    assert torch.equal(results[w][k][i], p[w]), (case, w, i)
