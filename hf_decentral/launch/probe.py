"""Probe the links between machines as gloo and NCCL will use them: by TCP, to an arbitrary port.

The prober sends the target's id and one letter. The target answers with the address that it sees, then echoes
what it receives, or sends or receives zeros so that the rate can be measured.
"""

from __future__ import annotations

import select
import socket
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

from hf_decentral.launch.addresses import CONNECT_SECONDS, describe_socket_error, open_listener
from hf_decentral.launch.messages import ConnectionTestResult, MachineInfo

STALLS = "small packets pass and large ones do not"
_ECHO, _SEND, _RECEIVE = b"e", b"s", b"r"
_FIELD = 64  # bytes of an address or a number
_LARGE = 16_384  # several full packets, which a tunnel with a wrong MTU drops
_ZEROS = bytes(1 << 18)
_RATE_SECONDS, _ALL_RATES_SECONDS = 0.5, 4.0


class ProbeServer:
    """A TCP server that answers other machines' connection and bandwidth tests, if they send this launcher's
    id.
    """

    def __init__(self, me: str) -> None:
        self._me = me.encode()
        self._listener = open_listener("", 0)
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
            if request[:-1] != self._me:
                return
            _send_padded_text(connection, peer[0].removeprefix("::ffff:"))
            if request.endswith(_SEND):
                _send_bandwidth_test_data(connection)
            elif request.endswith(_RECEIVE):
                seconds = min(float(_receive_padded_text(connection)), _RATE_SECONDS)
                _send_padded_text(connection, str(_measure_receive_rate(connection, seconds)))
            while data := connection.recv(len(_ZEROS)):
                if request.endswith(_ECHO):
                    connection.sendall(data)


def probe_links(targets: Sequence[MachineInfo], *, rates: bool) -> dict[str, ConnectionTestResult]:
    """Test the connection to each target machine, and return the results by machine id.

    With ``rates``, also measure the bandwidths, one after the other.
    """
    with ThreadPoolExecutor(len(targets) or 1) as pool:
        links = dict(zip((target.id for target in targets), pool.map(_probe_link, targets), strict=True))
    if rates and not any(link.problem for link in links.values()):
        for target in targets:
            seconds = min(_RATE_SECONDS, _ALL_RATES_SECONDS / 2 / len(targets))
            with suppress(OSError, ValueError):  # a link that is too slow to be measured may still train
                links[target.id] = replace(
                    links[target.id], bits_per_second=_probe_bandwidth(target, seconds)
                )
    return links


def _connect_to_probe_server(target: MachineInfo, mode: bytes) -> tuple[socket.socket, str]:
    """Return a connection to the target's probe server, and this machine's address as it sees it."""
    connection = socket.create_connection((target.address, target.probe_port), CONNECT_SECONDS)
    try:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sendall(target.id.encode() + mode)
        return connection, _receive_padded_text(connection)
    except OSError:
        connection.close()
        raise


def _probe_link(target: MachineInfo) -> ConnectionTestResult:
    try:
        connection, seen_as = _connect_to_probe_server(target, _ECHO)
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
    began = time.perf_counter()
    connection.sendall(bytes(size))
    _receive_exactly(connection, size)
    return time.perf_counter() - began


def _probe_bandwidth(target: MachineInfo, seconds: float) -> float:
    """Measure the bandwidth to and from a machine, and return the lower one in bits per second."""
    with _connect_to_probe_server(target, _SEND)[0] as connection:
        down = _measure_receive_rate(connection, seconds)
    with _connect_to_probe_server(target, _RECEIVE)[0] as connection:
        _send_padded_text(connection, str(seconds))
        _send_bandwidth_test_data(connection)
        up = float(_receive_padded_text(connection))
    return min(down, up)


def _send_bandwidth_test_data(connection: socket.socket) -> None:
    """Send zeros for a bandwidth test until the receiver answers or closes the connection."""
    deadline = time.monotonic() + CONNECT_SECONDS
    while time.monotonic() < deadline:
        readable, writable, _ = select.select([connection], [connection], [], CONNECT_SECONDS)
        if readable or not writable:
            return
        connection.send(_ZEROS)


def _measure_receive_rate(connection: socket.socket, seconds: float) -> float:
    """Receive for ``seconds`` and return the bits per second, ignoring the first third because of TCP's slow
    start.
    """
    buffer = bytearray(len(_ZEROS))
    rate = 0.0
    for duration in (seconds / 3, seconds * 2 / 3):
        began, received = time.perf_counter(), 0
        while (elapsed := time.perf_counter() - began) < duration:
            received += connection.recv_into(buffer)
        rate = 8 * received / elapsed
    return rate


def _receive_exactly(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (part := connection.recv(size - len(data))):
            raise ConnectionError("another program answers")
        data += part
    return data


def _send_padded_text(connection: socket.socket, text: str) -> None:
    connection.sendall(text.encode().ljust(_FIELD))


def _receive_padded_text(connection: socket.socket) -> str:
    return _receive_exactly(connection, _FIELD).decode(errors="replace").strip()
