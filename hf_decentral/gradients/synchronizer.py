"""Decide when a model's gradients are averaged: before they are clipped, read or applied.

Averaging is collective, so it needs a place that all workers reach. A backward pass is one in these cases:

1. It follows a forward pass through the wrapper outside ``no_sync()``, as under DDP.
2. It is the ``accelerator.backward()`` that ends a step, with the model in training mode.
3. It trains the model of a loop that uses neither of the two, and has been seen to bypass the wrapper.

Any other pass may be one worker's alone, as for a saliency map. Its gradients are averaged only if the script
then clips or applies them. So are those of a script that assigns them, as from ``torch.autograd.grad``. What
is computed or applied inside ``no_sync()`` stays local, as under DDP.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.gradients.arrivals import Arrivals
from hf_decentral.gradients.averager import BucketAverager
from hf_decentral.gradients.interface import Run
from hf_decentral.workers.backward import add_backward_listener, run_callbacks_at_end


class GradientSynchronizer:
    """Keeps the gradients of one DDP model equal on all workers.

    Attributes:
        module: the model inside the wrapper.
        averager: exchanges the gradients.
        is_enabled: False inside ``no_sync()``.
        is_wrapper_used: whether the script has run a forward pass with gradients through the wrapper.
        is_in_backward: whether a pass is running whose gradients will be averaged.
        has_local_gradients: whether any gradients must still be averaged before their use.
        bypasses_wrapper: whether the script has taken a layer or method from the wrapper, or has used
            gradients that did not come through it.
    """

    def __init__(self, model: DistributedDataParallel, run: Run) -> None:
        self.module, self._run, self.averager = model.module, run, BucketAverager(model, run)
        self.is_enabled = True
        # What the script has done so far:
        self.is_wrapper_used = self.bypasses_wrapper = self._uses_accelerator = False
        self._may_assign_gradients = True  # until a backward pass writes them
        # In this step:
        self.has_local_gradients = self._is_new_step = True
        self._follows_forward = self._follows_local_forward = self._has_accumulated = False
        self._has_forward_in_step = False
        # In this pass:
        self.is_in_backward = self._ends_step = self._is_only_model = False
        if model.process_group.size() > 1:
            add_backward_listener(self)

    def record_forward(self) -> None:
        """Note a forward pass with gradients through the wrapper."""
        self.is_wrapper_used = True
        self._follows_forward |= self.is_enabled
        self._has_forward_in_step |= self.is_enabled
        self._follows_local_forward = not self.is_enabled

    def expect_all_workers(self) -> None:
        """Note that all workers will run the next backward pass, as if it followed a forward pass."""
        self._follows_forward = True

    def forget_forward(self) -> None:
        """Forget the forward passes that no backward pass has followed."""
        self._follows_forward = self._follows_local_forward = False

    @contextmanager
    def declare_backward(self, ends_step: bool, is_only_model: bool) -> Iterator[None]:
        """Return the context of ``accelerator.backward()``.

        Args:
            is_only_model: whether the loss must be this model's, even if it reaches no parameter here.
        """
        self._ends_step, self._is_only_model = ends_step, is_only_model
        self._uses_accelerator = True
        self._has_accumulated |= not ends_step
        try:
            yield
        finally:
            self._ends_step = self._is_only_model = False

    @contextmanager
    def watch_backward(self, losses: Sequence[Tensor]) -> Iterator[None]:
        """Average the gradients of a backward pass, or note that they are still local."""
        self._is_new_step = False
        if not (self.is_enabled or self._follows_forward) or not self._run.averages_gradients(self.module):
            yield
            self.forget_forward()
            self.has_local_gradients = self._may_assign_gradients = False
            return
        snapshot = _GradientSnapshot(self.averager.parameters.list_trainable())
        is_collective = self.is_in_backward = self._is_pass_collective()
        try:
            with self.averager.overlap(losses) if is_collective else nullcontext() as arrivals:
                yield
        finally:
            self.is_in_backward = self._follows_local_forward = False
        if arrivals is None:
            self.has_local_gradients |= snapshot.has_changed()
        elif arrivals.has_begun or snapshot.has_changed() or self._takes_part_without_gradient():
            self._may_assign_gradients = False
            self._finish(arrivals)

    @property
    def may_have_local_gradients(self) -> bool:
        """Whether a pass has left some, or the step has had a forward pass but no backward pass."""
        return self.has_local_gradients or (self._is_new_step and self._has_forward_in_step)

    def average_local_gradients(self) -> bool:
        """Average what passes have left local, before it is used; return whether there was any."""
        if not (self.may_have_local_gradients and self.is_enabled and self._has_gradients()):
            return False
        if not self._run.averages_gradients(self.module):
            return False
        self.bypasses_wrapper = True
        with run_callbacks_at_end():
            self._finish(None)
        return True

    def record_step(self) -> None:
        """Note that an optimizer applies the gradients, so that any later ones are new."""
        self.has_local_gradients |= self._may_assign_gradients
        self._is_new_step, self._has_forward_in_step = True, False

    def _has_gradients(self) -> bool:
        return any(p.grad is not None for p in self.averager.parameters.list_trainable())

    def _is_pass_collective(self) -> bool:
        if self._follows_forward or self._follows_local_forward:
            return self._follows_forward
        is_bypassing_loop = self.bypasses_wrapper and not (self.is_wrapper_used or self._uses_accelerator)
        return self.module.training and (self._ends_step or is_bypassing_loop)

    def _takes_part_without_gradient(self) -> bool:
        """Return whether to average although this worker's pass has reached no parameter."""
        if self._ends_step and self._has_accumulated and self._has_gradients():
            return True  # only earlier micro-batches have used this model
        trains_inner_model = self.averager.has_averaged and not self.is_wrapper_used
        return self._is_only_model and (self._follows_forward or trains_inner_model)

    def _finish(self, arrivals: Arrivals | None) -> None:
        self._follows_forward = self.has_local_gradients = self._has_accumulated = self._is_new_step = False
        with self._run.translate_errors():
            self.averager.finish(arrivals)

    def __reduce__(self) -> tuple[Any, ...]:
        return bool, ()  # a copy of the wrapper has none, and gets torch's reducer


class _GradientSnapshot:
    """Tells whether a pass has written gradients, without a hook and without keeping them alive."""

    def __init__(self, params: list[Tensor]) -> None:
        self._params = params
        self._versions = self._read_versions()

    def has_changed(self) -> bool:
        return self._read_versions() != self._versions

    def _read_versions(self) -> list[tuple[int, int] | None]:
        gradients = (p.grad for p in self._params)
        return [None if grad is None else (id(grad), grad._version) for grad in gradients]
