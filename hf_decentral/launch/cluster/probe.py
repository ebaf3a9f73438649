"""Probe the links between machines as gloo and NCCL will use them: by TCP, to an arbitrary port.

The prober sends the target's id and one letter. The target answers with the address that it sees, then
answers the bytes that it receives in the ratio which the letter names. At the end it tells how many packets
its machine has lost meanwhile.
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
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from hf_decentral.launch.addresses import CONNECT_SECONDS, describe_socket_error, open_listener
from hf_decentral.launch.messages import ConnectionTestResult
from hf_decentral.utils.network import PACKET_BYTES, list_addresses, parse_ip

STALLS = "small packets pass and large ones do not"
_ECHO = b"e"
_UPLOAD = b"u"
_DOWNLOAD = b"d"
_BLOCK = 8192  # bytes in the tested direction for each byte in the other
_RATIOS = {_ECHO: (1, 1), _UPLOAD: (_BLOCK, 1), _DOWNLOAD: (1, _BLOCK)}  # bytes of a request and its answer
_FIELD = 64  # bytes of an address
_LARGE = 16_384  # several full packets, which a tunnel with a wrong MTU drops
_ZEROS = bytes(1 << 18)
_JITTER_SECONDS = 0.01
_QUEUE_SECONDS = 0.025  # a shorter wait may be that for a busy processor


class ProbeTarget(NamedTuple):
    """Where a launcher answers connection tests."""

    id: str
    address: str
    port: int


class Throughput(NamedTuple):
    """What the test of one direction has found.

    Attributes:
        middle, end: the bits per second in the second and in the last third of its time.
        packets, lost: how many packets arrived, and how many were sent again.
        is_full: whether a queue had formed on the link, which therefore carries no more.
    """

    middle: float
    end: float
    packets: float
    lost: int
    is_full: bool = False

    @property
    def best(self) -> float:
        """The higher rate, since a busy machine may have paused in either third."""
        return max(self.middle, self.end)


def may_probe(target: ProbeTarget, peers: Collection[str]) -> bool:
    """Return whether to connect to a target from the log, which another machine has written.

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

    Args:
        addresses: where it listens, with one port for all. An empty one means all interfaces.
    """

    def __init__(self, me: str, *addresses: str) -> None:
        self._me = me.encode()
        self._listeners = []
        self.port = 0
        for address in dict.fromkeys(addresses):
            listener = open_listener(address, self.port)
            self._listeners.append(listener)
            self.port = listener.getsockname()[1]
            threading.Thread(
                target=self._accept_connections, args=(listener,), name="probes", daemon=True
            ).start()

    def close(self) -> None:
        """Stop listening."""
        for listener in self._listeners:
            with suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)  # wakes accept()
            listener.close()

    def _accept_connections(self, listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._answer_probe, args=listener.accept(), daemon=True).start()

    def _answer_probe(self, connection: socket.socket, peer: tuple[str, int]) -> None:
        with connection, suppress(OSError, ValueError):
            connection.settimeout(CONNECT_SECONDS)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            request = _receive_exactly(connection, len(self._me) + 1)
            if request[:-1] != self._me or request[-1:] not in _RATIOS:
                return
            _send_padded_text(connection, peer[0].removeprefix("::ffff:"))
            lost = _count_lost_packets()
            (asked, answered) = _RATIOS[request[-1:]]
            unanswered = 0
            while data := connection.recv(len(_ZEROS) // answered):
                requests, unanswered = divmod(unanswered + len(data), asked)
                connection.sendall(_ZEROS[: requests * answered])
            _send_padded_text(connection, str(_count_lost_packets() - lost))


def probe_links(targets: Sequence[ProbeTarget]) -> dict[str, ConnectionTestResult]:
    """Test the connection to each target machine, and return the results by machine id."""
    with ThreadPoolExecutor(len(targets) or 1) as pool:
        return dict(zip((target.id for target in targets), pool.map(_probe_link, targets), strict=True))


def _connect_to_probe_server(target: ProbeTarget, test: bytes = _ECHO) -> tuple[socket.socket, str]:
    """Return a connection to the target's probe server, and this machine's address as it sees it."""
    if not re.fullmatch("[0-9a-f]{16}", target.id) or not 0 < target.port < 1 << 16:
        raise ConnectionError("its id or port is malformed")
    connection = socket.create_connection((target.address, target.port), CONNECT_SECONDS)
    try:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sendall(target.id.encode() + test)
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
    began = time.perf_counter()
    sent = 0
    received = 0
    while received < size:
        senders = [connection] if sent < size else []
        readable, writable, _ = select.select([connection], senders, [], CONNECT_SECONDS)
        if not readable and not writable:
            raise TimeoutError
        if writable:
            sent += connection.send(_ZEROS[: size - sent])
        if readable:
            received += len(_receive_some(connection, len(_ZEROS)))
    return time.perf_counter() - began


def probe_bandwidth(
    paths: Sequence[ProbeTarget], seconds: float, round_trip: float
) -> tuple[Throughput, Throughput]:
    """Return the throughput to a machine and from it, with a connection on each path.

    The directions take turns of ``seconds``, since the slower one's queue would hold up the other's answers.
    """
    upload = _probe_direction(paths, _UPLOAD, seconds, round_trip)
    return upload, _probe_direction(paths, _DOWNLOAD, seconds, round_trip)


def probe_one_connection(
    there: ProbeTarget, back: ProbeTarget, seconds: float, round_trip: float
) -> tuple[Throughput, Throughput]:
    """Return the throughput to a machine on one path and from it on another; the idle one looks for a queue.

    The paths must share no TCP connection. One direction's queue delays the other's acknowledgements, which
    ends the slow start of a connection's way back: it would then read 10 Mbit/s on a link of 200.
    """

    def probe(path: ProbeTarget, test: bytes, idle: ProbeTarget) -> Throughput:
        with ThreadPoolExecutor(1) as pool:
            delay = pool.submit(_measure_later_round_trip, idle, seconds / 2)
            found = _probe_direction([path], test, seconds, round_trip)
        return found._replace(is_full=delay.result() - round_trip > max(round_trip / 2, _QUEUE_SECONDS))

    return probe(there, _UPLOAD, back), probe(back, _DOWNLOAD, there)


def _measure_later_round_trip(target: ProbeTarget, pause: float) -> float:
    """Return the shorter of two round trips after a pause, since a lost packet delays one too."""
    with _connect_to_probe_server(target)[0] as connection:
        time.sleep(pause)
        return min(_measure_round_trip_seconds(connection, 1) for _ in range(2))


def _probe_direction(
    paths: Sequence[ProbeTarget], test: bytes, seconds: float, round_trip: float
) -> Throughput:
    with ExitStack() as stack, ThreadPoolExecutor(len(paths)) as pool:
        opened = pool.map(partial(_connect_to_probe_server, test=test), paths)
        connections = [stack.enter_context(connection) for connection, _ in opened]
        lost_before = _count_lost_packets()
        stream = _Stream(connections, test)
        # Many connections would fill the link's queue, which delays their answers. One must speed up quickly.
        middle, end = _measure_rates(stream, seconds, round_trip, growth=3 if len(paths) == 1 else 2)
        stream.finish()
        lost = max(0, _count_lost_packets() - lost_before) + max(0, int(_receive_padded_text(connections[0])))
    return Throughput(middle, end, stream.arrived / PACKET_BYTES, lost)


class _Stream:
    """Blocks that flow in one direction over several connections."""

    def __init__(self, connections: Sequence[socket.socket], test: bytes) -> None:
        self._asked, self._answered = _RATIOS[test]
        self._sent = dict.fromkeys(connections, 0)
        self._received = dict.fromkeys(connections, 0)

    @property
    def arrived(self) -> int:
        """The bytes that have arrived in the tested direction."""
        return sum(self._received.values()) * _BLOCK // self._answered

    def advance(self, window: int, blocks: int) -> bool:
        """Wait until a connection can send or receive, do that, and return whether anything has arrived.

        Each connection may have its share of ``window`` bytes in flight, and that many ``blocks`` more.
        """
        share = window // len(self._sent) + blocks * _BLOCK
        room = {
            connection: (received * _BLOCK // self._answered + share) * self._asked // _BLOCK
            - self._sent[connection]
            for connection, received in self._received.items()
        }
        senders = [connection for connection, size in room.items() if size > 0]
        readable, writable, _ = select.select(list(room), senders, [], CONNECT_SECONDS)
        if not readable and not writable:
            raise TimeoutError
        for connection in writable:
            self._sent[connection] += connection.send(_ZEROS[: room[connection]])
        for connection in readable:
            self._received[connection] += len(_receive_some(connection, len(_ZEROS)))
        return bool(readable)

    def finish(self) -> None:
        """Wait for the blocks in flight."""
        for connection in self._sent:
            connection.shutdown(socket.SHUT_WR)
        for connection, sent in self._sent.items():
            while missing := sent // self._asked * self._answered - self._received[connection]:
                self._received[connection] += len(_receive_some(connection, min(missing, len(_ZEROS))))


def _measure_rates(stream: _Stream, seconds: float, round_trip: float, growth: int) -> list[float]:
    """Return the bits per second in the second and in the last third of ``seconds``.

    About ``growth`` times the bytes of the last round trip are in flight, or megabytes would wait in ssh.
    """
    began = time.perf_counter()
    elapsed = 0.0
    span = round_trip + _JITTER_SECONDS
    recent = deque([(elapsed, 0)])  # the bytes that had arrived by each time, back to one round trip ago
    thirds = [recent[0]] * 3  # the last arrival in each
    while elapsed < seconds:
        # What arrives at once after a lost packet has taken longer than a round trip.
        trips = max(1.0, (elapsed - recent[0][0]) / span)
        if not stream.advance(int(growth * (recent[-1][1] - recent[0][1]) / trips), blocks=growth):
            continue
        recent.append((elapsed := time.perf_counter() - began, stream.arrived))
        while recent[1][0] < elapsed - span:
            recent.popleft()
        for third in range(min(2, int(3 * elapsed / seconds)), 3):
            thirds[third] = recent[-1]
    return [
        8 * (end[1] - start[1]) / (end[0] - start[0]) if end != start else 0.0
        for start, end in pairwise(thirds)
    ]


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
