"""Test whether new hosts can be reached, and count their failed joins.

It only publishes its findings in its status. The rules in ``quorum`` decide, alike on all hosts.
"""

from __future__ import annotations

import ipaddress
import os
import socket
import threading
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress

from hf_decentral.errors import SettingsError
from hf_decentral.features.elastic.config import ElasticConfig
from hf_decentral.features.elastic.group import find_own_address, start_tcp_store_server
from hf_decentral.features.elastic.quorum import (
    MAX_FAILED_JOINS,
    REFUSAL_TIMEOUTS,
    HostStatus,
    has_loopback_address,
)
from hf_decentral.utils.network import get_local_address_for_host, split_host_port

_CONNECT_SECONDS = 5.0
_RETRY_SECONDS = 0.5
_TRIES = 3
_TRIAL_STEPS = 2  # a gossiping host first exchanges in its second step


class ReachabilityTester:
    """Tests whether this host can connect to the other hosts' TCPStores, and serves its own for
    their tests.

    Args:
        notify: a callback that runs whenever a connection test has ended.
    """

    def __init__(self, config: ElasticConfig, status: HostStatus, notify: Callable[[], None]) -> None:
        self._status = status
        self._notify = notify
        self._timeout = min(_CONNECT_SECONDS, config.comm_timeout)
        self._stores: list[object] = []
        self._tests: dict[str, list[str]] = {}  # by store; empty until the outcome is known
        self._open_store(find_own_address(config.lighthouse))

    def _open_store(self, address: str) -> None:
        store, self._status.store = start_tcp_store_server(address)
        self._stores.append(store)  # a group may be forming on an earlier one

    def update_connection_tests(self, host_statuses: Sequence[HostStatus]) -> None:
        """Start connection tests between joining hosts and all others, and publish the finished results."""
        me = self._status
        others = [host for host in host_statuses if host.name != me.name and host.run == me.run]
        self._move_store_off_loopback(others)
        due = {host.store for host in others if not (host.committed and me.committed)}
        # Successes outlast a join, so that a host that was left behind returns at once.
        live = {host.store for host in others} if host_statuses else set(self._tests)
        self._tests = {s: test for s, test in self._tests.items() if s in due or (s in live and test == [""])}
        for store in due - set(self._tests):
            arguments = store, self._tests.setdefault(store, [])
            threading.Thread(
                target=self._test_connection, args=arguments, name="hf_decentral probe", daemon=True
            ).start()
        self.publish_connection_results()

    def publish_connection_results(self) -> None:
        """Write the results of finished connection tests into the status that the other hosts read."""
        self._status.reached = {store: test[0] for store, test in self._tests.items() if test}

    def _test_connection(self, store: str, outcome: list[str]) -> None:
        for attempt in range(_TRIES):
            time.sleep(_RETRY_SECONDS if attempt else 0)
            try:
                socket.create_connection(split_host_port(store), self._timeout).close()
                problem = ""
                break
            except (OSError, SettingsError) as error:
                problem = getattr(error, "strerror", None) or str(error).splitlines()[0]
        outcome.append(problem)
        self._notify()

    def _move_store_off_loopback(self, other_hosts: Sequence[HostStatus]) -> None:
        """Move this host's TCPStore from a loopback address to the interface that routes to the other hosts.

        This is needed on the host that was given the lighthouse's address as localhost.
        """
        if not has_loopback_address(self._status) or os.environ.get("GLOO_SOCKET_IFNAME"):
            return
        for host in sorted(other_hosts, key=lambda host: (not host.committed, host.name)):
            with suppress(OSError, ValueError):
                if not has_loopback_address(host):
                    # Numeric only: looking up a name would hold up the quorum.
                    own = get_local_address_for_host(
                        str(ipaddress.ip_address(split_host_port(host.store)[0]))
                    )
                    if not ipaddress.ip_address(own).is_loopback:
                        self._open_store(own)
                        return

    def close(self) -> None:
        """Close the TCPStore servers that this host has opened."""
        self._stores.clear()


class JoinFailureTracker:
    """Counts each host's failed attempts to join the run. Hosts are identified by their index (slot), since a
    restarted host gets a new name.
    """

    def __init__(self, config: ElasticConfig, status: HostStatus) -> None:
        self._status = status
        self._refusal_seconds = REFUSAL_TIMEOUTS * config.comm_timeout
        self._failures: dict[int, tuple[int, float]] = {}  # their number, and the time of the last
        self._joined_at: dict[int, int] = {}

    def record_failed_join(self, host_indices: Iterable[int]) -> None:
        """Count one failed join for each of these slots (host indices)."""
        now = time.monotonic()
        self._failures = self._failures | {
            s: (self._failures.get(s, (0, now))[0] + 1, now) for s in host_indices
        }

    def record_join_step(self, host_indices: Iterable[int], step: int) -> None:
        """Record that the hosts with these indices (``host_indices``) joined at ``step``. If one is lost in
        its first steps, that counts as a failed join.
        """
        self._joined_at |= dict.fromkeys(host_indices, step)

    def has_just_joined(self, host_index: int) -> bool:
        """Return whether the host with index ``host_index`` joined so recently that losing it would count as
        a failed join.
        """
        return host_index in self._joined_at

    def record_hosts_lost_after_join(self, step: int, live_hosts: Collection[int]) -> None:
        """Count a failed join for each just-joined host that is not in ``live_hosts``, and stop watching
        those that have survived their first steps.
        """
        self.record_failed_join(slot for slot in self._joined_at if slot not in live_hosts)
        self._joined_at = {
            s: at for s, at in self._joined_at.items() if s in live_hosts and step < at + _TRIAL_STEPS
        }
        self._failures = {
            s: entry for s, entry in self._failures.items() if s not in live_hosts or self.has_just_joined(s)
        }

    def publish_failed_join_counts(self) -> None:
        """Write the counts of failed joins into the status that the other hosts read.

        A host that has failed too often is refused; after a waiting period it is allowed one more attempt.
        """
        expired = time.monotonic() - self._refusal_seconds
        self._status.failed_joins = {
            str(slot): min(count, MAX_FAILED_JOINS - (last < expired))
            for slot, (count, last) in self._failures.items()
        }
