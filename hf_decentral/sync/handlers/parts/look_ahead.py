"""Switch a run's models between the extrapolated weights of training and the optimizers' real weights.

Formats below 4 bits compute gradients at weights that lie a fraction of a step ahead, as
``sync/allreduce/look_ahead.py`` explains. The difference from the real weights is a parameter's *offset*.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Protocol

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from hf_decentral.sync.allreduce import look_ahead


class _Handler(look_ahead.SyncHandlerProtocol, Protocol):
    optimizers: list[Optimizer]


class LookAheadOffsets:
    """Adds the look-ahead's offsets to a model's weights for training, and subtracts them for anything else.

    Without a look-ahead, as under gossip, its methods do nothing. Under ZeRO, changing the weights is
    collective inside the node.

    Attributes:
        keeps_offsets_between_steps: whether a step leaves the offsets in the weights. That saves work, and is
            safe if only a Trainer reads the weights between two steps.
        weight_edit_context: returns the context in which the weights are changed outside a step.
    """

    def __init__(self, handler: _Handler) -> None:
        self.handler = handler
        self.keeps_offsets_between_steps = False
        self.weight_edit_context: Callable[[], AbstractContextManager[object]] = nullcontext
        self._optimizers_with_offsets: list[Optimizer] = []

    @property
    def is_used(self) -> bool:
        """Whether the run's settings make any optimizer look ahead."""
        return bool(self._optimizers_with_offsets)

    def prepare_optimizer(self, optimizer: Optimizer, models: Sequence[nn.Module]) -> RemovableHandle:
        """Make an optimizer look ahead if the settings ask for it; return a hook to remove on release."""
        cleanup_hook = look_ahead.configure_look_ahead(optimizer, models, self.handler)
        if look_ahead.can_shift_weights_between_steps(optimizer):
            self._optimizers_with_offsets.append(optimizer)
        return cleanup_hook

    def release_optimizers(self) -> None:
        """Drop the references to the optimizers."""
        self._optimizers_with_offsets = []

    def apply_offsets(self, model: nn.Module) -> None:
        """Give a model the extrapolated weights, before a forward pass that trains."""
        self._shift_weights(model, ahead=True)

    def remove_offsets(self, model: nn.Module) -> None:
        """Give a model its optimizer's real weights, before an evaluation or a save."""
        self._shift_weights(model, ahead=False)

    def zero_offsets(self, params: list[Tensor]) -> bool:
        """Zero the offsets of parameters that were overwritten, and return whether they had any."""
        return look_ahead.zero_look_ahead_offsets(self.handler.optimizers, params)

    def _shift_weights(self, model: nn.Module, ahead: bool) -> None:
        for optimizer in self._optimizers_with_offsets:
            look_ahead.shift_model_weights(
                optimizer, model, ahead, self.keeps_offsets_between_steps, self.weight_edit_context
            )
