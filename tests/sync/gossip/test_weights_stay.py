"""Parameters stay the user's own tensors: whoever writes to them, looks at them or hooks into a step."""

from __future__ import annotations

import atexit
import io
import os
import signal
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_model
from torch import Tensor, nn

from hf_decentral import decentralize, gossip
from hf_decentral.errors import ParameterError
from hf_decentral.sync.transport import InMemoryTransport, PendingExchange, Send
from tests.processes import run

SMALL = 0.004  # megabytes of a bucket: several for the models here


def layers(count: int = 4, seed: int = 0) -> nn.Sequential:
    torch.manual_seed(seed)
    return nn.Sequential(*(nn.Linear(40, 40, bias=False) for _ in range(count)))


def ones(model: nn.Module) -> None:
    for p in model.parameters():
        p.grad = torch.ones_like(p)


# --- hooks of the user's ------------------------------------------------------------------------------------


def test_a_hook_registered_later_sees_all_gradients_before_any_is_used() -> None:
    params = [nn.Parameter(torch.zeros(2, 40, 40)) for _ in range(4)]
    optimizer = torch.optim.SGD(params, lr=0.1)
    decentralize(optimizer, "complete", transport=InMemoryTransport(2), bucket_mb=SMALL)

    def halve(optimizer: torch.optim.Optimizer, args: object, kwargs: object) -> None:
        for p in params:
            p.grad.mul_(0.5)  # type: ignore[union-attr]

    optimizer.register_step_pre_hook(halve)
    for _ in range(3):
        for p in params:
            p.grad = torch.ones_like(p)
        optimizer.step()
    for p in params:
        torch.testing.assert_close(p.detach(), torch.full_like(p, -0.15))


def clips_in_a_hook(worker: int) -> list[int]:
    model, seen = layers(12), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    decentralize(optimizer, "ring", model=model, bucket_mb=SMALL)
    optimizer.register_step_pre_hook(
        lambda optimizer, args, kwargs: seen.append(len(optimizer.param_groups[0]["params"]))
    )
    for _ in range(3):
        ones(model)
        optimizer.step()
    return seen


@pytest.mark.processes
def test_a_hook_sees_all_parameters() -> None:
    assert run(2, clips_in_a_hook) == [[12] * 3] * 2


# --- writes while an exchange is under way ------------------------------------------------------------------


def clamp(model: nn.Module) -> None:
    for p in model.parameters():
        p.data.clamp_(-0.05, 0.05)


def swap(model: nn.Module) -> None:
    """As an evaluation on other weights does."""
    own = [p.detach().clone() for p in model.parameters()]
    with torch.no_grad():
        for p in model.parameters():
            p.copy_(torch.zeros_like(p))
        for p, before in zip(model.parameters(), own, strict=True):
            p.copy_(before)


def replace(model: nn.Module) -> None:
    for p in model.parameters():
        p.data = p.data.clone()


def add(model: nn.Module) -> None:
    with torch.no_grad():
        for p in model.parameters():
            p.add_(1)


def written(worker: int, name: str, averaging: str) -> tuple[Tensor, Tensor]:
    model = layers()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    decentralize(optimizer, "complete", model=model, bucket_mb=SMALL, averaging=averaging)
    ones(model)
    optimizer.step()
    before = torch.cat([p.detach().flatten() for p in model.parameters()])
    WRITES[name](model)
    gossip(optimizer).apply_pending_exchange()
    return before, torch.cat([p.detach().flatten() for p in model.parameters()])


WRITES: dict[str, Callable[[nn.Module], None]] = {
    "clamp": clamp,
    "swap": swap,
    "replace": replace,
    "add": add,
}


@pytest.mark.processes
@pytest.mark.parametrize("averaging", ["plain", "int8"])
@pytest.mark.parametrize("name", sorted(WRITES))
def test_writes_during_an_exchange_are_kept(name: str, averaging: str) -> None:
    """All workers are equal here, so that the average changes nothing and the write alone is seen."""
    for before, after in run(2, written, name, averaging):
        expected = {"clamp": before.clamp(-0.05, 0.05), "add": before + 1}.get(name, before)
        torch.testing.assert_close(after, expected, rtol=0, atol=1e-6 if averaging == "plain" else 2e-3)


class TwoPoints(torch.optim.SGD):
    """As schedule-free optimizers: the parameters hold another point for training than for evaluation."""

    def train(self) -> None:
        self._move(1.0)

    def eval(self) -> None:
        self._move(-1.0)

    @torch.no_grad()
    def _move(self, sign: float) -> None:
        for group in self.param_groups:
            for p in group["params"]:
                p.add_(0.01, alpha=sign)


