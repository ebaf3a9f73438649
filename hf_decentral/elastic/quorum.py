"""What follows from a quorum. All hosts receive the same one, so these pure functions agree everywhere."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from hf_decentral.errors import CheckpointError, DecentralizedError, LaunchError, MismatchError

Commit = list[Any]
"""Identifies a collective as ``[step, serial number, group]``; later ones compare greater. Empty: none."""


@dataclass
class Status:
    """What a host publishes through the lighthouse."""

    name: str  # of this launch; sorts by starting time
    slot: int
    slots: int
    run: dict[str, str] = field(default_factory=dict)  # what must be equal on all hosts
    store: str = ""  # address of its TCPStore
    step: int = 0
    committed: Commit = field(default_factory=list)  # the last collective that it applied
    prepared: Commit = field(default_factory=list)  # one whose result it holds, not yet applied
    group: str = ""  # the group that it uses
    request: str = ""  # a fresh id while it waits for a new group
    between_steps: bool = False  # so that it can send its state
    overdue: bool = False  # it has waited for others beyond the deadline
    stalled: bool = False  # it has neither stepped nor waited within the deadline
    saved: int = 0  # the step of results on its disk, which a run at an earlier step would replace
    compute_seconds: float = 0.0  # of a step without its waits, for the report
    link: list[Any] = field(default_factory=list)  # as measured when the run began


@dataclass(frozen=True)
class Roster:
    """A new group: its members by rank, of which ``joiners`` first receive the state of ``donor``."""

    members: list[Status]
    donor: Status
    joiners: list[Status]
    committed: Commit

    @property
    def name(self) -> str:
        """Unique, unlike the numbers of quorums, which restart with the lighthouse."""
        return "".join(host.request for host in self.members[:4])

    @property
    def step(self) -> int:
        """The highest step; under gossip the members may differ."""
        return max(host.step for host in self.members if host not in self.joiners)


def parse(messages: Iterable[Any]) -> list[Status]:
    """Return the well-formed statuses; another program may use the lighthouse by mistake."""
    hosts, types = [], [type(value) for value in vars(Status("", 0, 0)).values()]
    for message in messages:
        with suppress(TypeError, ValueError):
            host = Status(**json.loads(message))
            commits = [list(map(type, commit)) for commit in (host.committed, host.prepared) if commit]
            if list(map(type, vars(host).values())) == types and all(c == [int, int, str] for c in commits):
                hosts.append(host)
    return hosts


def admit(hosts: Sequence[Status]) -> tuple[list[Status], dict[str, DecentralizedError]]:
    """Return the hosts of the run by slot, and by name the reason why each other one is refused."""
    oldest_first = sorted(hosts, key=lambda host: host.name)
    ranked = sorted(
        oldest_first,
        key=lambda h: (h.committed, len({o.slot for o in hosts if o.run == h.run})),
        reverse=True,
    )
    admitted: dict[int, Status] = {}
    refused: dict[str, DecentralizedError] = {}
    for host in ranked:
        if host.run != ranked[0].run:
            refused[host.name] = _mismatch(host, ranked[0])
        elif _goes_back(host, ranked[0]):
            refused[host.name] = _replaces(host, f"the live run is at step {ranked[0].step}")
        elif admitted.setdefault(host.slot, host) is not host:
            refused[host.name] = LaunchError(
                f"slot {host.slot} is taken by the host at {admitted[host.slot].store}",
                f"each host has its own slot, from 0 to {host.slots - 1}",
                "give another --slot, or stop that host first",
            )
    return [admitted[slot] for slot in sorted(admitted)], refused


def _mismatch(host: Status, reference: Status) -> MismatchError:
    subject = next(key for key in reference.run | host.run if host.run.get(key) != reference.run.get(key))
    return MismatchError(
        f"slot {host.slot} differs from the run in {subject}: {host.run.get(subject)}",
        f"expected {reference.run.get(subject)}, as on slot {reference.slot}",
        "start every host with the same code, model, data and settings, and give each run its own lighthouse",
    )


def _goes_back(host: Status, live: Status) -> bool:
    """Return whether a newcomer has not loaded a checkpoint that is ahead of the live run."""
    reach = live.step + live.slots  # gossiping hosts may be that many steps apart
    return bool(live.committed) and not host.committed and host.saved > max(host.step, reach)


def refuse_start(roster: Roster) -> CheckpointError | None:
    """Return the error of all members if a new run would replace the results of any."""
    ahead = max(roster.members, key=lambda host: host.saved)
    if roster.committed or ahead.saved <= roster.step:
        return None
    return _replaces(ahead, f"the run would start at step {roster.step}")


def _replaces(host: Status, position: str) -> CheckpointError:
    return CheckpointError(
        f"{position}, but slot {host.slot} has a later checkpoint or a model in its output_dir",
        "a restart does not replace them",
        "continue with resume_from_checkpoint=True, give another output_dir, or delete them",
    )


def is_current(host: Status, hosts: Sequence[Status]) -> bool:
    """Return whether a host has the result of the run's latest collective."""
    latest = max(other.committed for other in hosts)
    return bool(latest) and latest in (host.committed, host.prepared)


def has_majority(hosts: Sequence[Status]) -> bool:
    """Return whether admitted hosts fill more than half of the slots."""
    return bool(hosts) and 2 * len(hosts) > hosts[0].slots


def next_roster(hosts: Sequence[Status]) -> Roster | None:
    """Return the group that the admitted hosts form now, or None if they keep waiting."""
    waiting = [host for host in hosts if host.request]
    if not has_majority(waiting):
        return None
    latest = max(host.committed for host in hosts)
    current = [host for host in waiting if is_current(host, hosts)] if latest else waiting
    overdue = any(host.overdue for host in current)
    if not current or not all(host.request or (host.stalled and overdue) for host in hosts):
        return None
    if not latest:  # the start, from the newest checkpoint that any host has loaded
        if len(waiting) < hosts[0].slots and not overdue:
            return None
        current = [max(waiting, key=lambda host: host.step)]
    donor = max(current, key=lambda host: (host.between_steps, host.step))
    # In the middle of a step, newcomers count for the majority but join before the next one.
    joiners = [h for h in waiting if h not in current and not h.committed and donor.between_steps]
    members = [host for host in waiting if host in current + joiners]
    return (
        None if donor.between_steps and not has_majority(members) else Roster(members, donor, joiners, latest)
    )
