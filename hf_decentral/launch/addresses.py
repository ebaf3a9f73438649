"""Choose the addresses at which the first machine listens, and connect to it from the others."""

from __future__ import annotations

import errno
import ipaddress
import os
import re
import socket
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psutil

from hf_decentral.errors import LaunchError, SettingsError
from hf_decentral.utils.network import (
    INTERFACE_VARIABLES,
    find_interface,
    get_local_address_for_host,
    join_host_port,
    list_listening_ports,
    split_host_port,
)

PORT = 29400
ADDRESS = re.compile(r"(?P<host>\w[\w.-]*|\[[\w:.]+\])(:(?P<port>\d{1,5}))?")
NO_ANSWER = "no answer"
REFUSED = "connection refused"
NO_ROUTE = "no route"
CONNECT_SECONDS = 4.0  # covers two lost SYN packets
_LOCAL_INTERFACES = ("docker", "br-", "veth", "virbr", "lxcbr", "lxdbr", "cni", "flannel", "podman")
_OUTSIDE_ADDRESS = "198.51.100.1"  # reserved for documentation, so only the default route leads there

Endpoint = tuple[str, int]


def is_valid_address(text: str) -> bool:
    """Return whether a text is ``HOST[:PORT]``, with a port that can exist."""
    parts = ADDRESS.fullmatch(text)
    return parts is not None and 0 < int(parts["port"] or PORT) < 1 << 16


def parse_endpoints(text: str) -> list[Endpoint]:
    """Return the endpoints of ``--join``: ``HOST[:PORT]``, separated by commas."""
    endpoints = []
    for part in text.split(","):
        has_port = ":" in part.rpartition("]")[2]
        try:
            host, port = split_host_port(part if has_port else f"{part}:{PORT}")
            host.encode("idna")
        except (SettingsError, UnicodeError):
            host = ""
            port = 0
        if not port:
            raise SettingsError(
                f"--join {text!r} was given",
                f"expected the first machine's HOST:PORT, such as 192.0.2.1:{PORT}",
                "copy the line that the first machine prints",
            )
        endpoints.append((host, port))
    return endpoints


def format_endpoints(endpoints: Sequence[Endpoint]) -> str:
    """Format ``(host, port)`` pairs as the comma-separated ``HOST:PORT`` list that ``--join`` takes."""
    return ",".join(join_host_port(*endpoint) for endpoint in endpoints)


def list_interface_addresses(interface: str) -> list[str]:
    """Return an interface's addresses, IPv4 first, without link-local IPv6 ones."""
    entries = sorted(psutil.net_if_addrs().get(interface, []), key=lambda entry: entry.family)
    found = [entry.address for entry in entries if entry.family in (socket.AF_INET, socket.AF_INET6)]
    return [address for address in found if not address.startswith("fe80:")]


def get_socket_ifname_address() -> str | None:
    """Return the address of the interface in ``GLOO_SOCKET_IFNAME``, else ``NCCL_SOCKET_IFNAME``, or None."""
    gloo, nccl = (os.environ.get(name, "").split(",")[0] for name in INTERFACE_VARIABLES)
    if gloo and not list_interface_addresses(gloo):
        raise SettingsError(
            f"GLOO_SOCKET_IFNAME={gloo!r} is set, but this machine has no address on such an interface",
            f"expected one of {', '.join(filter(list_interface_addresses, psutil.net_if_addrs()))}",
            "unset it: the launcher then finds the interface",
        )
    # NCCL's variable may also hold a prefix or an exclusion, which name no single interface.
    return next(iter(list_interface_addresses(gloo or nccl.removeprefix("="))), None)


def choose_training_address(source_address: str) -> str:
    """Return the local IP address at which gloo will listen during training.

    This is the first address of the network interface that the user configured. Without one, it is the first
    address of the interface that has ``source_address``, the local address used to reach the other machines.
    """
    return get_socket_ifname_address() or next(
        iter(list_interface_addresses(find_interface(source_address) or "")), source_address
    )


def list_reachable_addresses() -> list[str]:
    """Return the addresses at which other machines may reach this one, private ones first."""
    if named := get_socket_ifname_address():
        return [named]
    default = ""
    with suppress(OSError):
        default = get_local_address_for_host(_OUTSIDE_ADDRESS)
    up = [name for name, stats in psutil.net_if_stats().items() if stats.isup and name != "lo"]
    first = {name: addresses[0] for name in up if (addresses := list_interface_addresses(name))}
    found = [a for name, a in first.items() if a == default or not name.startswith(_LOCAL_INTERFACES)]
    found.sort(key=lambda address: (ipaddress.ip_address(address).is_global, address != default))
    return found or list(first.values()) or ["127.0.0.1"]


def open_listener(address: str, port: int) -> socket.socket:
    """Return a listening socket. An empty address means all interfaces."""
    both = not address and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if both or ":" in address else socket.AF_INET
    try:
        return socket.create_server((address, port), family=family, backlog=128, dualstack_ipv6=both)
    except OSError as error:
        taken = error.errno == errno.EADDRINUSE
        raise LaunchError(
            f"port {port} cannot be opened{f' at {address}' if address else ''} "
            f"({describe_socket_error(error)})",
            "expected a free port at an address of this machine",
            "end the launch that uses it, or give another --port" if taken else "check --address and --port",
        ) from error


def find_prefix_length(address: str) -> int:
    """Return the bits of the subnet mask of one of this machine's addresses."""
    entries = (entry for entries in psutil.net_if_addrs().values() for entry in entries)
    mask = next((entry.netmask for entry in entries if entry.address == address), None)
    return (
        int(ipaddress.ip_address(mask)).bit_count() if mask else ipaddress.ip_address(address).max_prefixlen
    )


def list_ports_of_this_launch() -> set[int]:
    """Return the ports at which this process and its descendants listen, except for ssh's forwards."""
    ports: set[int] = set()
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with suppress(psutil.Error):
            if process.name() != "ssh":
                ports |= list_listening_ports(process)
    return ports


def describe_socket_error(error: OSError) -> str:
    """Return why a connection failed, in a few words."""
    if isinstance(error, socket.gaierror):
        return "unknown host name"
    if isinstance(error, TimeoutError):
        return NO_ANSWER
    if error.errno in (errno.ENETUNREACH, errno.EHOSTUNREACH):
        return NO_ROUTE
    return os.strerror(error.errno).lower() if error.errno else str(error)


def _try_connect(endpoint: Endpoint, seconds: float) -> tuple[str, str]:
    try:
        with socket.create_connection(endpoint, seconds) as connection:
            return connection.getpeername()[0], ""
    except OSError as error:
        return "", describe_socket_error(error)


def find_reachable_endpoint(
    endpoints: Sequence[Endpoint], seconds: float = CONNECT_SECONDS
) -> tuple[Endpoint | None, list[str]]:
    """Return the first endpoint that accepts a connection, or None and the reason for each failure."""
    pool = ThreadPoolExecutor(len(endpoints))
    attempts = pool.map(lambda endpoint: _try_connect(endpoint, seconds), endpoints)
    pool.shutdown(wait=False)
    problems = []
    for (_, port), (address, problem) in zip(endpoints, attempts, strict=True):
        if address:
            return (address, port), []
        problems.append(problem)
    return None, problems
