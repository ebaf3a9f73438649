"""Probe the links between machines as gloo and NCCL will use them: by TCP, to an arbitrary port.

The prober sends the target's id and one letter. The target answers with the address that it sees, then echoes
what it receives. At the end it tells how many packets its machine has lost meanwhile.
"""

from __future__ import annotations

import re
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from hf_decentral.launch.addresses import CONNECT_SECONDS, describe_socket_error, open_listener
from hf_decentral.launch.messages import ConnectionTestResult
from hf_decentral.utils.network import PACKET_BYTES, list_addresses, parse_ip

STALLS = "small packets pass and large ones do not"
_ECHO = b"e"
_FIELD = 64  # bytes of an address
_LARGE = 16_384  # several full packets, which a tunnel with a wrong MTU drops
_ZEROS = bytes(1 << 18)
_JITTER_SECONDS = 0.01


class ProbeTarget(NamedTuple):
    """Where a launcher answers connection tests."""

    id: str
    address: str
    port: int


def may_probe(target: ProbeTarget, peers: Collection[str]) -> bool:
    """Return whether to connect to a target from the log, to which anybody who reaches its port can write.

    What only this machine reaches, loopback or a link-local address, is probed only if the launchers have
    met that way.

    Args:
        peers: the addresses from which machines have joined this one, or at which it has joined.
    """
    try:
        address = parse_ip(target.address)
    except ValueError:
        return False
    if address.is_loopback:
        return all(parse_ip(peer).is_loopback or peer in list_addresses() for peer in peers)
    if address.is_link_local:
        return any(parse_ip(own).is_link_local for own in list_addresses() if ":" not in own)
    return not address.is_unspecified


class ProbeServer:
    """A TCP server that answers other machines' connection and bandwidth tests, if they send this launcher's
    id.
    """

    def __init__(self, me: str, address: str = "") -> None:
        self._me = me.encode()
        self._listener = open_listener(address, 0)
        self.port: int = self._listener.getsockname()[1]
        threading.Thread(target=self._accept_connections, name="probes", daemon=True).start()

    def close(self) -> None:
        """Stop listening."""
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes accept()
        self._listener.close()

    def _accept_connections(self) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._answer_probe, args=self._listener.accept(), daemon=True).start()

    def _answer_probe(self, connection: socket.socket, peer: tuple[str, int]) -> None:
        with connection, suppress(OSError, ValueError):
            connection.settimeout(CONNECT_SECONDS)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            request = _receive_exactly(connection, len(self._me) + 1)
            if request != self._me + _ECHO:
                return
            _send_padded_text(connection, peer[0].removeprefix("::ffff:"))
            lost = _count_lost_packets()
            while data := connection.recv(len(_ZEROS)):
                connection.sendall(data)
            _send_padded_text(connection, str(_count_lost_packets() - lost))


def probe_links(targets: Sequence[ProbeTarget]) -> dict[str, ConnectionTestResult]:
    """Test the connection to each target machine, and return the results by machine id."""
    with ThreadPoolExecutor(len(targets) or 1) as pool:
        return dict(zip((target.id for target in targets), pool.map(_probe_link, targets), strict=True))


def _connect_to_probe_server(target: ProbeTarget) -> tuple[socket.socket, str]:
    """Return a connection to the target's probe server, and this machine's address as it sees it."""
    if not re.fullmatch("[0-9a-f]{16}", target.id) or not 0 < target.port < 1 << 16:
        raise ConnectionError("its id or port is malformed")
    connection = socket.create_connection((target.address, target.port), CONNECT_SECONDS)
    try:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sendall(target.id.encode() + _ECHO)
        with suppress(ValueError):  # the answer goes into the log, so it must be nothing but an address
            return connection, str(parse_ip(_receive_padded_text(connection)))
        raise ConnectionError("another program answers")
    except OSError:
        connection.close()
        raise


def _probe_link(target: ProbeTarget) -> ConnectionTestResult:
    try:
        connection, seen_as = _connect_to_probe_server(target)
    except OSError as error:
        return ConnectionTestResult(describe_socket_error(error))
    with connection:
        try:
            round_trip = min(_measure_round_trip_seconds(connection, 1) for _ in range(3))
            _measure_round_trip_seconds(connection, _LARGE)
        except OSError as error:
            return ConnectionTestResult(
                STALLS if isinstance(error, TimeoutError) else describe_socket_error(error), seen_as
            )
    return ConnectionTestResult("", seen_as, round_trip)


