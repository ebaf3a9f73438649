"""Measure the links from the first machine, and choose the number of TCP connections that fills each."""

from __future__ import annotations

import math
import time
from contextlib import suppress
from dataclasses import dataclass, replace

from hf_decentral.launch.cluster.probe import ProbeTarget, Throughput, probe_bandwidth, probe_one_connection
from hf_decentral.launch.cluster.tunnel import Tunnel
from hf_decentral.launch.messages import ConnectionTestResult, MachineInfo
from hf_decentral.launch.options import MAX_CONNECTIONS
from hf_decentral.utils.network import PACKET_BYTES

DISTANT_SECONDS = 0.01
"""The round trip above which TCP's window matters."""
_RATE_SECONDS = 0.2  # the time for measuring one direction of a link, besides some round trips
_ALL_RATES_SECONDS = 2.0  # the most time for measuring one direction of all links together
# A traffic shaper lets a burst through at once, so a test of fewer packets overstates a slow link.
_BURST_PACKETS = 128
_SLOW_LINK_SECONDS = 3.0  # the length of the test that then replaces it
_RETEST_ROUND_TRIPS = 200
_MIN_RETESTS_SECONDS = 10.0
MAX_RETESTS_SECONDS = 30.0
_SETTLE_SECONDS = 4.0  # a window reaches its lasting size only after several losses
# After a pause TCP starts with ten packets a round trip. It soon doubles them, unless it has lost one.
_CLEAN_WINDOW = 30
_LOSSY_WINDOW = 8
# Jitter or one earlier loss can end the doubling early. A rate of fewer packets may then be only TCP's.
_SLOW_START_WINDOW = 256
_RETEST_CONNECTIONS = 4  # such a link is measured again with this many connections
# With fewer cores, further ssh connections cost as much processor time as they save on the link.
_FEW_CORES = 4
_LOGINS_ON_FEW_CORES = 32
_COMPRESSED_BELOW = 300e6  # bits per second; Zstandard needs about 4 ns to save a seventh of a byte


def _count_packets_in_flight(link: ConnectionTestResult) -> float:
    return link.bits_per_second / 8 * link.round_trip_seconds / PACKET_BYTES


def count_needed_connections(link: ConnectionTestResult) -> int:
    """Return the power of two of connections whose windows hold what a link carries in a round trip."""
    windows = _count_packets_in_flight(link) / (_LOSSY_WINDOW if link.loss else _CLEAN_WINDOW)
    is_limited = link.round_trip_seconds > DISTANT_SECONDS and windows > (1 if link.loss else 2)
    return 1 << math.ceil(math.log2(windows)) if is_limited else 1


def count_retest_connections(link: ConnectionTestResult, is_full: bool) -> int:
    """Return the connections with which to measure a link's rate, after one has filled its queue or not."""
    is_small = _count_packets_in_flight(link) < _SLOW_START_WINDOW
    return (
        _RETEST_CONNECTIONS if link.round_trip_seconds > DISTANT_SECONDS and is_small and not is_full else 1
    )


def is_worth_compressing(link: ConnectionTestResult) -> bool:
    """Return whether a link was measured, and is so slow that compressing a message saves time."""
    return 0 < link.bits_per_second < _COMPRESSED_BELOW


def choose_retest_seconds(round_trip: float) -> float:
    """Return the time for all links' tests. Logins and TCP's start both take a number of round trips."""
    return min(max(_MIN_RETESTS_SECONDS, _RETEST_ROUND_TRIPS * round_trip), MAX_RETESTS_SECONDS)


