"""Count the kernels and temporary memory that a format and its look-ahead add to a step of GPT-2 124M.

    python -m tests.virtual_gpu python -m tests.virtual_gpu.step_kernels [HOSTS [FORMAT ...]]

One worker runs alone. Each collective returns that worker's own message, and counts as one kernel.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch

from hf_decentral.sync.allreduce.look_ahead import LookAhead
from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.codecs.gradients.formats import build_format, resolve_look_ahead_setting
from hf_decentral.sync.transport.collectives import WorkerPosition
from hf_decentral.tools.bench.models import build_model
from hf_decentral.tools.bench.settings import WorkloadSettings
from tests.virtual_gpu import events


class IdleOptimizer(torch.optim.Optimizer):
    """Runs only the step hooks, so that no kernel is the optimizer's."""

    def step(self, closure: Any = None) -> Any:
        pass

    step.__module__ = "torch.optim"  # the look-ahead warns of optimizers that it does not know


def prepare_step(averaging: str, hosts: int, device: torch.device) -> Callable[[bool], None]:
    """Return a steady step without forward and backward. Its argument says whether GradScaler is in use."""
    with torch.device("meta"):
        model = build_model(WorkloadSettings(model="gpt2-small", shapes="real", step_seconds=1))
    shapes = {name: p.shape for name, p in list(model.named_parameters())[::-1]}
    params, gradients = [torch.zeros(shape, device=device) for shape in shapes.values()], {}
    for name, p in zip(shapes, params, strict=True):
        p.grad = torch.randn(p.shape, device=device)
        gradients[name] = p.grad.view(-1)
    reducer = QuantizedReducer(shapes, build_format(averaging), WorkerPosition(0, hosts), device)
    optimizer, found_inf = IdleOptimizer(params, {}), torch.zeros((), device=device)
    if share := resolve_look_ahead_setting(averaging, None):
        LookAhead(optimizer, share)
    optimizer.step()

    def step(is_scaled: bool) -> None:
        for chunk in reducer.chunks:
            with suppress(StopIteration):
                request = next(collectives := reducer.iter_all_reduce_collectives(chunk, gradients))
                while True:
                    copies = hosts if request.hop.is_gather else 1
                    request = collectives.send(torch.cat([request.tensor] * copies))
        reducer.finish_step(reducer.checksum)
        vars(optimizer)["found_inf"] = found_inf if is_scaled else None
        optimizer.step()

    return step


def print_costs(averaging: str, hosts: int) -> None:
    step = prepare_step(averaging, hosts, torch.device("cuda", 0))
    for is_scaled in False, True:
        step(is_scaled)
        seen = events.steps[-2]
        name = f"{hosts} hosts, {averaging}{' with GradScaler' * is_scaled}"
        print(f"{name}: {events.count(seen, 'kernel')} kernels, {(seen['peak'] - seen['live']) / 1e6:.0f} MB")


if __name__ == "__main__":
    for averaging in sys.argv[2:] or ("int1", "subbit(32)"):
        print_costs(averaging, int(sys.argv[1]) if sys.argv[1:] else 2)
