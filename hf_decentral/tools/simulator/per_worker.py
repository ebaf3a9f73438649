"""Local optimizers over stacked parameters: one for all workers if it is elementwise, else one for each."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hf_decentral.optimizers.accum_adam import AccumAdam, AccumAdamW

OptimizerFactory = Callable[[nn.Module], Optimizer]

# Matched by exact type: a subclass may count steps differently, or reduce over a whole tensor.
ELEMENTWISE: tuple[type[Optimizer], ...] = (
    torch.optim.Adadelta,
    torch.optim.Adagrad,
    torch.optim.Adam,
    torch.optim.AdamW,
    torch.optim.Adamax,
    torch.optim.NAdam,
    torch.optim.RAdam,
    torch.optim.RMSprop,
    torch.optim.SGD,
    AccumAdam,
    AccumAdamW,
)


class StackedOptimizer(Optimizer):
    """The local optimizers of all workers, behind the interface of a single optimizer.

    Attributes:
        idle: the workers that ``step()`` skips, leaving their parameters and optimizer state unchanged.
    """

    idle: frozenset[int] = frozenset()

    def reset_worker(self, worker: int) -> None:
        """Reset the optimizer state of a worker that joins."""
        raise NotImplementedError


def build_stacked_optimizer(
    params: dict[str, nn.Parameter], model: nn.Module, make_optimizer: OptimizerFactory
) -> StackedOptimizer:
    """Return one optimizer over the stacked parameters of all workers, which acts as if each worker had its
    own ``make_optimizer(model)``.

    Args:
        params: all workers' parameters by name, each ``[workers, *shape]``.
        model: one worker's model, with the same parameter names; some optimizers inspect its layers.
    """
    single = make_optimizer(model)
    if type(single) not in ELEMENTWISE:
        return PerWorkerOptimizer(params, model, make_optimizer)
    # Elementwise, and it has no state yet, so the stacked parameters can replace the model's.
    stacked = {id(p): params[name] for name, p in model.named_parameters() if name in params}
    for group in single.param_groups:
        group["params"] = [stacked[id(p)] for p in group["params"]]
    # It is changed in place, and so remains an instance of its class.
    kind = type(single)
    single.__class__ = type(kind.__name__, (VectorizedOptimizer, kind), {})
    single._patch_step_function()  # torch's hooks belong around the step of the new class
    together = cast(VectorizedOptimizer, single)
    together._make = lambda worker: SingleWorkerOptimizer(worker, params, model, make_optimizer)
    together._own = {}
    return together


class SingleWorkerOptimizer:
    """One simulated worker's optimizer, which updates that worker's slice of the ``[workers, *shape]``
    parameters.

    Attributes:
        optimizer: the worker's optimizer.
        rows: the worker's parameters, each paired with the ``[workers, *shape]`` tensor that it is a slice
            of.
    """

    def __init__(
        self, worker: int, params: dict[str, nn.Parameter], model: nn.Module, make: OptimizerFactory
    ) -> None:
        own = {name: nn.Parameter(p.detach()[worker]) for name, p in params.items()}
        memo: dict[int, Any] = {id(b): b for b in model.buffers()}
        memo.update({id(p): own[name] for name, p in model.named_parameters() if name in own})
        self._worker = worker
        self.rows = [(own[name], p) for name, p in params.items()]
        self.optimizer = make(copy.deepcopy(model, memo))

    @torch.no_grad()
    def step(self) -> None:
        """Take an optimizer step on this worker's parameters, with its slice of the stacked gradients."""
        for row, stack in self.rows:
            row.grad = None if stack.grad is None else stack.grad[self._worker]
        self.optimizer.step()


class PerWorkerOptimizer(StackedOptimizer):
    """Holds a separate optimizer for each simulated worker, for optimizers that are not elementwise and so
    cannot step all workers at once.
    """

    def __init__(self, params: dict[str, nn.Parameter], model: nn.Module, make: OptimizerFactory) -> None:
        super().__init__(list(params.values()), {})
        workers = len(next(iter(params.values())))
        self._own = [SingleWorkerOptimizer(worker, params, model, make) for worker in range(workers)]

    def step(self, closure: Callable[[], Any] | None = None) -> None:  # type: ignore[override]
        """Step the optimizer of every worker, except those listed in ``idle``."""
        for worker in range(len(self._own)):
            if worker not in self.idle:
                self.step_worker(worker)

    def step_worker(self, worker: int) -> None:
        """Step the optimizer of one worker."""
        self._own[worker].step()

    def reset_worker(self, worker: int) -> None:
        """Reset the optimizer state of a worker that joins."""
        self._own[worker].optimizer.state.clear()

    def state_dict(self) -> dict[str, Any]:
        """Return the optimizer state of all workers, for a checkpoint."""
        return {**super().state_dict(), "inner": [own.optimizer.state_dict() for own in self._own]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the state returned by :meth:`state_dict`."""
        super().load_state_dict({k: v for k, v in state_dict.items() if k != "inner"})
        for own, state in zip(self._own, state_dict["inner"], strict=True):
            own.optimizer.load_state_dict(state)


class VectorizedOptimizer(StackedOptimizer):
    """An elementwise optimizer that steps all simulated workers in one call, on their stacked parameters.

    This requires all workers to have the same step count. A worker that skips a step or joins late is
    therefore moved to a separate optimizer, while the others are still stepped together.
    """

    _make: Callable[[int], SingleWorkerOptimizer]
    _own: dict[int, SingleWorkerOptimizer]

    def step(self, closure: Callable[[], Any] | None = None) -> None:  # type: ignore[override]
        """Take an optimizer step for all workers at once, except those listed in ``idle``."""
        for worker in self.idle - self._own.keys():
            self._own[worker] = self._create_separate_optimizer(worker)
        separate = list(self._own)
        params = [p.detach() for group in self.param_groups for p in group["params"] if separate]
        before = [p[separate] for p in params]
        super().step.__wrapped__(self)  # type: ignore[attr-defined]  # the hooks run around this step
        for p, rows in zip(params, before, strict=True):
            p[separate] = rows
        for worker, own in self._own.items():
            if worker not in self.idle:
                own.step()

    def reset_worker(self, worker: int) -> None:
        """Give a worker that joins a fresh optimizer of its own."""
        self._own[worker] = self._make(worker)

    def _create_separate_optimizer(self, worker: int) -> SingleWorkerOptimizer:
        """Return a separate optimizer for one worker, initialized with its slice of the shared state."""
        own = self._make(worker)
        for row, stack in own.rows:
            for name, item in self.state.get(stack, {}).items():
                # State of another shape, such as the step count, is shared by all workers.
                shared = not isinstance(item, Tensor) or item.shape != stack.shape
                # A deep copy of a row would copy the memory of all workers.
                own.optimizer.state[row][name] = copy.deepcopy(item) if shared else item[worker].clone()
        return own

    def state_dict(self) -> dict[str, Any]:
        """Return the shared optimizer state, and that of each worker that has its own optimizer."""
        separate = {worker: own.optimizer.state_dict() for worker, own in self._own.items()}
        return {**super().state_dict(), "apart": separate}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the state returned by :meth:`state_dict`."""
        super().load_state_dict({k: v for k, v in state_dict.items() if k != "apart"})
        self._own = {worker: self._make(worker) for worker in state_dict["apart"]}
        for worker, own in self._own.items():
            own.optimizer.load_state_dict(state_dict["apart"][worker])
