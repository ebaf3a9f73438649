"""What people use in a training loop, with workers of two processes: equal to workers that hold the model."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, FSDPModule, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, AdamW, Optimizer
from torch.utils.checkpoint import checkpoint

from hf_decentral import AccumAdamW, decentralize, gossip
from hf_decentral.optimizers.table import build
from hf_decentral.sync.gossip import averaged
from hf_decentral.sync.transport import ProcessTransport
from tests.cases import each
from tests.processes import run

pytestmark = pytest.mark.processes
WORKERS, STEPS, BATCH = 2, 3, 8
AXES = ("replicate", "shard", "tensor")


class Network(nn.Module):
    """Layers that two processes cannot share evenly, and a parameter of its own."""

    def __init__(self, width: int = 7, tied: bool = False, recomputes: bool = False) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.recomputes = recomputes
        self.first, self.head = nn.Linear(5, width), nn.Linear(width, 3)
        self.norm = nn.BatchNorm1d(width, affine=False)
        self.up, self.down = nn.Linear(width, width), nn.Linear(width, width)
        self.scale = nn.Parameter(torch.ones(3))
        if tied:
            self.down.weight = self.up.weight

    def inner(self, x: Tensor) -> Tensor:
        return self.down(torch.tanh(self.up(x)))

    def forward(self, x: Tensor) -> Tensor:
        x = torch.tanh(self.first(x))
        self.norm(x.detach())  # statistics that nothing else depends on
        x = checkpoint(self.inner, x, use_reentrant=False) if self.recomputes else self.inner(x)
        return self.head(torch.tanh(x)) * self.scale


def adapted() -> nn.Module:
    from peft import LoraConfig, get_peft_model

    return get_peft_model(Network(), LoraConfig(r=2, target_modules=["up"], init_lora_weights=False))


class Words(nn.Module):
    """Sparse gradients."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.table, self.head = nn.Embedding(10, 4, sparse=True), nn.Linear(4, 3)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.table(x[:, 0].abs().long()))


# ---- how two processes share a model ----


def fsdp(model: nn.Module, mesh: DeviceMesh, root_only: bool = False, **how: Any) -> nn.Module:
    linear = [layer for layer in model.modules() if isinstance(layer, nn.Linear) and not root_only]
    for layer in linear[::2]:  # the others belong to the root
        fully_shard(layer, mesh=mesh["shard"], **how)
    return fully_shard(model, mesh=mesh["shard"], **how)


def ddp(model: nn.Module, mesh: DeviceMesh) -> nn.Module:
    return DistributedDataParallel(model, process_group=mesh["shard"].get_group())


def tensor_parallel(model: nn.Module, mesh: DeviceMesh) -> nn.Module:
    """Two layers are cut along the third axis, the others are held by all."""
    whole = init_device_mesh("cpu", (WORKERS, 1, 2), mesh_dim_names=AXES)
    parallelize_module(model, whole["tensor"], {"up": ColwiseParallel(), "down": RowwiseParallel()})
    return fully_shard(model, mesh=whole["shard"])


# ---- loops ----


def loss_of(model: nn.Module, x: Tensor) -> Tensor:
    return (model(x).float() - 1).square().mean()


def plainly(model: nn.Module, optimizer: Optimizer, batches: list[Tensor], clip: bool = False) -> None:
    for x in batches:
        optimizer.zero_grad()
        loss_of(model, x).backward()
        if clip:
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()


def compiled(model: nn.Module, optimizer: Optimizer, batches: list[Tensor]) -> None:
    if isinstance(model, FSDPModule):  # one block: a whole model takes three times as long
        model.get_submodule("up").compile(backend="aot_eager")
    plainly(model, optimizer, batches)


def accumulated(model: nn.Module, optimizer: Optimizer, batches: list[Tensor]) -> None:
    for x in batches:
        for last, half in enumerate(x.chunk(2)):
            if isinstance(model, FSDPModule):
                model.set_requires_gradient_sync(bool(last))
            (loss_of(model, half) / 2).backward()
        optimizer.step()
        optimizer.zero_grad()


def evaluated(model: nn.Module, optimizer: Optimizer, batches: list[Tensor]) -> None:
    """FSDP2 keeps what it has gathered for an evaluation; the mean is written to the shards."""
    for x in batches:
        plainly(model, optimizer, [x])
        with torch.no_grad():
            model(x)
        gossip(optimizer).average_parameters()


def in_bfloat16(model: nn.Module, optimizer: Optimizer, batches: list[Tensor]) -> None:
    for x in batches:
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16):
            loss = loss_of(model, x)
        loss.backward()
        optimizer.step()


def in_float16(model: nn.Module, optimizer: Optimizer, batches: list[Tensor], clip: bool) -> None:
    """The first process of the first worker meets a number that is too large for float16."""
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10)
    for step, x in enumerate(batches):
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.float16):
            loss = loss_of(model, x)
        if step == 1 and gossip(optimizer).worker == 0 and torch.distributed.get_rank() == 0:
            loss = loss * 1e30
        scaler.scale(loss).backward()
        if clip:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        scaler.step(optimizer)
        scaler.update()
    assert scaler.get_scale() == (2.0**10 if gossip(optimizer).worker else 2.0**9)


def momentum(model: nn.Module) -> Optimizer:
    return SGD([p for p in model.parameters() if p.requires_grad], lr=0.1, momentum=0.9)


