"""Whether the numbers of a method depend on how parameters fall into buckets, and that its page says so."""

from __future__ import annotations

import inspect
from importlib import import_module

import pytest
import torch
from torch import Tensor

from hf_decentral import decentralize, gossip
from hf_decentral.sync.gossip.averaging import names
from hf_decentral.sync.transport import InMemoryTransport
from tests.sync.cases import order_of

WORKERS, STEPS = 4, 6
# What is chosen, scaled or sent in turn bucket by bucket, with the module that tells of it.
BY_BUCKET = {
    "blend": "research.anchored",
    "choco": "sync.gossip.averaging.compressed",
    "deepsqueeze": "sync.gossip.averaging.compressed",
    "int4": "sync.gossip.averaging.compressed",
    "int8": "sync.gossip.averaging.compressed",
    "quantimed": "research.quantimed",
    "random_k": "sync.gossip.averaging.compressed",
    "scalecom": "research.scalecom",
    "streaming_diloco": "research.outer",
    "top_k": "sync.gossip.averaging.compressed",
}
SHAPES = ((12, 24), (24,), (7, 40), (1,), (40, 6))


def trained(method: str, megabytes: float) -> tuple[list[Tensor], int]:
    """Parameters after some steps on quadratics that differ among the workers, and the number of buckets."""
    draw = torch.Generator().manual_seed(0)

    def drawn(shape: tuple[int, ...], *workers: int) -> Tensor:
        return torch.randn(*workers, *shape, generator=draw, dtype=torch.float64)

    params = [torch.nn.Parameter(drawn(shape).expand(WORKERS, *shape).clone()) for shape in SHAPES]
    targets = [drawn(shape, WORKERS) for shape in SHAPES]
    optimizer = torch.optim.SGD(params, lr=0.02)
    order = order_of(method)
    decentralize(
        optimizer,
        "complete",
        order=order,
        averaging=method,
        transport=InMemoryTransport(WORKERS),
        bucket_mb=megabytes,
    )
    for _ in range(STEPS):
        for k, (p, target) in enumerate(zip(params, targets, strict=True)):
            p.grad = 10.0**-k * (p.detach() - target)  # layers differ in the size of their gradients
        gossip(optimizer).loss = torch.arange(WORKERS)
        optimizer.step()
    gossip(optimizer).apply_pending_exchange()
    return [p.detach() for p in params], len(gossip(optimizer).wait_and_get_buckets())


def apart(method: str) -> float:
    """The largest difference that another size of the buckets makes."""
    (whole, one), (parts, several) = (trained(method, size) for size in (4.0, 1e-6))
    assert one == 1 < several
    return max(float((a - b).abs().max()) for a, b in zip(whole, parts, strict=True))


@pytest.mark.parametrize("method", sorted({*names()} - {*BY_BUCKET}))
def test_another_size_of_buckets_is_the_same_method(method: str) -> None:
    assert apart(method) < 1e-12


@pytest.mark.parametrize("method", BY_BUCKET)
def test_where_the_size_of_buckets_matters_the_module_says_so(method: str) -> None:
    assert apart(method) > 1e-7
    assert "`bucket_mb`" in inspect.getsource(import_module(f"hf_decentral.{BY_BUCKET[method]}"))
