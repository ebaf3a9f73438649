"""Tell which tensors stay on their worker, from the marks that the per-parameter rules leave on them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor

# The marks are attributes of the tensor, so that no lookup table is needed.
RULE_MARK = "_hf_decentral_rule"  # the number of the tensor's rule; negative if that rule never averages
IGNORED_MARK = "_hf_decentral_ignored"  # the model tells DDP to ignore the tensor


def is_worker_local(tensor: Tensor) -> bool:
    """Return whether a tensor stays on its worker and is never averaged."""
    return not drop_worker_local([tensor])


def drop_worker_local(tensors: Iterable[Tensor]) -> list[Tensor]:
    """Return the tensors that are averaged. A step asks for all its parameters, so none may cost a call."""
    return [t for t in tensors if getattr(t, RULE_MARK, 0) >= 0 and not getattr(t, IGNORED_MARK, False)]
