"""One launcher's view of the run, which follows from the shared log."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from hf_decentral.launch import messages
from hf_decentral.launch.messages import (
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
from hf_decentral.launch.output import escape_control_characters
from hf_decentral.launch.probe import probe_links
from hf_decentral.launch.store import SharedMessageLog

POLL_SECONDS = 0.05
SILENT_BEFORE_TRAINING = 10.0
"""Seconds after which a launcher counts as lost while no training loads the links."""


@dataclass
class SharedRunState:
    """The state of a multi-machine run, built from the launchers' messages. Machines are keyed by id.

    Attributes:
        joins: the join requests of the machines that wait to be admitted.
        machines: all machines that were ever admitted.
        links: the connection test results, as ``links[check id][testing machine][tested machine]``.
        gone: the machines that have left or were lost, each with the reason.
    """

    offer: RunAnnouncement | None = None
    joins: dict[str, JoinRequest] = field(default_factory=dict)
    refused: set[str] = field(default_factory=set)
    machines: dict[str, MachineInfo] = field(default_factory=dict)
    checks: list[ConnectionTestRequest] = field(default_factory=list)
    links: dict[str, dict[str, dict[str, ConnectionTestResult]]] = field(default_factory=dict)
    stops: list[StopSignalNotice] = field(default_factory=list)
    failures: list[WorkerFailureNotice] = field(default_factory=list)
    successes: list[WorkerSuccessNotice] = field(default_factory=list)
    done: set[str] = field(default_factory=set)
    gone: dict[str, str] = field(default_factory=dict)

    def list_present_machines(self) -> list[MachineInfo]:
        """Return the admitted machines that have neither left nor been lost."""
        return [machine for machine in self.machines.values() if machine.id not in self.gone]

    def update_from_message(self, message: Message) -> None:
        """Record one launcher message, such as a join request or a worker failure, in the run's state."""
        match message:
            case RunAnnouncement():
                self.offer = self.offer or message
            case JoinRequest():
                self.joins[message.sender] = message
            case messages.RunFullNotice():
                self.joins.pop(message.machine, None)
                self.refused.add(message.machine)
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
            case messages.MachineDoneNotice():
                self.done.add(message.sender)
            case messages.MachineLeftNotice() | messages.MachineLostNotice():
                machine = (
                    message.machine if isinstance(message, messages.MachineLostNotice) else message.sender
                )
                self.joins.pop(machine, None)
                self.gone.setdefault(machine, escape_control_characters(message.reason))


class LauncherSession:
    """A launcher's connection to a run: the shared message log, and the state built from it.

    Attributes:
        callbacks: the functions to call after each poll, such as the first machine's handler of join
            requests.
    """

    def __init__(self, address: str, port: int, me: str) -> None:
        self.me = me
        self.state = SharedRunState()
        self.log = SharedMessageLog(address, port, me)
        self.callbacks: list[Callable[[], None]] = []

    def poll(self) -> None:
        """Sleep briefly, apply the new messages to the state, and run the callbacks."""
        time.sleep(POLL_SECONDS)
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
            return "its launcher has ended"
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
        links = probe_links(targets, rates=self.me == test_request.sender)
        self.log.post(messages.ConnectionTestReport(self.me, test_request.id, links))
