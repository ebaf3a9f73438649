"""Tell whether a script's steps suit ``split``, which adds most of a gradient to the next one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from hf_decentral.sync.replicas.parameters import get_params

_HABIT = 3  # steps; a script may skip a few bad batches
_LIBRARIES = "hf_decentral.", "deepspeed."  # whose hooks change no gradient


class SplitGuard:
    """Counts a model's mean gradients between two optimizer steps.

    A script with several may discard one, as a GAN does. ``split`` would apply most of that one anyway.

    Attributes:
        is_suitable: whether ``auto`` may choose ``split``, as far as the steps so far show.
    """

    def __init__(self) -> None:
        self.is_suitable = True
        self._means = self._steps_with_several = 0
        self._finite_means: Tensor | int = 0

    @property
    def has_several_means(self) -> bool:
        """Whether steps have repeatedly had more than one mean that did not overflow."""
        return self._steps_with_several >= _HABIT

    def count_mean(self, checksums: Tensor, is_timed: bool) -> None:
        """Count a backward pass whose gradients were averaged. Only a timed one may wait for the device."""
        self._means += 1
        self._finite_means = self._finite_means + checksums.sum().isfinite().int()
        if is_timed:
            self.is_suitable &= int(self._finite_means) <= 1

    def count_step(self) -> None:
        """Count an optimizer step. It waits for the device only after several means."""
        if self._means > 1 and not self.has_several_means and self._finite_means > 1:
            self._steps_with_several += 1
        self._means = self._finite_means = 0

    def check_optimizers(self, optimizers: Sequence[Optimizer], look_ahead: float | None) -> None:
        """Demand one optimizer that may look ahead, and no hook on a gradient, which may be a mask."""
        self.is_suitable &= len(optimizers) == 1 and look_ahead != 0
        self.is_suitable &= not any(_has_script_hook(p) for opt in optimizers for p in get_params(opt))


def _has_script_hook(p: Tensor) -> bool:
    tables: tuple[Any, ...] = p._backward_hooks, p._post_accumulate_grad_hooks
    functions = (getattr(hook, "func", hook) for hooks in filter(None, tables) for hook in hooks.values())
    return any(not str(getattr(function, "__module__", "")).startswith(_LIBRARIES) for function in functions)
