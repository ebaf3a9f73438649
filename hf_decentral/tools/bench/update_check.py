"""Check AccumAdam's compiled kernel on this machine, and time the update beside torch's fused AdamW."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import nn

from hf_decentral.optimizers import accum_kernel
from hf_decentral.optimizers.accum_adam import AccumAdamW
from hf_decentral.sync.replicas.deferred import DeferredAverage
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync
from hf_decentral.utils.kernel_check import are_kernels_enabled

_TENSORS = 8
_ELEMENTS = {"cpu": 1 << 19, "cuda": 1 << 22}  # of each tensor
_WINDOW = 4
_REPEATS = 3


class UpdateTimes(NamedTuple):
    """The seconds of one update. AccumAdam's include gossip's average and its copy for sending."""

    device: torch.device
    elements: int
    adamw: float
    unfused: float
    fused: float | None  # None if it was not tried, or has failed
    failure: str | None
    alone: float | None = None  # fused, and without gossip's work

    def describe(self) -> str:
        """Return the times in one line."""
        ours = {"unfused": self.unfused, "fused": self.fused}
        parts = [f"{name} {1e3 * t:.2f} ms ({t / self.adamw:.1f} x)" for name, t in ours.items() if t]
        size = f"{self.elements / 1e6:.0f}M parameters on {self.device.type}"
        return f"{size}: fused AdamW {1e3 * self.adamw:.2f} ms; with averaging, {', '.join(parts)}"


def time_updates(compile_on_cpu: bool, shapes: Sequence[Sequence[int]] = ()) -> UpdateTimes:
    """Time the optimizers in turns, on the first GPU or else on the CPU.

    Compiling the kernel includes a comparison with the unfused update.
    """
    device = torch.device("cuda", 0) if torch.cuda.is_available() else torch.device("cpu")
    shapes = shapes or [[_ELEMENTS[device.type]]] * _TENSORS
    params = [nn.Parameter(torch.randn(shape, device=device)) for shape in shapes]
    for parameter in params:
        parameter.grad = torch.randn_like(parameter)
    steps = {"adamw": torch.optim.AdamW(params, fused=True).step, "unfused": _make_gossip_step(params, False)}
    if (compile_on_cpu or device.type == "cuda") and are_kernels_enabled():
        steps["fused"] = _make_gossip_step(params, True)
        steps["alone"] = AccumAdamW(params, accum=_WINDOW, fused=True).step
    seconds: dict[str, list[float]] = {name: [] for name in steps}
    for _ in range(1 + _REPEATS):
        for name, step in steps.items():
            began = read_clock_after_device_sync(device)
            for _ in range(_WINDOW):
                step()
            seconds[name].append((read_clock_after_device_sync(device) - began) / _WINDOW)
    medians = {name: statistics.median(times[1:]) for name, times in seconds.items()}  # the first compiles
    failure = accum_kernel.failures.get(device)
    fused = medians.get("fused") if failure is None else None
    elements = sum(parameter.numel() for parameter in params)
    alone = medians.get("alone") if failure is None else None
    return UpdateTimes(device, elements, medians["adamw"], medians["unfused"], fused, failure, alone)


def _make_gossip_step(params: list[nn.Parameter], fused: bool) -> Callable[[], object]:
    """Return a step of AccumAdamW that averages each parameter with a stand-in for a neighbour's message."""
    optimizer = AccumAdamW(params, accum=_WINDOW, fused=fused)
    averages = {id(p): DeferredAverage(p, p.detach().clone(), p.detach().clone(), 0.5, True) for p in params}

    def step() -> None:
        optimizer.set_deferred_averages(dict(averages))
        optimizer.step()

    return step
