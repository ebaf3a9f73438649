"""One launcher's view of the run, which follows from the shared log."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from hf_decentral.features.elastic.config import is_majority
from hf_decentral.launch import messages
from hf_decentral.launch.cluster.bandwidth import BandwidthTest
from hf_decentral.launch.cluster.probe import ProbeTarget, may_probe, probe_links
from hf_decentral.launch.cluster.store import SharedMessageLog
from hf_decentral.launch.messages import (
    LAUNCHER_ENDED,
    ConnectionTestRequest,
    ConnectionTestResult,
    JoinRequest,
    MachineInfo,
    Message,
    RunAnnouncement,
    StopSignalNotice,
    WorkerFailureNotice,
    WorkerSuccessNotice,
)
from hf_decentral.launch.output import escape_control_characters, print_message
from hf_decentral.utils.network import list_peer_addresses

POLL_SECONDS = 0.05
SILENT_BEFORE_TRAINING = 10.0
"""Seconds after which a launcher counts as lost while no training loads the links."""
_NOTICE_SECONDS = 5.0  # a full link may delay heartbeats by a few seconds


@dataclass
class SharedRunState:
    """The state of a multi-machine run, built from the launchers' messages. Machines are keyed by id.

    Attributes:
        joins: the join requests of the machines that wait to be admitted.
        applicants: all machines that ever asked to join, as they described themselves.
        refused: the machines that were turned away, each with its mismatch, if any.
        machines: all machines that were ever admitted.
        links: the connection test results, as ``links[check id][testing machine][tested machine]``.
        gone: the machines that have left or were lost, each with the reason.
        lost: those of them that did not leave by themselves.
    """

    offer: RunAnnouncement | None = None
    joins: dict[str, JoinRequest] = field(default_factory=dict)
    applicants: dict[str, MachineInfo] = field(default_factory=dict)
    refused: dict[str, str] = field(default_factory=dict)
    machines: dict[str, MachineInfo] = field(default_factory=dict)
    checks: list[ConnectionTestRequest] = field(default_factory=list)
    links: dict[str, dict[str, dict[str, ConnectionTestResult]]] = field(default_factory=dict)
    stops: list[StopSignalNotice] = field(default_factory=list)
    failures: list[WorkerFailureNotice] = field(default_factory=list)
    successes: list[WorkerSuccessNotice] = field(default_factory=list)
    checkpoints: dict[str, messages.CheckpointNotice] = field(default_factory=dict)
    done: set[str] = field(default_factory=set)
    gone: dict[str, str] = field(default_factory=dict)
    lost: set[str] = field(default_factory=set)

    def list_present_machines(self) -> list[MachineInfo]:
        """Return the admitted machines that have neither left nor been lost."""
        return [machine for machine in self.machines.values() if machine.id not in self.gone]

    def has_majority_finished(self) -> bool:
        """Return whether so many machines of an ``--elastic`` run are done that the rest cannot train."""
        ranks = {machine.rank for machine in self.machines.values() if machine.id in self.done}
        return self.offer is not None and is_majority(ranks, self.offer.machines)

    def update_from_message(self, message: Message) -> None:
        """Record one launcher message, such as a join request or a worker failure, in the run's state."""
        match message:
            case RunAnnouncement():
                self.offer = self.offer or message
            case JoinRequest():
                self.joins[message.sender] = message
                self.applicants.setdefault(message.sender, message.machine)
            case messages.RunFullNotice():
                self.joins.pop(message.machine, None)
                self.refused[message.machine] = escape_control_characters(message.mismatch)
            case ConnectionTestRequest():
                self.checks.append(message)
                self.machines |= {machine.id: machine for machine in message.machines}
                self.joins = {
                    sender: join for sender, join in self.joins.items() if sender not in message.new
                }
            case messages.ConnectionTestReport():
                self.links.setdefault(message.check, {})[message.sender] = message.links
            case StopSignalNotice() if message.sender in self.machines:
                self.stops.append(message)
            case WorkerFailureNotice() if message.sender in self.machines:
                self.failures.append(message)
            case WorkerSuccessNotice() if message.sender in self.machines:
                self.successes.append(message)
            case messages.CheckpointNotice() if message.sender in self.machines:
                self.checkpoints[message.sender] = message
            case messages.MachineDoneNotice():
                self.done.add(message.sender)
            case messages.MachineLeftNotice() | messages.MachineLostNotice():
                machine = (
                    message.machine if isinstance(message, messages.MachineLostNotice) else message.sender
                )
                self.joins.pop(machine, None)
                if machine != message.sender and machine not in self.gone:
                    self.lost.add(machine)
                self.gone.setdefault(machine, escape_control_characters(message.reason))


