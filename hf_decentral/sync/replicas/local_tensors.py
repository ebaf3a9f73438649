"""Tell which tensors stay on their worker, from the marks that the per-parameter rules leave on them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor

# The marks are attributes of the tensor, so that no lookup table is needed.
RULE_MARK = "_hf_decentral_rule"
"""The attribute with the number of a tensor's rule, which is negative if that rule never averages."""
IGNORED_MARK = "_hf_decentral_ignored"
"""The attribute that is True if the model tells DDP to ignore the tensor."""


def is_worker_local(tensor: Tensor) -> bool:
    """Return whether a tensor stays on its worker and is never averaged."""
    return not exclude_worker_local_tensors([tensor])


def exclude_worker_local_tensors(tensors: Iterable[Tensor]) -> list[Tensor]:
    """Return those of the tensors that are averaged between workers."""
    # This runs for all parameters in every step, so it calls no helper for each of them.
    return [t for t in tensors if getattr(t, RULE_MARK, 0) >= 0 and not getattr(t, IGNORED_MARK, False)]
