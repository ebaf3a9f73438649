"""Parse addresses, hold the default deadlines, and find the interface that reaches the other hosts.

By default, gloo binds to the address of the host's name, which Debian and Ubuntu resolve to loopback, and
NCCL takes the first interface that it finds.
"""

from __future__ import annotations

import ipaddress
import math
import os
import re
import socket
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psutil

from hf_decentral.errors import out_of_range_error

INTERFACE_VARIABLES = ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME")
PACKET_BYTES = 1448  # of TCP data, on Ethernet
LOOPBACK = "127.0.0.1"
LIGHTHOUSE_PORT = 29510
COMM_TIMEOUT = 600.0  # seconds
LIGHTHOUSE_COMM_TIMEOUT = 60.0  # seconds
JOIN_TIMEOUT = 1800.0  # seconds


def split_host_port(address: str, setting_name: str = "lighthouse") -> tuple[str, int]:
    """Split ``HOST[:PORT]`` into host and port, or raise a SettingsError for the setting ``setting_name``."""
    try:
        url = urlsplit("//" + address.removeprefix("http://").rstrip("/"))
        if url.hostname and not url.path and " " not in address:
            return url.hostname, LIGHTHOUSE_PORT if url.port is None else url.port
    except ValueError:
        pass
    raise out_of_range_error(
        setting_name, address, "HOST:PORT", f"write for example 10.0.0.1:{LIGHTHOUSE_PORT}"
    )


def join_host_port(host: str, port: int) -> str:
    """Return ``HOST:PORT``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_ip(address: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse a numeric address; one of IPv4 that is written as IPv6 becomes IPv4."""
    parsed = ipaddress.ip_address(address.partition("%")[0])
    return getattr(parsed, "ipv4_mapped", None) or parsed


def is_loopback(address: str) -> bool:
    """Return whether a numeric address is one that only this host can reach."""
    return parse_ip(address).is_loopback


def get_local_address_for_host(host: str) -> str:
    """Return this host's address on the route to ``host``, a name or an address. No packet is sent.

    Raises:
        OSError: the name is unknown, or there is no route.
    """
    candidates = sorted(socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM), key=lambda found: found[0])
    family, kind, _, _, target = candidates[0]  # IPv4 first
    with socket.socket(family, kind) as probe:
        probe.connect(target)
        return str(parse_ip(probe.getsockname()[0]))


def find_interface(address: str) -> str | None:
    """Return the name of the interface that has this numeric address, if there is one."""
    wanted = parse_ip(address)
    for name, entries in psutil.net_if_addrs().items():
        for entry in entries:
            if entry.family in (socket.AF_INET, socket.AF_INET6) and parse_ip(entry.address) == wanted:
                return str(name)
    return "lo" if wanted.is_loopback else None


def make_socket_ifname_vars(interface: str) -> dict[str, str]:
    """Return the environment variables that bind gloo and NCCL to an interface."""
    # Without "=" NCCL matches a prefix: eth1 would also select eth10.
    return dict(zip(INTERFACE_VARIABLES, (interface, f"={interface}"), strict=True))


def list_addresses(interface: str | None = None) -> list[str]:
    """Return the numeric addresses of an interface, or of all, sorted."""
    found = (entries for name, entries in psutil.net_if_addrs().items() if interface in (None, name))
    families = (socket.AF_INET, socket.AF_INET6)
    return sorted({entry.address for entries in found for entry in entries if entry.family in families})


def _list_connections(process: psutil.Process) -> list[Any]:
    return list((getattr(process, "net_connections", None) or process.connections)("tcp"))  # psutil 6, 5


def list_listening_ports(process: psutil.Process | None = None) -> set[int]:
    """Return the TCP ports at which a process listens; by default this one."""
    connections = _list_connections(process or psutil.Process())
    return {found.laddr.port for found in connections if found.status == psutil.CONN_LISTEN}