def _measure_round_trip_seconds(connection: socket.socket, size: int) -> float:
    """Return the time from sending the first of ``size`` bytes to receiving the echo of the last."""
    began, sent, received = time.perf_counter(), 0, 0
    while received < size:
        written, read = _send_and_receive(connection, size - sent)
        sent, received = sent + written, received + read
    return time.perf_counter() - began


def probe_bandwidth(paths: Sequence[ProbeTarget], seconds: float, round_trip: float) -> tuple[float, float]:
    """Return the bits per second of the slower direction with a connection on each path, and the fraction of
    packets that were lost.
    """
    with ExitStack() as stack, ThreadPoolExecutor(len(paths)) as pool:
        connections = [stack.enter_context(opened) for opened, _ in pool.map(_connect_to_probe_server, paths)]
        lost_before = _count_lost_packets()
        # Many connections would fill the link's queue, which delays their echoes. One must speed up quickly.
        growth = 4 if len(paths) == 1 else 2
        echo = partial(_stream_echoes, seconds=seconds, round_trip=round_trip, growth=growth)
        rates, sizes = zip(*pool.map(echo, connections), strict=True)
        lost = max(0, _count_lost_packets() - lost_before)
        with suppress(ConnectionError):  # an older version does not tell
            lost += max(0, int(_receive_padded_text(connections[0])))
    return sum(rates), lost / (2 * sum(sizes) / PACKET_BYTES + lost)


def _stream_echoes(
    connection: socket.socket, seconds: float, round_trip: float, growth: int
) -> tuple[float, int]:
    """Return the bits per second in the second half of ``seconds``, and the bytes of the whole time.

    At most ``growth`` times the bytes of the last round trip are in flight, or megabytes would wait in ssh.
    """
    began = time.perf_counter()
    sent = received = early_bytes = 0
    elapsed = early_seconds = 0.0
    recent = deque([(elapsed, received)])  # reaches back one round trip
    while elapsed < seconds:
        window = growth * (_LARGE // 2 + received - recent[0][1])
        written, read = _send_and_receive(connection, window - (sent - received))
        sent, received = sent + written, received + read
        if not read:
            continue
        recent.append((elapsed := time.perf_counter() - began, received))
        while recent[1][0] < elapsed - round_trip - _JITTER_SECONDS:
            recent.popleft()
        if elapsed < seconds / 2:
            early_seconds, early_bytes = recent[-1]
    rate = 8 * (received - early_bytes) / (elapsed - early_seconds)
    connection.shutdown(socket.SHUT_WR)
    while received < sent:
        received += len(_receive_some(connection, sent - received))
    return rate, sent


def _send_and_receive(connection: socket.socket, most: int) -> tuple[int, int]:
    """Wait until some of ``most`` bytes can be sent or any have arrived, and return both numbers."""
    readable, writable, _ = select.select([connection], [connection] * (most > 0), [], CONNECT_SECONDS)
    if not readable and not writable:
        raise TimeoutError
    written = connection.send(_ZEROS[:most]) if writable else 0
    return written, len(_receive_some(connection, len(_ZEROS))) if readable else 0


def _count_lost_packets() -> int:
    """Return how many TCP packets this machine has had to resend. ssh's own sockets cannot be asked."""
    counters: dict[str, str] = {}
    with suppress(OSError):  # some sandboxes lack these files
        for name in ("snmp", "netstat"):
            rows = [line.split() for line in Path("/proc/net", name).read_text().splitlines()]
            for names, values in zip(rows[::2], rows[1::2], strict=False):
                counters.update(zip(names, values, strict=False))
    # A DSACK says that the packet was only late, and a SYN is resent to any firewall.
    needless = sum(int(counters.get(name, 0)) for name in ("TCPDSACKRecvSegs", "TCPSynRetrans"))
    return int(counters.get("RetransSegs", 0)) - needless


def _receive_some(connection: socket.socket, size: int) -> bytes:
    if not (data := connection.recv(size)):
        raise ConnectionError("another program answers")
    return data


def _receive_exactly(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        data += _receive_some(connection, size - len(data))
    return data


def _send_padded_text(connection: socket.socket, text: str) -> None:
    connection.sendall(text.encode().ljust(_FIELD))


def _receive_padded_text(connection: socket.socket) -> str:
    return _receive_exactly(connection, _FIELD).decode(errors="replace").strip()
