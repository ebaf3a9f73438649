"""Workers of several processes: FSDP2 inside, any average between them."""

from __future__ import annotations

from functools import cache
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

from hf_decentral import AccumAdamW, decentralize, gossip
from hf_decentral.sync.gossip import averaged
from tests.processes import run
from tests.sync.launches import run_among

pytestmark = pytest.mark.processes
STEPS, BATCH = 5, 8


def network(dtype: torch.dtype) -> nn.Sequential:
    """Layers that two processes cannot share evenly."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 171), nn.Tanh(), nn.Linear(171, 1)).to(dtype)


def optimizer_of(kind: str, params: Any) -> torch.optim.Optimizer:
    if kind == "accumadamw":
        return AccumAdamW(params, lr=1e-2, accum=2)
    return torch.optim.AdamW(params, lr=1e-2, foreach=kind == "foreach", fused=kind == "fused")


def batch(worker: int, step: int, dtype: torch.dtype) -> Tensor:
    return torch.randn(
        BATCH, 5, generator=torch.Generator().manual_seed(100 * step + worker), dtype=torch.float64
    ).to(dtype)


def whole(model: nn.Module) -> Tensor:
    """All parameters of this process's worker."""
    parameters = (p.full_tensor() if isinstance(p, DTensor) else p for p in model.parameters())
    return torch.cat([p.detach().flatten() for p in parameters])


@cache
def get_mesh(devices: int) -> DeviceMesh:
    return init_device_mesh("cpu", (2, devices), mesh_dim_names=("replicate", "shard"))


def trained(rank: int, devices: int, kind: str, dtype: torch.dtype, how: dict[str, Any]) -> dict[str, Any]:
    model = network(dtype)
    mesh = None
    worker, part = divmod(rank, devices)
    if devices > 1:
        both = get_mesh(devices)
        mesh = both["replicate"]
        for layer in model:
            if isinstance(layer, nn.Linear):
                fully_shard(layer, mesh=both["shard"])
        fully_shard(model, mesh=both["shard"])
    optimizer = decentralize(optimizer_of(kind, model.parameters()), model=model, mesh=mesh, **how)
    size = BATCH // devices
    for step in range(STEPS):
        x = batch(worker, step, dtype)[part * size : (part + 1) * size]
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    handle = gossip(optimizer)
    result = {"distance": handle.distance(), "bytes": handle.sent_bytes}
    with averaged(model):
        result["mean"] = whole(model)
        result["loss"] = model(batch(0, 99, dtype)).mean().item()
    handle.wait_for_exchange()
    result["own"] = whole(model)
    return result


CASES = [
    ("adamw", torch.float64, {"topology": "ring"}),
    ("accumadamw", torch.float64, {"topology": "aer"}),
    ("fused", torch.float32, {"topology": "complete"}),
    ("foreach", torch.float32, {"topology": "ring", "order": "atc"}),
    ("adamw", torch.float64, {"topology": "ring", "order": "cta"}),
]


@pytest.mark.parametrize(("kind", "dtype", "how"), CASES)
def test_shards_are_averaged_as_whole_models_are(kind: str, dtype: torch.dtype, how: dict[str, Any]):
    plain = run_among([(1, *case) for case in CASES], 2, trained, 1, kind, dtype, how)
    sharded = run_among([(2, *case) for case in CASES], 4, trained, 2, kind, dtype, how)
    close = {"rtol": 0, "atol": 1e-12 if dtype == torch.float64 else 1e-6}
    for rank, result in enumerate(sharded):
        expected = plain[rank // 2]
        torch.testing.assert_close(result["own"], expected["own"], **close)
        torch.testing.assert_close(result["mean"], expected["mean"], **close)
        assert result["loss"] == pytest.approx(expected["loss"], abs=1e-6)
        assert result["distance"] == pytest.approx(expected["distance"], rel=1e-4)
        assert result["bytes"] < 0.6 * expected["bytes"]


def in_one_process(rank: int) -> tuple[int, bool]:
    mesh = init_device_mesh("cpu", (1, 1), mesh_dim_names=("replicate", "shard"))
    model = fully_shard(network(torch.float32), mesh=mesh["shard"])
    before = whole(model)
    optimizer = decentralize(optimizer_of("adamw", model.parameters()), model=model, mesh=mesh["replicate"])
    model(batch(0, 0, torch.float32)).square().mean().backward()
    optimizer.step()
    return gossip(optimizer).workers, torch.equal(whole(model), before)


def test_a_script_for_several_processes_runs_in_one():
    assert run(1, in_one_process) == [(1, False)]
