"""Average the workers' weights with their neighbours in each optimizer step.

The main modules::

    attach.py      ``decentralize``, which gives an optimizer gossip
    hooks.py       calls the step's phases from the optimizer's hooks
    step.py        the step's number, parameters and failures
    exchange.py    the interface of the two exchanges: bucket_exchange.py and stream/
    handle.py      ``Gossip``, through which a script controls the exchange
    consensus.py   the mean of all workers, as for an evaluation
    decisions.py   stops a script whose workers decide differently, as on a mask
    averaging/     the table of methods, their interface, and plain and compressed averaging
    stream/        streamed gossip, for slow links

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
