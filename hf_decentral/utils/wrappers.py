"""Find the user's model inside torch's wrappers. Importing this module does not import torch."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import nn


def unwrap_compiled(model: nn.Module) -> nn.Module:
    """Return the module that ``torch.compile`` has wrapped, or else ``model``."""
    return getattr(model, "_orig_mod", model)
