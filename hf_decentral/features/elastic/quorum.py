"""Derive the next group from a quorum. All hosts get the same quorum, so these pure functions agree."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from hf_decentral.errors import CheckpointError, DecentralizedError, LaunchError, MismatchError
from hf_decentral.features.elastic.config import is_majority
from hf_decentral.features.elastic.names import describe_host
from hf_decentral.utils.network import is_loopback, split_host_port

MAX_FAILED_JOINS = 3  # of a slot, after which it is refused
REFUSAL_TIMEOUTS = 5  # in multiples of comm_timeout
Commit = list[Any]
"""Identifies a collective as ``[step, serial number, group]``; later ones compare greater. Empty: none."""


@dataclass
class HostStatus:
    """One host's progress and connectivity, which it publishes to the others through the lighthouse
    server.
    """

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
    loaded: int = 0  # the step of the checkpoint that it has started from, until it first joins
    compute_seconds: float = 0.0  # of a step without its waits, for the report
    link: list[Any] = field(default_factory=list)  # as measured when the run began
    chosen_format: str = ""  # of the gradients, once it was measured or loaded
    reached: dict[str, str] = field(default_factory=dict)  # by tested store: "", or why connecting failed
    failed_joins: dict[str, int] = field(default_factory=dict)  # by slot, as this host counted them
    data: str = "{}"  # the fingerprints of its data sets, in JSON
    began_with_other_data: bool = False  # on some host, so the run keeps equal shares
    mixed: bool = False  # a transfer has replaced a part of its state, so it must not be a donor
    code: str = ""  # its modules' checksums and its hyperparameters: long, so only a request carries them


@dataclass(frozen=True)
class NextGroupPlan:
    """The plan for a new group: its hosts by rank, of which ``joiners`` first receive the training state of
    ``donor``.
    """

    members: list[HostStatus]
    donor: HostStatus
    joiners: list[HostStatus]
    committed: Commit

    @property
    def group_id(self) -> str:
        """A unique id of the group, built from its members' request ids. torchft's own quorum ids would
        repeat after its server restarts.
        """
        return "".join(host.request for host in self.members[:4])

    @property
    def step(self) -> int:
        """The highest training step of the members that are not just joining; under gossip their steps may
        differ.
        """
        return max(host.step for host in self.members if host not in self.joiners)


def parse_statuses(messages: Iterable[Any]) -> list[HostStatus]:
    """Parse the hosts' JSON status messages, skipping malformed ones, as from another program on the same
    server.
    """
    hosts = []
    types = [type(value) for value in vars(HostStatus("", 0, 0)).values()]
    for message in messages:
        with suppress(TypeError, ValueError):
            host = HostStatus(**json.loads(message))
            commits = [list(map(type, commit)) for commit in (host.committed, host.prepared) if commit]
            if (
                list(map(type, vars(host).values())) == types
                and all(commit == [int, int, str] for commit in commits)
                and all(isinstance(count, int) for count in host.failed_joins.values())
            ):
                hosts.append(host)
    return hosts


def split_admitted_and_refused_hosts(
    hosts: Sequence[HostStatus],
) -> tuple[list[HostStatus], dict[str, DecentralizedError]]:
    """Decide which hosts may take part in the run. Return the admitted hosts sorted by index (slot), and an
    error for each refused host by name.
    """
    oldest_first = sorted(hosts, key=lambda host: host.name)
    ranked = sorted(
        oldest_first,
        key=lambda h: (h.committed, len({o.slot for o in hosts if o.run == h.run})),
        reverse=True,
    )
    admitted: dict[int, HostStatus] = {}
    refused: dict[str, DecentralizedError] = {}
    for host in ranked:
        if host.run != ranked[0].run:
            refused[host.name] = _make_mismatch_error(host, ranked[0])
        elif _would_overwrite_later_checkpoint(host, ranked[0]):
            refused[host.name] = _make_checkpoint_overwrite_error(
                host, f"the live run is at step {ranked[0].step}"
            )
        elif not host.committed and get_failed_join_count(host, hosts) >= MAX_FAILED_JOINS:
            refused[host.name] = _make_repeated_join_failure_error(host)
        elif admitted.setdefault(host.slot, host) is not host:
            refused[host.name] = LaunchError(
                f"slot {host.slot} is taken by the host at {admitted[host.slot].store}",
                f"each host has its own slot, from 0 to {host.slots - 1}",
                "give another --slot, or stop that host first",
            )
    remaining = [admitted[slot] for slot in sorted(admitted)]
    while found := _find_unreachable_host(remaining):
        refused[found[0].name] = found[1]
        remaining.remove(found[0])
    return remaining, refused


def get_failed_join_count(host: HostStatus, hosts: Sequence[HostStatus]) -> int:
    """Return how often ``host`` has failed to join. Each host of the run keeps its own count, and the highest
    is used.
    """
    return max(other.failed_joins.get(str(host.slot), 0) for other in hosts if other.run == host.run)


def _make_repeated_join_failure_error(host: HostStatus) -> LaunchError:
    return LaunchError(
        f"{describe_host(host.slot)} at {host.store} has failed to join {MAX_FAILED_JOINS} times in a row",
        "a joining host loads the state and takes its first steps, and is never silent for comm_timeout",
        "see its earlier messages, and check its memory and its firewall; the others train on, and accept "
        f"this host again after {REFUSAL_TIMEOUTS} times comm_timeout",
    )


def has_loopback_address(host: HostStatus) -> bool:
    """Return whether a host advertises an address that only its own machine can reach."""
    with suppress(ValueError):
        return is_loopback(split_host_port(host.store)[0])
    return False


def _find_unreachable_host(hosts: Sequence[HostStatus]) -> tuple[HostStatus, LaunchError] | None:
    """Return the joining host with the most failed connection tests and the error to refuse it with,
    or None.
    """
    pairs = [(a, b) for a in hosts for b in hosts if a is not b and not (a.committed and b.committed)]
    failed = [(a, b) for a, b in pairs if a.reached.get(b.store)]
    with_members = [(a, b) for a, b in failed if a.committed or b.committed]
    # Among newcomers only all results together show which one is cut off.
    failed = with_members or (failed if all(b.store in a.reached for a, b in pairs) else [])
    if not failed:
        return None
    sources, targets = (Counter(pair[end].name for pair in failed) for end in (0, 1))
    host = max(
        (host for pair in failed for host in pair if not host.committed),
        key=lambda h: (sources[h.name] + targets[h.name], targets[h.name], has_loopback_address(h), h.name),
    )
    own = [pair for pair in failed if host in pair]
    return host, _make_unreachable_error(host, *max(own, key=lambda pair: pair[1] is host))


def _make_unreachable_error(host: HostStatus, source: HostStatus, target: HostStatus) -> LaunchError:
    advice = (
        f"on {describe_host(target.slot)}, give --lighthouse as the others do, "
        "and no GLOO_SOCKET_IFNAME of loopback"
        if has_loopback_address(target)
        else "open the firewall between the hosts; in a container use the host network, or a VPN interface "
        "named in GLOO_SOCKET_IFNAME"
    )
    return LaunchError(
        f"{describe_host(host.slot)} cannot join: {describe_host(source.slot)} cannot connect to "
        f"{describe_host(target.slot)} at {target.store} ({source.reached[target.store]})",
        "all hosts reach each other on any TCP port of the addresses that they advertise",
        advice,
    )


def is_connected_to_all(host: HostStatus, other_hosts: Iterable[HostStatus]) -> bool:
    """Return whether connections between a host and each other one have succeeded in both directions."""
    return all(
        other is host or other.reached.get(host.store) == host.reached.get(other.store) == ""
        for other in other_hosts
    )


def list_hosts_ready_to_join(hosts: Sequence[HostStatus]) -> list[HostStatus]:
    """Return the hosts that wait to join and have passed the connection tests with all current members."""
    members = [host for host in hosts if host.committed]
    return [
        host for host in hosts if host.request and not host.committed and is_connected_to_all(host, members)
    ]


def _make_mismatch_error(host: HostStatus, reference: HostStatus) -> MismatchError:
    subject = next(key for key in reference.run | host.run if host.run.get(key) != reference.run.get(key))
    return MismatchError(
        f"{describe_host(host.slot)} differs from the run in {subject}: {host.run.get(subject)}",
        f"expected {reference.run.get(subject)}, as on {describe_host(reference.slot)}",
        "start every host of a run with the same code, model, data and settings",
    )


def _would_overwrite_later_checkpoint(host: HostStatus, live_host: HostStatus) -> bool:
    """Return whether joining would overwrite a host's checkpoint: one that it has not loaded, and that is
    from a later step than the live run.
    """
    reach = live_host.step + live_host.slots  # gossiping hosts may be that many steps apart
    return bool(live_host.committed) and not host.committed and host.saved > max(host.step, reach)


def find_checkpoint_overwrite_error(plan: NextGroupPlan) -> CheckpointError | None:
    """Return a CheckpointError if a new run would overwrite later results on any member's disk, or
    else None.
    """
    ahead = max(plan.members, key=lambda host: host.saved)
    if plan.committed or ahead.saved <= plan.step:
        return None
    error = _make_checkpoint_overwrite_error(ahead, f"the run would start at step {plan.step}")
    error.is_permanent = True
    return error


def _make_checkpoint_overwrite_error(host: HostStatus, run_step_text: str) -> CheckpointError:
    return CheckpointError(
        f"{run_step_text}, but {describe_host(host.slot)} has a later checkpoint or a model in output_dir",
        "a restart does not replace them",
        "continue with HF_DECENTRAL_RESUME=auto before the command or resume_from_checkpoint=True, "
        "give another output_dir, or delete them",
    )


def has_latest_collective_result(host: HostStatus, hosts: Sequence[HostStatus]) -> bool:
    """Return whether a host has the result of the run's latest collective."""
    latest = max(other.committed for other in hosts)
    return (
        bool(latest) and latest in (host.committed, host.prepared) and not _has_first_half_trained_on(hosts)
    )


