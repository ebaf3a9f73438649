"""Give a forward pass in training mode under ``no_grad`` the look-ahead's weights, like the pass that trains.

PPO and gradient caching compare the two passes. No step has to follow such a pass, so the optimizer's own
weights return right after it, for a copy or a save.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from hf_decentral.sync.allreduce.look_ahead import has_pending_offsets
from hf_decentral.sync.replicas.module_hooks import CopySafeModuleHook
from hf_decentral.utils.log import warn_once


class PassesWithoutGradients:
    """Moves one optimizer's weights ahead for such a pass, and back after it.

    Args:
        shift_weights: moves a model's weights ahead, or back if it is given False.
    """

    def __init__(self, optimizer: Optimizer, shift_weights: Callable[[nn.Module, bool], None]) -> None:
        self._optimizer = optimizer
        self._shift_weights = shift_weights
        self._has_moved = False

    def watch(self, model: nn.Module) -> list[RemovableHandle]:
        """Hook into a model's forward passes, and return the hooks' handles."""
        return [
            model.register_forward_pre_hook(CopySafeModuleHook(self._move_ahead), prepend=True),
            model.register_forward_hook(CopySafeModuleHook(self._move_back), always_call=True),
        ]

    def _move_ahead(self, model: nn.Module, *_: Any) -> None:
        if torch.is_grad_enabled() or not getattr(model, "module", model).training:
            return
        if not has_pending_offsets(self._optimizer):
            return
        # One process may run this pass alone, but moving its weights would wait for the whole node.
        if getattr(self._optimizer, "can_run_pass_alone", False):
            warn_once(
                "Under ZeRO 1 and 2, a forward pass under no_grad does not look ahead, so it sees other "
                "weights than the training pass. If the loss compares the two, as in PPO, set look_ahead "
                "to 0. If it is an evaluation, call model.eval() first."
            )
            return
        self._shift_weights(model, True)
        self._has_moved = True

    def _move_back(self, model: nn.Module, *_: Any) -> None:
        if self._has_moved:
            self._has_moved = False
            self._shift_weights(model, False)