class LauncherSession:
    """A launcher's connection to a run: the shared message log, and the state built from it.

    Attributes:
        callbacks: the functions to call after each poll, such as the first machine's handler of join
            requests.
        bandwidth_test: set on the first machine.
    """

    def __init__(self, address: str, port: int, me: str, key: str) -> None:
        self.me = me
        self.port = port
        self.state = SharedRunState()
        self.log = SharedMessageLog(address, port, me, key)
        self.callbacks: list[Callable[[], None]] = []
        self.bandwidth_test: BandwidthTest | None = None

    def poll(self) -> None:
        """Sleep briefly, apply the new messages to the state, and run the callbacks."""
        time.sleep(POLL_SECONDS)
        self.log.count_time_awake()
        for message in self.log.receive():
            self.state.update_from_message(message)
            if isinstance(message, ConnectionTestRequest) and self.me in (
                machine.id for machine in message.machines
            ):
                threading.Thread(
                    target=self._test_connections_and_post_results, args=(message,), daemon=True
                ).start()
        for callback in self.callbacks:
            callback()

    def get_disconnect_reason(self, timeout: float) -> str:
        """Return why this machine has lost contact with the first one, or "" if it has not."""
        if self.log.broken:
            return LAUNCHER_ENDED
        if self.log.seconds_since_response() > timeout:
            return f"it has not answered for {timeout:g} s"
        return "it has given up on this machine" if self.me in self.state.gone else ""

    def leave(self, reason: str) -> None:
        """Announce that this machine leaves, and disconnect."""
        self.log.post(messages.MachineLeftNotice(self.me, reason))
        self.log.close()

    def _test_connections_and_post_results(self, test_request: ConnectionTestRequest) -> None:
        targets = [
            m
            for m in test_request.machines
            if m.id != self.me and {m.id, self.me}.intersection(test_request.new)
        ]
        links = self._probe(targets, "address")
        if self.bandwidth_test and not any(link.problem for link in links.values()):
            is_start = test_request is self.state.checks[0]
            joined = self.state.applicants
            links = {m: self.bandwidth_test.run(joined[m], link, is_start) for m, link in links.items()}
        offer = self.state.offer
        preset = [
            m for m in targets if offer and offer.joins_by_nccl(m) and m.nccl_address not in ("", m.address)
        ]
        for machine, link in self._probe(preset, "nccl_address").items():
            if link.problem and not links[machine].problem:
                links[machine] = replace(link, is_nccl=True)
        self.log.post(messages.ConnectionTestReport(self.me, test_request.id, links))

    def _probe(self, machines: list[MachineInfo], attribute: str) -> dict[str, ConnectionTestResult]:
        """Test the links to an address of each machine, as it gave that address when it joined."""
        first = self.state.checks[0].machines[0]
        peers = list_peer_addresses(self.port)
        known = self.state.applicants | {first.id: first}
        joined = [known[machine.id] for machine in machines if machine.id in known]
        targets = [ProbeTarget(m.id, getattr(m, attribute), m.probe_port) for m in joined]
        links = probe_links([target for target in targets if may_probe(target, peers)])
        return {m.id: links.get(m.id, ConnectionTestResult("it has not joined from there")) for m in machines}


class SilenceReporter:
    """A session's callback that prints when a machine stops answering, and when it answers again.

    It names a silent machine long before that counts as lost.
    """

    def __init__(self, session: LauncherSession, offer: RunAnnouncement) -> None:
        self._session = session
        self._offer = offer
        self._silent: set[str] = set()

    def __call__(self) -> None:
        """Print the changes since the last call."""
        session = self._session
        offer = self._offer
        for machine in session.state.list_present_machines():
            if machine.id == session.me or session.log.broken:
                continue
            is_first = machine.id == offer.sender
            log = session.log
            seconds = log.seconds_since_response() if is_first else log.seconds_since_heartbeat(machine.id)
            is_silent = seconds > min(_NOTICE_SECONDS, offer.silence_seconds * 2 / 3)
            if is_silent and machine.id not in self._silent:
                self._silent.add(machine.id)
                print_message(
                    f"Machine {machine} does not answer. Waiting for up to {offer.silence_seconds:g} s "
                    "(--set comm_timeout=SECONDS)."
                )
            elif not is_silent and machine.id in self._silent:
                self._silent.remove(machine.id)
                print_message(f"Machine {machine} answers again.")
