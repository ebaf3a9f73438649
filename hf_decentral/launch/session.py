"""One launcher's view of the run, which follows from the shared log."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from hf_decentral.launch import messages
from hf_decentral.launch.messages import Check, Failure, Join, Link, Machine, Message, Offer, Stop, Success
from hf_decentral.launch.output import make_printable
from hf_decentral.launch.probe import probe_links
from hf_decentral.launch.store import SharedLog

POLL_SECONDS = 0.05
SILENT_BEFORE_TRAINING = 10.0
"""Seconds after which a launcher counts as lost while no training loads the links."""


@dataclass
class RunState:
    """The state of a multi-machine run, built from the launchers' messages. Machines are keyed by id.

    Attributes:
        joins: the join requests of the machines that wait to be admitted.
        machines: all machines that were ever admitted.
        links: the connection test results, as ``links[check id][testing machine][tested machine]``.
        gone: the machines that have left or were lost, each with the reason.
    """

    offer: Offer | None = None
    joins: dict[str, Join] = field(default_factory=dict)
    refused: set[str] = field(default_factory=set)
    machines: dict[str, Machine] = field(default_factory=dict)
    checks: list[Check] = field(default_factory=list)
    links: dict[str, dict[str, dict[str, Link]]] = field(default_factory=dict)
    stops: list[Stop] = field(default_factory=list)
    failures: list[Failure] = field(default_factory=list)
    successes: list[Success] = field(default_factory=list)
    done: set[str] = field(default_factory=set)
    gone: dict[str, str] = field(default_factory=dict)

    def list_present_machines(self) -> list[Machine]:
        """Return the admitted machines that have neither left nor been lost."""
        return [machine for machine in self.machines.values() if machine.id not in self.gone]

    def apply(self, message: Message) -> None:
        """Record one launcher message, such as a join request or a worker failure, in the run's state."""
        match message:
            case Offer():
                self.offer = self.offer or message
            case Join():
                self.joins[message.sender] = message
            case messages.Full():
                self.joins.pop(message.machine, None)
                self.refused.add(message.machine)
            case Check():
                self.checks.append(message)
                self.machines |= {machine.id: machine for machine in message.machines}
                self.joins = {
                    sender: join for sender, join in self.joins.items() if sender not in message.new
                }
            case messages.Links():
                self.links.setdefault(message.check, {})[message.sender] = message.links
            case Stop() if message.sender in self.machines:
                self.stops.append(message)
            case Failure() if message.sender in self.machines:
                self.failures.append(message)
            case Success() if message.sender in self.machines:
                self.successes.append(message)
            case messages.Done():
                self.done.add(message.sender)
            case messages.Left() | messages.Lost():
                machine = message.machine if isinstance(message, messages.Lost) else message.sender
                self.joins.pop(machine, None)
                self.gone.setdefault(machine, make_printable(message.reason))


class Session:
    """A launcher's connection to a run: the shared message log, and the state built from it.

    Attributes:
        callbacks: the functions to call after each poll, such as the first machine's handler of join
            requests.
    """

    def __init__(self, address: str, port: int, me: str) -> None:
        self.me = me
        self.state = RunState()
        self.log = SharedLog(address, port, me)
        self.callbacks: list[Callable[[], None]] = []

    def poll(self) -> None:
        """Sleep briefly, apply the new messages to the state, and run the callbacks."""
        time.sleep(POLL_SECONDS)
        for message in self.log.receive():
            self.state.apply(message)
            if isinstance(message, Check) and self.me in (machine.id for machine in message.machines):
                threading.Thread(
                    target=self._test_connections_and_post_results, args=(message,), daemon=True
                ).start()
        for callback in self.callbacks:
            callback()

    def describe_lost_contact(self, limit: float) -> str:
        """Return why this machine has lost contact with the first one, or "" if it has not."""
        if self.log.broken:
            return "its launcher has ended"
        if self.log.seconds_since_response() > limit:
            return f"it has not answered for {limit:g} s"
        return "it has given up on this machine" if self.me in self.state.gone else ""

    def leave(self, reason: str) -> None:
        """Announce that this machine leaves, and disconnect."""
        self.log.post(messages.Left(self.me, reason))
        self.log.close()

    def _test_connections_and_post_results(self, check: Check) -> None:
        targets = [m for m in check.machines if m.id != self.me and {m.id, self.me}.intersection(check.new)]
        links = probe_links(targets, rates=self.me == check.sender)
        self.log.post(messages.Links(self.me, check.id, links))