def two_points(worker: int) -> tuple[Tensor, float]:
    model = layers()
    optimizer = decentralize(TwoPoints(model.parameters(), lr=0.1), "complete", model=model)
    for step in range(6):
        if step == 3:
            optimizer.eval()
            optimizer.train()
        for p in model.parameters():
            p.grad = torch.full_like(p, float(worker))
        optimizer.step()
    gossip(optimizer).apply_pending_exchange()
    return model[0].weight.detach(), gossip(optimizer).distance()


@pytest.mark.processes
def test_an_optimizer_may_hold_two_points() -> None:
    first, second = run(2, two_points)
    start = layers()[0].weight.detach()
    for weight, distance in (first, second):
        torch.testing.assert_close(weight, start - 0.1 * 0.5 * 6, rtol=0, atol=1e-5)
        assert distance < 1e-4


def resumed_after_a_write(worker: int, stop: bool) -> Tensor:
    model = layers(seed=1)
    optimizer = decentralize(torch.optim.Adam(model.parameters(), lr=0.05), "ring", model=model)
    for step in range(6):
        for k, p in enumerate(model.parameters()):
            p.grad = torch.full_like(p, float(worker + k + step))
        optimizer.step()
        clamp(model)
        if step == 2 and stop:
            file = io.BytesIO()
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, file)
            file.seek(0)
            saved = torch.load(file)
            model = layers(seed=9)
            optimizer = decentralize(torch.optim.Adam(model.parameters(), lr=0.05), "ring", model=model)
            model.load_state_dict(saved["model"])
            optimizer.load_state_dict(saved["optimizer"])
    return torch.cat([p.detach().flatten() for p in model.parameters()])


@pytest.mark.processes
def test_resume_is_bitwise_after_a_write_too() -> None:
    through, stopped = run(3, resumed_after_a_write, False), run(3, resumed_after_a_write, True)
    assert all(torch.equal(a, b) for a, b in zip(through, stopped, strict=True))


class Interrupted(InMemoryTransport):
    """Ctrl-C comes in the middle of every average."""

    def start(self, request: Send, step: int, bucket: int) -> PendingExchange:
        pending = super().start(request, step, bucket)

        class Late:
            round = pending.round
            wait_for_transfer = pending.wait_for_transfer

            def result(self) -> Tensor:
                request.payload.mul_(7)  # as a sum that is not yet divided
                signal.raise_signal(signal.SIGINT)
                return request.payload.div_(7)

        return Late()


def test_infinite_weights_stay_infinite() -> None:
    """As of a mask that is a parameter."""
    p = nn.Parameter(torch.tensor([[1.0, -torch.inf, 2.0]] * 2))
    optimizer = torch.optim.SGD([p], lr=0.1)
    decentralize(optimizer, "complete", transport=InMemoryTransport(2))
    for _ in range(3):
        p.grad = torch.tensor([[1.0, 0.0, 0.0], [3.0, 0.0, 0.0]])
        optimizer.step()
    gossip(optimizer).apply_pending_exchange()
    torch.testing.assert_close(p.detach(), torch.tensor([[0.4, -torch.inf, 2.0]] * 2))


def test_a_state_that_is_loaded_back_changes_nothing() -> None:
    """As Accelerate does with every optimizer that it wraps."""
    ends = []
    for again in (False, True):
        p = nn.Parameter(torch.arange(8.0).view(4, 2))
        optimizer = torch.optim.SGD([p], lr=0.1)
        decentralize(optimizer, "every(3, ring)", delay=3, transport=InMemoryTransport(4))
        for _ in range(12):
            p.grad = p.detach().clone()
            optimizer.step()
            if again:
                optimizer.load_state_dict(optimizer.state_dict())
        ends.append(p.detach())
    assert torch.equal(*ends)


def test_ctrl_c_leaves_whole_parameters() -> None:
    p = nn.Parameter(torch.ones(2, 40))
    optimizer = torch.optim.SGD([p], lr=0.1)
    decentralize(optimizer, "complete", transport=Interrupted(2))
    p.grad = torch.zeros_like(p)
    with pytest.raises(KeyboardInterrupt):
        optimizer.step()
    assert torch.equal(p, torch.ones(2, 40))


# --- what looks at storages ---------------------------------------------------------------------------------


def saves(worker: int, folder: str) -> tuple[int, bool]:
    model = layers()
    optimizer = decentralize(torch.optim.SGD(model.parameters(), lr=0.1), "ring", model=model)
    ones(model)
    optimizer.step()
    path = Path(folder) / f"{worker}.safetensors"
    save_model(model, str(path))
    file = io.BytesIO()
    torch.save(model[0].state_dict(), file)
    return file.tell(), torch.equal(load_file(path)["0.weight"], model[0].weight)


@pytest.mark.processes
def test_saving_sees_ordinary_tensors(tmp_path: Path) -> None:
    for size, same in run(2, saves, str(tmp_path)):
        assert same
        assert size < 40 * 40 * 4 + 4096


