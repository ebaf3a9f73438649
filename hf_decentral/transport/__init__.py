"""Send the tensors of a round: between processes, or among the workers inside one process."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hf_decentral._later import make_lazy_getattr
from hf_decentral.transport.exchange import Pending
from hf_decentral.transport.processes import Processes, find_hosts
from hf_decentral.transport.wire import Send, Transport

if TYPE_CHECKING:
    from hf_decentral.transport.memory import Memory

__all__ = ["Memory", "Pending", "Processes", "Send", "Transport", "find_hosts"]

__getattr__ = make_lazy_getattr(__name__, {"Memory": "memory"})  # for the simulator and for a single worker
