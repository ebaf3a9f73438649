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


def ends_schedule(worker, is_prepared):
    accelerate = accelerator()
    DecentralizedPlugin(topology="ring", hosts="1,1").attach(accelerate)
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    # A prepared scheduler takes a step for each process.
    length = 6 if is_prepared else 3
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: float(step < length))
    model, optimizer = accelerate.prepare(model, optimizer)
    if is_prepared:
        scheduler = accelerate.prepare(scheduler)
    for _ in range(3):
        accelerate.backward((model(torch.ones(2, 4)) - worker).square().mean())
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    saved = torch.cat([p.detach().flatten() for _, p in model.named_parameters()])
    accelerate.wait_for_everyone()
    return saved


def test_the_parameters_are_the_mean_when_a_schedule_has_ended():
    own = run(2, ends_schedule, False)
    assert not torch.equal(*own)
    for saved in run(2, ends_schedule, True):
        torch.testing.assert_close(saved, torch.stack(own).mean(0))


def reads_in_each_step(worker, does_read):
    accelerate = accelerator()
    plugin = DecentralizedPlugin(topology="ring", hosts="1,1")
    plugin.attach(accelerate)
    model = nn.Linear(100, 100, bias=False)
    model, optimizer = accelerate.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    for _ in range(6):
        accelerate.backward((model(torch.ones(2, 100)) - worker).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        if does_read:
            model.state_dict()
            torch.distributed.barrier()  # so that both read in one round
    totals = plugin.handler.tally.get_totals()
    accelerate.wait_for_everyone()
    return totals.sent_bytes / (totals.steps - 1), totals.averaged_bytes / (totals.steps - 1)


def test_the_bytes_of_reads_are_counted():
    (gossiped, _), _ = run(2, reads_in_each_step, False)
    (sent, averaged), _ = run(2, reads_in_each_step, True)
    assert averaged >= 4 * 100 * 100
    assert sent - averaged == pytest.approx(gossiped, rel=0.25)