def _has_first_half_trained_on(hosts: Sequence[HostStatus]) -> bool:
    """Return whether slot 0 has restarted from a checkpoint that it wrote while the other half waited."""
    live = [host for host in hosts if host.committed]
    total = hosts[0].slots
    reach = max(host.step for host in live) + total  # gossiping hosts may be that many steps apart
    return 2 * len(live) == total and any(h.slot == 0 and h.loaded > reach and not h.mixed for h in hosts)


def has_majority(hosts: Sequence[HostStatus]) -> bool:
    """Return whether these hosts are enough to train.

    Only hosts that hold the latest state break a tie: a new one cannot know what the other half has done.
    """
    if not hosts:
        return False
    current = [host.slot for host in hosts if has_latest_collective_result(host, hosts)]
    return 2 * len(hosts) > hosts[0].slots or is_majority(current, hosts[0].slots)


def plan_next_group(hosts: Sequence[HostStatus]) -> NextGroupPlan | None:
    """Return the members and the state donor of the next group of hosts, or None if the hosts must keep
    waiting.
    """
    waiting = [host for host in hosts if host.request]
    if not has_majority(waiting):
        return None
    latest = max(host.committed for host in hosts)
    current = [host for host in waiting if has_latest_collective_result(host, hosts)] if latest else waiting
    overdue = any(host.overdue for host in current)
    awaited = [h for h in hosts if not latest or h.committed or h.prepared or h.group]
    if not current or not all(host.request or (host.stalled and overdue) for host in awaited):
        return None
    if not latest:  # the start, from the newest checkpoint that any host has loaded
        whole = [host for host in waiting if not host.mixed]
        tested = all(is_connected_to_all(host, waiting) for host in waiting)
        if not whole or not tested or (len(waiting) < hosts[0].slots and not overdue):
            return None
        current = [max(whole, key=lambda host: host.step)]
    donor = max(current, key=lambda host: (host.between_steps, host.step))
    # In the middle of a step, newcomers count for the majority but join before the next one.
    joiners = _choose_joiners(waiting, current) if donor.between_steps else []
    members = [host for host in waiting if host in current + joiners]
    return (
        None
        if donor.between_steps and not has_majority(members)
        else NextGroupPlan(members, donor, joiners, latest)
    )


def _choose_joiners(
    waiting_hosts: Sequence[HostStatus], current_members: list[HostStatus]
) -> list[HostStatus]:
    """Return the waiting hosts that may join the next group. After failed joins, admit as few at a time as
    possible, to find out which host is faulty.
    """
    joiners: list[HostStatus] = []
    newcomers = [host for host in waiting_hosts if host not in current_members and not host.committed]
    for host in sorted(newcomers, key=lambda host: get_failed_join_count(host, waiting_hosts)):
        if get_failed_join_count(host, waiting_hosts) and joiners and has_majority(current_members + joiners):
            break
        if is_connected_to_all(host, current_members + joiners):
            joiners.append(host)
    return joiners
