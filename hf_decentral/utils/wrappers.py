"""Find the user's model inside torch's wrappers. Importing this module does not import torch."""

from __future__ import annotations

from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary, ref

if TYPE_CHECKING:
    from torch import nn

_wrapped: WeakKeyDictionary[nn.Module, ref[nn.Module]] = WeakKeyDictionary()


def unwrap_compiled(model: nn.Module) -> nn.Module:
    """Return the module that ``torch.compile`` has wrapped, or else ``model``.

    Accelerate's ``unwrap_model`` replaces a DDP wrapper in ``_orig_mod`` by its module, although the compiled
    forward pass still runs the wrapper. So the answer is kept from the first call, made in ``prepare``.
    """
    inner: nn.Module = getattr(model, "_orig_mod", model)
    first = None if inner is model else _wrapped.setdefault(model, ref(inner))()
    return inner if first is None else first


def unwrap_compiled_and_ddp(model: nn.Module) -> nn.Module:
    """Return the module inside the wrappers of ``torch.compile`` and DDP, in any order."""
    from torch.nn.parallel import DistributedDataParallel

    model = unwrap_compiled(model)
    return unwrap_compiled_and_ddp(model.module) if isinstance(model, DistributedDataParallel) else model