# --- other weights, other optimizers, other tensors ---------------------------------------------------------


def goes_on(worker: int) -> dict[str, Tensor]:
    """What a worker has after each thing that scripts do between two steps; the rate is then 0."""
    model = nn.Linear(4, 1, bias=False)
    teacher = nn.Parameter(torch.full((3,), float(worker)), requires_grad=False)
    ends = {}

    def step(optimizer: torch.optim.Optimizer, gradient: float) -> None:
        model.weight.grad = torch.full((1, 4), gradient)
        optimizer.step()

    with torch.no_grad():
        model.weight.fill_(0)
    first = decentralize(torch.optim.SGD(model.parameters(), lr=1.0), "every(100, ring)", model=model)
    step(first, -float(worker))
    second = decentralize(torch.optim.SGD(model.parameters(), lr=1.0), "ring", model=model)
    ends["another optimizer"] = model.weight.detach().clone()
    step(second, float("inf") if worker else 1e30)
    step(second, 1e38)
    model.load_state_dict({"weight": torch.ones(1, 4)})
    second.param_groups[0]["lr"] = 0.0
    for _ in range(2):
        step(second, 1.0)
    ends["weights loaded after an explosion"] = model.weight.detach().clone()
    model.register_parameter("teacher", teacher)
    model.register_buffer("mask", torch.full((2,), torch.finfo(torch.float32).min))
    with gossip(second).averaged(model):
        ends["a teacher that nobody trains"] = teacher.detach().clone()
        ends["a buffer that is the same everywhere"] = model.mask.clone()
    assert teacher[0] == worker
    return ends


@pytest.mark.processes
def test_all_go_on_from_what_all_have() -> None:
    for ends in run(2, goes_on):
        assert ends["another optimizer"].tolist() == [[0.5] * 4]
        assert ends["weights loaded after an explosion"].tolist() == [[1.0] * 4]
        assert ends["a teacher that nobody trains"].tolist() == [0.5] * 3
        assert ends["a buffer that is the same everywhere"].tolist() == [torch.finfo(torch.float32).min] * 2


def test_a_hook_that_was_there_first_sees_gradients_without_the_scale() -> None:
    p, seen = nn.Parameter(torch.ones(2, 3)), []
    optimizer = torch.optim.SGD([p], lr=0.1)
    optimizer.register_step_pre_hook(lambda *_: seen.append(float(p.grad[0, 0])))  # type: ignore[index]
    decentralize(optimizer, "complete", transport=InMemoryTransport(2))
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    scaler.scale(p.sum()).backward()
    scaler.step(optimizer)
    assert seen == [1.0]


# --- gradients, forks, and an ordinary optimizer again ------------------------------------------------------


def learns_inside(worker: int) -> bool:
    model = layers()
    optimizer = decentralize(torch.optim.SGD(model.parameters(), lr=0.1), "ring", model=model)
    ones(model)
    optimizer.step()
    with gossip(optimizer).averaged(model):
        inputs = torch.ones(1, 40, requires_grad=True)
        model(inputs).sum().backward()
    return inputs.grad is not None


@pytest.mark.processes
def test_gradients_can_be_taken_inside_averaged() -> None:
    assert all(run(2, learns_inside))


def forks(worker: int) -> int:
    model = layers()
    optimizer = decentralize(torch.optim.SGD(model.parameters(), lr=0.1), "ring", model=model)
    ones(model)
    optimizer.step()
    child = os.fork()
    if not child:
        atexit._run_exitfuncs()  # as sys.exit() does
        os._exit(0)
    return os.waitpid(child, 0)[1]


@pytest.mark.processes
def test_a_fork_that_ends_waits_for_nobody() -> None:
    assert run(2, forks, timeout=60) == [0, 0]


def removed(worker: int) -> tuple[Tensor, Tensor, str]:
    model = layers()
    optimizer = decentralize(torch.optim.SGD(model.parameters(), lr=0.1), "complete", model=model)
    for p in model.parameters():
        p.grad = torch.full_like(p, float(worker))
    optimizer.step()
    handle = gossip(optimizer)
    handle.average_parameters(model)
    handle.remove()
    common = model[0].weight.detach().clone()
    optimizer.step()
    try:
        gossip(optimizer)
    except ParameterError as error:
        return common, model[0].weight.detach() - common, str(error)
    return common, common, ""


@pytest.mark.processes
def test_an_optimizer_can_be_made_ordinary_again() -> None:
    first, second = run(2, removed)
    assert torch.equal(first[0], second[0])
    for worker, (_, moved, text) in enumerate((first, second)):
        torch.testing.assert_close(moved, torch.full_like(moved, -0.1 * worker), rtol=0, atol=1e-6)
        assert "does not gossip" in text
