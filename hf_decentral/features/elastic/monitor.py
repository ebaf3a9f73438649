"""Asks the lighthouse for quorums in a thread, so that no training step waits for one."""

from __future__ import annotations

import secrets
import threading
import time
from collections import Counter
from dataclasses import asdict
from queue import SimpleQueue

from hf_decentral.errors import DecentralizedError
from hf_decentral.features.elastic import quorum
from hf_decentral.features.elastic.admission import JoinFailureTracker, ReachabilityTester
from hf_decentral.features.elastic.config import ElasticConfig
from hf_decentral.features.elastic.lighthouse import LighthouseConnection
from hf_decentral.features.elastic.names import describe_lighthouse
from hf_decentral.features.elastic.notices import announce
from hf_decentral.features.elastic.quorum import HostStatus, NextGroupPlan

_CALM_SECONDS = 0.5  # the usual pause between quorums
_URGENT_SECONDS = 0.05  # the pause between quorums when one is needed soon
_REFUSALS = 3  # quorums in a row; a killed host may still appear in one, beside its successor


class QuorumMonitor:
    """A background thread that publishes this host's status to the lighthouse server and reads the other
    hosts'.

    Attributes:
        status: this host's status, published in every poll of the server.
        hosts: the statuses of the run's hosts from the last poll; empty while the server does not answer.
        last_seen: the most recent non-empty value of ``hosts``.
        answers: the replies to :meth:`request_new_group`: a group plan, a refusal, or None if the run has
            left this host behind.
        active_at: the time at which the training thread last stepped or waited.
        joins: the failed joins that this host has seen.
    """

    def __init__(self, config: ElasticConfig, status: HostStatus) -> None:
        self.status = status
        self._config = config
        self.hosts: list[HostStatus] = []
        self.last_seen: list[HostStatus] = []
        self.answers: SimpleQueue[NextGroupPlan | DecentralizedError | None] = SimpleQueue()
        self.active_at = self._waiting_since = time.monotonic()
        self._refusals: Counter[str] = Counter()
        self._closed = False
        self._wake = threading.Event()
        self._lock = threading.Lock()
        self.joins = JoinFailureTracker(config, status)
        self._reachability = ReachabilityTester(config, status, self._wake.set)
        self._client = LighthouseConnection(config.lighthouse, status.name)
        self._thread = threading.Thread(target=self._poll_lighthouse, name="hf_decentral quorum", daemon=True)
        self._thread.start()

    def list_live_hosts(self) -> list[HostStatus]:
        """Return the hosts last seen, or none if the lighthouse is silent. A quorum alone may be late."""
        return [] if self._client.is_silent else self.last_seen

    def request_new_group(self, between_steps: bool, waiting_since: float) -> None:
        """Publish that this host has left its group and wants a new one; the reply arrives in ``answers``."""
        with self._lock:
            self.answers = SimpleQueue()  # an answer to a request that was given up is void
            self.status.group = ""
            self.status.request = secrets.token_hex(4)
            self.status.between_steps = between_steps
            self._waiting_since = waiting_since
        self._wake.set()

    def close(self) -> None:
        """Stop the background threads. One that is inside torchft when Python exits would abort the
        process.
        """
        self._closed = True
        self._wake.set()
        self._client.close()
        self._thread.join()
        self._reachability.close()

    def _poll_lighthouse(self) -> None:
        warned = False
        while not self._closed:
            self._wake.clear()
            with self._lock:
                now = time.monotonic()
                self.status.overdue = now - self._waiting_since > self._config.comm_timeout
                self.status.stalled = now - self.active_at > self._config.comm_timeout
                self.joins.publish_failed_join_counts()
                self._reachability.publish_connection_results()
                status = asdict(self.status) | ({} if self.status.request else {"code": ""})
            statuses = quorum.parse_statuses(self._client.exchange_statuses(status))
            self._reachability.update_connection_tests(statuses)
            with self._lock:
                self._handle_host_statuses(statuses)
            if not self._client.is_silent:
                warned = False
            elif not warned and self.status.group:
                warned = True
                announce(
                    f"No answer from {describe_lighthouse(self._config.lighthouse)}. Until it is back, "
                    "training pauses if a host is lost."
                )
            self._wake.wait(_URGENT_SECONDS if self.status.request else _CALM_SECONDS)

    def _handle_host_statuses(self, statuses: list[HostStatus]) -> None:
        hosts, refused = quorum.split_admitted_and_refused_hosts(statuses)
        self.hosts = hosts
        self.last_seen = hosts or self.last_seen
        if not quorum.has_majority(hosts) and not any(host.committed for host in hosts):
            self._waiting_since = time.monotonic()  # latecomers get their time from a majority on
            if len({host.slot for host in statuses}) < self._config.slots:
                return  # too few to tell which of two different hosts is wrong
        self._refusals = Counter({name: self._refusals[name] + 1 for name in refused})
        for name, error in refused.items():
            if name != self.status.name and self._refusals[name] == _REFUSALS:
                announce("Refused a host. " + " ".join(str(error).split("\n  ")[:2]))
        me = next((host for host in statuses if host.name == self.status.name), None)
        if me is None or not me.request or me.request != self.status.request:
            return
        if me.name in refused:
            if self._refusals[me.name] > _REFUSALS:
                self._deliver_group_plan_or_error(refused[me.name])
        elif me.committed and not quorum.has_latest_collective_result(me, hosts):
            self._deliver_group_plan_or_error(None)
        elif (plan := quorum.plan_next_group(hosts)) and me in plan.members:
            if not (refusal := quorum.find_checkpoint_overwrite_error(plan)):
                # Later quorums show who uses the new group.
                self.status.group = plan.group_id
                self.hosts = []
            self._deliver_group_plan_or_error(refusal or plan)

    def _deliver_group_plan_or_error(self, answer: NextGroupPlan | DecentralizedError | None) -> None:
        self.status.request = ""
        self.answers.put(answer)
