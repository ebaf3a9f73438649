"""The settings of fault-tolerant training."""

from __future__ import annotations

from dataclasses import dataclass
from urllib.parse import urlsplit

from hf_decentral.errors import out_of_range

PORT = 29510
COMM_TIMEOUT, JOIN_TIMEOUT = 60.0, 1800.0


@dataclass(frozen=True)
class ElasticConfig:
    """Where this host finds the others, and how long it waits.

    Attributes:
        lighthouse: ``HOST[:PORT]``.
        slot: this host's share of the data, from 0.
        slots: the number of hosts when none is missing.
        comm_timeout: seconds after which a silent host is dropped.
        join_timeout: seconds to wait for a majority, or for a host that compiles.
    """

    lighthouse: str
    slot: int
    slots: int
    comm_timeout: float = COMM_TIMEOUT
    join_timeout: float = JOIN_TIMEOUT

    @property
    def majority(self) -> int:
        """The fewest hosts that may train."""
        return self.slots // 2 + 1


def split_address(address: str, name: str = "lighthouse") -> tuple[str, int]:
    """Return host and port, or raise a SettingsError for the setting of that name."""
    try:
        url = urlsplit("//" + address.removeprefix("http://").rstrip("/"))
        if url.hostname and not url.path and " " not in address:
            return url.hostname, PORT if url.port is None else url.port
    except ValueError:
        pass
    raise out_of_range(name, address, "HOST:PORT", f"write for example 10.0.0.1:{PORT}")


def join_address(host: str, port: int) -> str:
    """Return ``HOST:PORT``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
