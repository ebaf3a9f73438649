"""The gossip step (read step.py first).

Names are imported on first use, so that a run with All-Reduce does not load gossip.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from hf_decentral.rounds import Order
from hf_decentral.utils.lazy import make_lazy_getattr

if TYPE_CHECKING:
    from hf_decentral.sync.gossip.attach import decentralize, gossip
    from hf_decentral.sync.gossip.consensus import averaged
    from hf_decentral.sync.gossip.handle import Gossip

__all__ = ["Gossip", "Order", "averaged", "decentralize", "gossip"]

__getattr__ = make_lazy_getattr(
    __name__,
    {
        "Gossip": "handle",
        "averaged": "consensus",
        "averaging": "",
        "consensus": "",
        "decentralize": "attach",
        "gossip": "attach",
    },
)