@dataclass(frozen=True)
class BandwidthTest:
    """The first machine's test of its links. It tests one at a time, since they share its uplink.

    Attributes:
        others: the number of other machines, which share the time and the connections.
        connections: a fixed number for each link, or None to choose it.
        cores: those of the first machine.
    """

    others: int
    connections: int | None
    tunnel: Tunnel | None
    cores: int

    def run(self, machine: MachineInfo, link: ConnectionTestResult, is_start: bool) -> ConnectionTestResult:
        """Return a link with its rates and loss; at the start of the run, also with its connections."""
        target = ProbeTarget(machine.id, machine.address, machine.probe_port)
        deadline = time.monotonic() + choose_retest_seconds(link.round_trip_seconds) / self.others
        with suppress(OSError, ValueError):  # a link that is too slow to be measured may still train
            link, is_full = self._measure_one_connection(machine, target, link)
            least = count_retest_connections(link, is_full)
            while is_start and (count := self.choose_connections(machine, link, least)) > link.connections:
                # The last doubling shortens bursts, but adds little to a stream's rate.
                is_known = not link.loss or 2 < count_needed_connections(link) <= 2 * link.connections
                is_known = is_full or (is_known and link.connections >= least)
                link = replace(link, connections=count)
                if self.tunnel:
                    self.tunnel.add_connections(machine.ssh_index, count)
                if is_known or time.monotonic() > deadline:
                    return link  # the logins overlap with the workers' imports
                paths = self._open_paths(machine, target, count, deadline)
                if len(paths) < count and time.monotonic() < deadline:  # a login was refused
                    return self._measure(paths, replace(link, connections=len(paths)), settle=True)
                link = self._measure(paths, link)
            if is_start and link.loss and count_needed_connections(link) > 2 * link.connections:
                paths = self._open_paths(machine, target, link.connections, deadline)
                link = self._measure(paths, link, settle=True)
        return link

    def choose_connections(self, machine: MachineInfo, link: ConnectionTestResult, least: int = 1) -> int:
        """Return the number of connections that a measured link to a machine gets."""
        has_few_cores = min(self.cores, machine.cores) < _FEW_CORES
        most = _LOGINS_ON_FEW_CORES if self.tunnel and has_few_cores else MAX_CONNECTIONS
        needed = max(least, count_needed_connections(link))
        return self.connections or min(needed, most, MAX_CONNECTIONS // self.others)

    def _open_paths(
        self, machine: MachineInfo, target: ProbeTarget, count: int, deadline: float
    ) -> list[ProbeTarget]:
        if not self.tunnel:
            return [target] * count
        ports = self.tunnel.open_paths(machine.ssh_index, target.port, deadline)
        return [target._replace(port=port) for port in ports]

    def _measure_one_connection(
        self, machine: MachineInfo, target: ProbeTarget, link: ConnectionTestResult
    ) -> tuple[ConnectionTestResult, bool]:
        """Return a link with the rates of one connection, and whether it has filled the slower direction."""
        port = self.tunnel.open_second_path(machine.ssh_index, target.port) if self.tunnel else target.port

        def probe(seconds: float) -> tuple[Throughput, Throughput]:
            if not port:
                return probe_bandwidth([target], seconds, link.round_trip_seconds)
            return probe_one_connection(target, target._replace(port=port), seconds, link.round_trip_seconds)

        tests = list(probe(self._choose_seconds(link)))
        if min(test.packets for test in tests) < _BURST_PACKETS:
            # The longer test overfills the link's queue, so its lost packets say nothing of the link.
            pairs = zip(probe(_SLOW_LINK_SECONDS), tests, strict=True)
            tests = [long._replace(packets=short.packets, lost=short.lost) for long, short in pairs]
        link = _record(link, *tests)
        slower = min(tests, key=lambda test: test.best)
        return replace(link, one_connection=link.bits_per_second), slower.is_full

    def _measure(
        self, paths: list[ProbeTarget], link: ConnectionTestResult, settle: bool = False
    ) -> ConnectionTestResult:
        """Return a link with the rates of several connections.

        Args:
            settle: measure what a few connections carry in the long run, which may be less than at first.
        """
        seconds = _SETTLE_SECONDS / self.others if settle else self._choose_seconds(link)
        tests = probe_bandwidth(paths, seconds, link.round_trip_seconds)
        if settle:
            there, back = (test._replace(middle=0.0) for test in tests)
            return _record(replace(link, upload=0.0, download=0.0), there, back)
        return _record(link, *tests)

    def _choose_seconds(self, link: ConnectionTestResult) -> float:
        # TCP needs several round trips to reach its rate.
        return min(_RATE_SECONDS + 11 * link.round_trip_seconds, _ALL_RATES_SECONDS / self.others)


def _record(link: ConnectionTestResult, there: Throughput, back: Throughput) -> ConnectionTestResult:
    """Return a link with the highest rates and the lowest loss of its tests, including these two."""
    lost = there.lost + back.lost
    loss = lost / (there.packets + back.packets + lost)
    if link.round_trip_seconds <= DISTANT_SECONDS:
        loss = 0.0  # TCP recovers at once there, and the test itself overfills a switch's queue
    # A test that overfills a queue loses more than the link does, and a short one may lose nothing.
    loss = min(filter(None, (loss, link.loss)), default=0.0)
    # Many connections can overfill a queue, and then read less than the link has already carried.
    upload = max(link.upload, there.best)
    download = max(link.download, back.best)
    return replace(link, bits_per_second=min(upload, download), upload=upload, download=download, loss=loss)
