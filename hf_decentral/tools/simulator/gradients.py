"""Compute the gradients of all workers with ``vmap``, in chunks of workers."""

from __future__ import annotations

import cmath
import copy
from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import cached_property
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad_and_value, vmap
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from hf_decentral.errors import ParameterError
from hf_decentral.tools.simulator.base import Problem, get_error_summary, seed_torch
from hf_decentral.tools.simulator.shards import DataShards

CHUNK_BYTES = 64 * 2**20
"""Bytes that one chunk of workers may allocate. Larger chunks miss the CPU caches and are slower."""

_DROPOUT_STREAM = 3  # separates the layers' seeds from those of shards and batches


class WorkerGradientComputer:
    """Computes every simulated worker's gradient on its own batch with ``vmap``, a chunk of workers at a
    time.

    Args:
        params: all workers' parameters by name, ``[workers, *shape]``; their ``.grad`` gets the gradients.
        chunk: the number of workers per chunk; by default, as many as fit in about :data:`CHUNK_BYTES`.
    """

    def __init__(
        self,
        problem: Problem,
        params: dict[str, nn.Parameter],
        shards: DataShards,
        batch: int,
        chunk: int | None = None,
    ) -> None:
        self._model = copy.deepcopy(problem.model).train()
        self._loss = problem.loss
        self._train = problem.train
        self._params = params
        self._shards = shards
        self._batch = batch
        tensors = chain(self._model.named_parameters(), self._model.named_buffers())
        self._fixed = {name: tensor for name, tensor in tensors if name not in params}
        self._vmapped_grad = vmap(
            grad_and_value(self._compute_loss), in_dims=(0, 0, 0), randomness="different"
        )
        self._losses = torch.zeros(shards.workers)
        self.bad: list[int] = []  # workers whose loss or gradient was not finite in the last call
        _check_buffers_unchanged(self._model, problem.train[0][: min(2, problem.num_train_samples)])
        self.chunk = chunk or max(1, min(shards.workers, CHUNK_BYTES // max(1, self.forward_backward_bytes)))

    def __call__(self, step: int, absent: Collection[int] = ()) -> Tensor:
        """Write every worker's gradient for ``step`` to ``.grad``, and return the losses ``[workers]`` in a
        buffer that the next call overwrites.

        A worker's gradient is set to zero if it is not finite, or if the worker is listed in ``absent``.
        """
        samples = self._shards.draw_batch(step, self._batch)
        self.bad = []
        with self._seed_random_layers(step):
            for rows, losses, grads in self._iterate_gradient_chunks(dict(self._params), samples):
                self._losses[rows] = losses
                bad = [rows.start + row for row in _find_non_finite_workers(losses, grads)]
                for name, grad in grads.items():
                    self._get_or_create_grad(name)[rows].copy_(grad)
                    if bad or absent:
                        self._get_or_create_grad(name)[[*bad, *absent]] = 0.0
                self.bad += [worker for worker in bad if worker not in absent]
        return self._losses

    def draw_sample_indices(self, step: int) -> Tensor:
        """Return the indices of each worker's training samples in a step, ``[workers, batch]``."""
        return self._shards.draw_batch(step, self._batch)

    def recompute_on_partial_batches(
        self, step: int, sample_counts: Sequence[int], absent: Collection[int]
    ) -> None:
        """Recompute the gradients of workers that were too slow to finish their batch within the step's time
        limit, using only their first ``sample_counts[worker]`` samples.

        A worker that finished no sample gets a zero gradient.
        """
        late = [
            w
            for w, count in enumerate(sample_counts)
            if count < self._batch and w not in (*absent, *self.bad)
        ]
        for count in {sample_counts[w] for w in late}:
            rows = [w for w in late if sample_counts[w] == count]
            params = {name: p.detach()[rows] for name, p in self._params.items()}
            grads = (
                self.compute_gradients_at(
                    params, self.draw_sample_indices(step)[rows, :count], (step, count)
                )[1]
                if count
                else {}
            )
            for name in params:
                self._get_or_create_grad(name)[rows] = grads.get(name, 0.0)

    def compute_gradients_at(
        self, params: dict[str, Tensor], samples: Tensor, seeds: Sequence[int]
    ) -> tuple[Tensor, dict[str, Tensor], list[int]]:
        """Compute the losses and gradients of ``K`` workers at the given parameters.

        Args:
            params: the workers' parameters by name, each ``[K, *shape]``.
            samples: the indices of each worker's training samples, ``[K, batch]``.
            seeds: integers that, together with the run's seed, seed random layers such as dropout.

        Returns:
            Losses ``[K]``, gradients ``[K, *shape]``, and the indices of workers with a NaN or infinity.
        """
        with self._seed_random_layers(*seeds):
            chunks = [(losses, grads) for _, losses, grads in self._iterate_gradient_chunks(params, samples)]
        losses = torch.cat([part for part, _ in chunks])
        grads = {name: torch.cat([part[name] for _, part in chunks]) for name in params}
        return losses, grads, _find_non_finite_workers(losses, grads)

    def _seed_random_layers(self, *seeds: int) -> AbstractContextManager[None]:
        """Return a context that seeds random layers such as dropout from ``seeds`` and the run's seed."""
        return seed_torch(hash((_DROPOUT_STREAM, self._shards.seed, *seeds)) % 2**63)

    def _iterate_gradient_chunks(
        self, params: dict[str, Tensor], samples: Tensor
    ) -> Iterator[tuple[slice, Tensor, dict[str, Tensor]]]:
        """Compute gradients for one chunk of workers at a time; yield each chunk's slice of workers, losses
        and gradients.
        """
        for first in range(0, len(samples), self.chunk):
            rows = slice(first, first + self.chunk)
            own = {name: p.detach()[rows] for name, p in params.items()}
            grads, losses = self._vmapped_grad(own, *(part[samples[rows]] for part in self._train))
            yield rows, losses, grads

    def _get_or_create_grad(self, name: str) -> Tensor:
        grad = self._params[name].grad
        if grad is None:  # zero_grad() sets it to None
            grad = self._params[name].grad = torch.zeros_like(self._params[name])
        return grad

    def _compute_loss(self, params: dict[str, Tensor], inputs: Tensor, targets: Tensor) -> Tensor:
        outputs = functional_call(self._model, (params, self._fixed), (inputs,))
        return self._loss(outputs, targets)

    @cached_property
    def forward_backward_bytes(self) -> int:
        """The total bytes that one worker's forward and backward pass allocate, an upper bound on its peak
        memory. A resumed run knows its chunk, and needs no trial pass.
        """
        samples = self._shards.draw_batch(0, self._batch)[:1]
        own = {name: p.detach()[:1] for name, p in self._params.items()}
        try:
            with torch.random.fork_rng(devices=[]), _AllocatedBytesCounter() as counter:
                self._vmapped_grad(own, *(part[samples] for part in self._train))
        except RuntimeError as error:
            raise ParameterError(
                f"the gradients of {type(self._model).__name__} cannot be computed for several workers at "
                f"once ({get_error_summary(error)})",
                "expected a module and a loss that torch.func.vmap can run: no .item(), no branches on "
                "values, nothing written in place, and a scalar loss",
                "write those parts with torch.where and the like",
            ) from error
        return int(counter.bytes)


def _find_non_finite_workers(losses: Tensor, grads: dict[str, Tensor]) -> list[int]:
    """Return the indices of the workers whose loss or gradient has a NaN or infinity."""
    if cmath.isfinite(sum((grad.sum() for grad in grads.values()), losses.sum()).item()):
        return []  # any NaN or infinity would show in the sum
    wrong = ~losses.isfinite()
    for grad in grads.values():
        # The norm is much faster than isfinite(), but may overflow, so suspects are checked again below.
        wrong |= ~torch.linalg.vector_norm(grad.unsqueeze(-1).flatten(1), dim=1).isfinite()
    return [
        row
        for row in wrong.nonzero().flatten().tolist()
        if not all(bool(numbers[row].isfinite().all()) for numbers in (losses, *grads.values()))
    ]


class _AllocatedBytesCounter(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Counts the bytes of the tensors that operations allocate."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.bytes: int = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        given = {_get_storage_address(t) for t in tree_leaves((args, kwargs)) if isinstance(t, Tensor)}
        for t in tree_leaves(result):
            if isinstance(t, Tensor) and _get_storage_address(t) not in given:
                self.bytes += t.untyped_storage().nbytes()
        return result


def _get_storage_address(tensor: Tensor) -> int:
    return int(tensor.untyped_storage().data_ptr())


def stack_parameters(model: nn.Module, workers: int) -> dict[str, nn.Parameter]:
    """Return the model's trainable parameters by name, each repeated for every worker: ``[workers,
    *shape]``.
    """
    params = {
        name: nn.Parameter(p.detach().expand(workers, *p.shape).clone(memory_format=torch.contiguous_format))
        for name, p in model.named_parameters()
        if p.requires_grad
    }
    if not params:
        raise ParameterError(
            f"{type(model).__name__} has no parameter that requires a gradient",
            "expected at least one, which the workers train",
            "unfreeze a part of the model",
        )
    for p in params.values():
        p.grad = torch.zeros_like(p)
    return params


def _check_buffers_unchanged(model: nn.Module, inputs: Tensor) -> None:
    """Raise ParameterError if a forward pass modifies a buffer."""
    trial = copy.deepcopy(model)
    before = {name: buffer.clone() for name, buffer in trial.named_buffers()}
    with torch.no_grad(), torch.random.fork_rng(devices=[]):
        trial(inputs)
    for name, buffer in trial.named_buffers():
        if name not in before or not torch.equal(buffer, before[name]):
            raise ParameterError(
                f"the forward pass of {type(model).__name__} changes its buffer {name!r}",
                "the gradients of all workers are computed at once, so buffers must not change",
                "use GroupNorm or LayerNorm instead of BatchNorm, or keep that layer in eval mode",
            )