@dataclass(frozen=True)
class Feature:
    """A training loop, and how two processes share its model."""

    loop: Callable[..., None] = plainly
    model: Callable[[], nn.Module] = Network
    share: Callable[..., nn.Module] = fsdp
    optimizer: Callable[[nn.Module], Optimizer] = momentum
    order: str = "awc"
    close: float = 1e-5  # how far parameters may be from those of workers that hold the model


def half(dtype: torch.dtype) -> Callable[..., nn.Module]:
    return partial(fsdp, mp_policy=MixedPrecisionPolicy(dtype, torch.float32))


FEATURES = {
    "bfloat16 policy": Feature(share=half(torch.bfloat16), close=2e-3),
    "autocast": Feature(in_bfloat16, close=2e-3),
    "scaler": Feature(partial(in_float16, clip=False), close=2e-3),
    "scaler and clipping": Feature(partial(in_float16, clip=True), share=half(torch.float16), close=2e-3),
    "compile": Feature(compiled),
    "clipping": Feature(partial(plainly, clip=True)),
    "accumulation": Feature(accumulated),
    "recomputed activations": Feature(model=partial(Network, recomputes=True)),
    "tied weights": Feature(model=partial(Network, tied=True), share=partial(fsdp, root_only=True)),
    "lora": Feature(model=adapted),
    "sparse gradients": Feature(model=Words, share=ddp, optimizer=lambda model: SGD(model.parameters(), 0.1)),
    "offload": Feature(share=partial(fsdp, offload_policy=CPUOffloadPolicy(pin_memory=False))),
    "resharded": Feature(share=partial(fsdp, reshard_after_forward=True)),
    "not resharded": Feature(evaluated, share=partial(fsdp, reshard_after_forward=False)),
    "mean before the forward pass": Feature(share=partial(fsdp, root_only=True), order="cta"),
    "tensor parallel": Feature(model=partial(Network, 8), share=tensor_parallel),
    "ddp inside": Feature(share=ddp),
    "fused": Feature(optimizer=lambda model: AdamW(model.parameters(), 0.01, fused=True)),
    "foreach": Feature(optimizer=lambda model: AdamW(model.parameters(), 0.01, foreach=True)),
    "accumadamw": Feature(optimizer=lambda model: AccumAdamW(model.parameters(), 0.01, accum=2)),
    # Its matrix products are in bfloat16.
    "muon": Feature(optimizer=lambda model: build("muon", model, lr=0.01), close=5e-3),
}


def held(tensors: Iterable[Tensor]) -> list[Tensor]:
    """Copies of this process's shards; a tensor that is cut along two axes is gathered."""

    def own(p: Tensor) -> Tensor:
        if not isinstance(p, DTensor):
            return p
        return p.to_local() if p.device_mesh.ndim == 1 and p.device_mesh.size() == 2 else p.full_tensor()

    return [own(p.detach()).clone() for p in tensors]


def whole(own: list[Tensor], other: list[Tensor], like: list[Tensor], first: bool) -> list[Tensor]:
    """A process's tensors, with its shards completed by the other's; ``like`` has the whole shapes."""
    triples = zip(own, other, like, strict=True)
    return [a if a.shape == x.shape else torch.cat([a, b] if first else [b, a]) for a, b, x in triples]


def batches(worker: int, part: int, parts: int) -> list[Tensor]:
    """What a process of a worker sees: its part of each batch."""
    x = torch.randn(STEPS, BATCH, 5, generator=torch.Generator().manual_seed(worker))
    return list(x.chunk(parts, 1)[part])


def results(rank: int, devices: int) -> dict[str, dict[str, Any]]:
    """How each feature ends, or the error with which it does."""
    worker, part = divmod(rank, devices)
    mesh = init_device_mesh("cpu", (WORKERS, devices), mesh_dim_names=AXES[:2])
    wire, ends = ProcessTransport(60, mesh["replicate"] if devices > 1 else None), {}
    for name, feature in FEATURES.items():
        model = feature.share(feature.model(), mesh) if devices > 1 else feature.model()
        optimizer = feature.optimizer(model)
        decentralize(optimizer, "complete", model=model, order=feature.order, transport=wire)
        own = (0, 1) if feature.share is tensor_parallel else (part, devices)
        feature.loop(model, optimizer, batches(worker, *own))
        ends[name] = {"distance": gossip(optimizer).distance(), "own": held(model.parameters())}
        with averaged(model), torch.no_grad():
            ends[name]["mean"] = held(model.parameters())
            ends[name]["statistics"] = held(model.buffers())
            ends[name]["answer"] = model.eval()(torch.ones(2, 5)).float()
    return ends


@pytest.mark.exhaustive
def test_features_work_as_with_workers_of_one_process():
    plain, parts = run(WORKERS, results, 1), run(2 * WORKERS, results, 2)

    def check(name: str) -> None:
        close = {"rtol": 0, "atol": FEATURES[name].close}
        for rank, ends in enumerate(parts):
            result, expected = ends[name], plain[rank // 2][name]
            for kind in ("own", "mean"):
                other = parts[rank ^ 1][name][kind]
                mine = whole(result[kind], other, expected[kind], first=rank % 2 == 0)
                torch.testing.assert_close(mine, expected[kind], **close)
            assert result["distance"] == pytest.approx(expected["distance"], rel=1e-2, abs=1e-6)
            for kind in ("statistics", "answer"):  # one consensus, whoever is asked
                torch.testing.assert_close(result[kind], parts[0][name][kind], rtol=0, atol=1e-5)

    each(FEATURES, check)