def list_peer_addresses(port: int) -> set[str]:
    """Return the remote addresses of this process's connections to or from a port."""
    connections = [found for found in _list_connections(psutil.Process()) if found.raddr]
    return {str(parse_ip(c.raddr.ip)) for c in connections if port in (c.laddr.port, c.raddr.port)}


def gloo_binds_loopback() -> bool:
    """Return whether a new gloo group would listen only where other hosts cannot reach it."""
    if named := os.environ.get("GLOO_SOCKET_IFNAME"):
        addresses = [address for name in named.split(",") for address in list_addresses(name)]
        return bool(addresses) and all(map(is_loopback, addresses))
    try:
        return all(is_loopback(str(found[4][0])) for found in socket.getaddrinfo(socket.gethostname(), None))
    except OSError:
        return True  # torch then falls back to loopback


def configure_socket_ifname() -> None:
    """Set the environment variables that bind gloo and NCCL to the network interface that reaches
    ``MASTER_ADDR``. Do nothing in a single-host run.

    An interface that the user has set is kept. If it is a single one, the other backend uses it too.
    """
    one_host = os.environ.get("WORLD_SIZE", "1") in ("1", os.environ.get("LOCAL_WORLD_SIZE"))
    if one_host or not os.environ.get("MASTER_ADDR"):
        return
    named = {name: os.environ.get(name) for name in INTERFACE_VARIABLES}
    named["NCCL_SOCKET_IFNAME"] = read_nccl_setting("NCCL_SOCKET_IFNAME")
    if all(named.values()):
        return
    given = next(filter(None, named.values()), "").removeprefix("=")
    interface = (
        given if given in psutil.net_if_addrs() else _find_interface_to_host(os.environ["MASTER_ADDR"])
    )
    if interface not in (None, "lo"):
        os.environ.update({k: v for k, v in make_socket_ifname_vars(str(interface)).items() if not named[k]})


def read_nccl_setting(name: str) -> str | None:
    """Return what the environment, or else NCCL's configuration files, set one of its variables to."""
    if os.environ.get(name):
        return os.environ[name]
    for path in (os.environ.get("NCCL_CONF_FILE") or os.path.expanduser("~/.nccl.conf"), "/etc/nccl.conf"):
        with suppress(OSError):
            if found := re.search(rf"^{name}=(\S+)", Path(path).read_text(errors="replace"), re.M):
                return found[1]
    return None


def _find_interface_to_host(first_host: str) -> str | None:
    with suppress(OSError, psutil.Error):  # torch reports a host that it cannot reach
        address = get_local_address_for_host(first_host)
        if not is_loopback(address):
            return find_interface(address)
        # This is the first host, under a name that resolves to loopback.
        if "TORCHELASTIC_RUN_ID" not in os.environ:
            return None if first_host in ("localhost", "127.0.0.1", "::1") else _find_default_interface()
        if reached_at := _find_launcher_address():
            return find_interface(reached_at)
    return None


def _find_launcher_address() -> str | None:
    """Return this host's IP address that other hosts can reach, read from the TCP connections of the launcher
    (a parent process); None if it has no such connection.
    """
    for parent in psutil.Process().parents():
        connections = _list_connections(parent)
        remote = [found for found in connections if found.raddr and not is_loopback(found.laddr.ip)]
        if remote:
            remote.sort(key=lambda found: str(found.laddr.port) != os.environ.get("MASTER_PORT"))
            return str(parse_ip(remote[0].laddr.ip))
        if connections:
            break  # all hosts are on this machine
    return None


def _find_default_interface() -> str | None:
    """Return the network interface of the default route, or else of the route with the shortest prefix."""
    routes = [line.split() for line in Path("/proc/net/route").read_text().splitlines()[1:]]
    widest = min(routes, key=lambda route: (int(route[7], 16).bit_count(), int(route[6])), default=None)
    return None if widest is None else widest[0]


def estimate_tcp_rate(round_trip: float, loss: float) -> float:
    """Return the bits per second to which packet loss limits one TCP connection, by Mathis's formula."""
    return 8 * PACKET_BYTES / round_trip * math.sqrt(1.5 / loss) if loss and round_trip else math.inf
