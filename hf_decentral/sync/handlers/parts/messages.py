"""Hold a handler's transport for small collectives outside optimizer steps."""

from __future__ import annotations

from typing import Protocol

from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.transport import ProcessTransport, find_host_of_each_worker
from hf_decentral.sync.transport.processes import open_transport
from hf_decentral.topology.base import Hosts


class _Handler(Protocol):
    config: SyncConfig


class SmallMessages:
    """Opens the transport for small collectives on first use, and closes it.

    Attributes:
        transport_if_open: the transport, or None before its first use. Reading it is not collective.
    """

    def __init__(self, handler: _Handler) -> None:
        self.handler = handler
        self.transport_if_open: ProcessTransport | None = None

    @property
    def transport(self) -> ProcessTransport:
        """The transport. The first use opens it, and is collective."""
        if self.transport_if_open is None:
            self.transport_if_open = open_transport(
                self.handler.config.comm_timeout, self.handler.config.mesh
            )
        return self.transport_if_open

    def find_worker_hosts(self) -> Hosts:
        """Return the number of the host (machine) that each worker runs on. Collective."""
        config = self.handler.config
        if config.hosts:
            return config.hosts
        return find_host_of_each_worker(self.transport) if config.workers > 1 else None

    def close(self) -> None:
        """Free the transport's threads and process groups, if it is open."""
        if self.transport_if_open is not None:
            self.transport_if_open.release()
            self.transport_if_open = None
