"""However a script ends: what it saves is the mean of all workers."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from accelerate import Accelerator
from torch import Tensor, nn

from hf_decentral import DecentralizedPlugin
from tests.plugin.loops import accelerator
from tests.processes import run

pytestmark = pytest.mark.processes


def train(accelerate: Accelerator, prepare_optimizer: bool = True) -> tuple[Any, Any]:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=0.1)
    prepared: Any = accelerate.prepare(model)
    if prepare_optimizer:
        optimizer = accelerate.prepare(optimizer)
    for _ in range(3):
        optimizer.zero_grad()
        accelerate.backward((prepared(torch.ones(2, 4)) - accelerate.process_index).square().mean())
        optimizer.step()
    return prepared, optimizer


def freeze(accelerator: Accelerator, model: Any) -> None:
    model.requires_grad_(False)
    accelerator.wait_for_everyone()


def free(accelerator: Accelerator, model: Any) -> None:
    accelerator.free_memory()
    accelerator.wait_for_everyone()


def ended(worker: int, ending: Callable[[Accelerator, Any], None]) -> tuple[Tensor, Tensor]:
    accelerate = accelerator()
    DecentralizedPlugin(topology="ring", hosts="1,1").attach(accelerate)
    model, _ = train(accelerate)
    before = torch.cat([p.detach().flatten() for p in model.parameters()])
    ending(accelerate, model)
    return before, torch.cat([p.detach().flatten() for p in model.parameters()])


@pytest.mark.parametrize("ending", [freeze, free], ids=lambda ending: ending.__name__)
def test_the_model_is_the_mean_in_the_end(ending: Callable[[Accelerator, Any], None]) -> None:
    (one, first), (other, second) = run(2, ended, ending)
    assert torch.equal(first, second)
    assert not torch.equal(one, other)


def hooked(worker: int, folder: str) -> tuple[Tensor, Tensor]:
    accelerate = accelerator()
    plugin = DecentralizedPlugin(topology="ring", hosts="1,1").attach(accelerate)
    model, optimizer = train(accelerate, prepare_optimizer=False)
    seen: list[Tensor] = []
    accelerate.register_save_state_pre_hook(
        lambda models, weights, path: seen.append(models[0][0].weight.detach().clone())
    )
    accelerate.save_state(folder)
    accelerate.load_state(folder)
    for group in optimizer.param_groups:
        group["lr"] = 0.0
    for p in model.parameters():
        p.grad = torch.ones_like(p)
    optimizer.step()
    with plugin.averaged(model):
        return seen[0], model.module[0].weight.detach().clone()


def test_a_save_hook_sees_the_mean_and_a_loaded_run_goes_on_from_it(tmp_path: Path) -> None:
    """The optimizer was not prepared, as in scripts in which the model averages its gradients."""
    for saved, resumed in run(2, hooked, str(tmp_path / "state")):
        torch.testing.assert_close(saved, resumed, rtol=0, atol=1e-6)
