"""Admit machines to a run, assign their ranks, and detect lost ones. Runs on the first machine."""

from __future__ import annotations

import secrets
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from hf_decentral.errors import DecentralizedError, LaunchError
from hf_decentral.launch.addresses import REFUSED, choose_training_address, find_reachable_endpoint
from hf_decentral.launch.cluster.checks import combine_errors, find_mismatches
from hf_decentral.launch.cluster.nccl import is_rdma_address
from hf_decentral.launch.cluster.route import meet_in_public
from hf_decentral.launch.cluster.session import SILENT_BEFORE_TRAINING, LauncherSession
from hf_decentral.launch.messages import (
    LAUNCHER_ENDED,
    ConnectionTestRequest,
    JoinRequest,
    MachineInfo,
    MachineLostNotice,
    Message,
    RunAnnouncement,
    RunFullNotice,
)
from hf_decentral.launch.output import format_count, print_message
from hf_decentral.utils.network import find_interface, get_local_address_for_host, is_loopback

_REPLACE_SECONDS = 4.0  # after this silence, a joining machine may take the slot
_SUSPECT_SECONDS = 2.0
_REMIND_SECONDS = 60.0


class MachineAdmitter:
    """Admits machines to the run, and removes those whose heartbeats stop. Runs on the first machine.

    Args:
        may_be_public: whether the user accepts direct connections across a public network.
    """

    def __init__(
        self,
        session: LauncherSession,
        offer: RunAnnouncement,
        first: MachineInfo,
        report_refusal: Callable[[MachineInfo, DecentralizedError], None],
        may_be_public: bool,
    ) -> None:
        self._may_be_public = may_be_public
        self._session = session
        self._offer = offer
        self._first = first
        self._report_refusal = report_refusal
        self._waiting: dict[str, tuple[MachineInfo, float]] = {}
        self._decided: set[str] = set()  # already accepted or refused; the log may not show it yet
        self._lost: set[str] = set()
        self._probed: set[str] = set()
        self._checks = 0
        self._remind_at = time.monotonic() + _REMIND_SECONDS

    def __call__(self) -> None:
        """Remove the machines whose heartbeats have stopped, and answer the pending join requests."""
        state = self._session.state
        others = [machine.id for machine in state.list_present_machines() if machine.id != self._first.id]
        self._session.log.watched = (*state.joins, *others)
        for machine in state.joins:
            self._drop_if_heartbeat_expired(machine, SILENT_BEFORE_TRAINING)
        for machine in others:
            self._drop_if_heartbeat_expired(machine, self._get_heartbeat_timeout(machine))
            self._drop_if_launcher_died(state.machines[machine])
        if len(state.checks) < self._checks:
            return
        joins = [join for join in state.joins.values() if join.sender not in self._decided]
        joins = [join for join in joins if not self._refuse_if_unfit(join)]
        if not state.checks:
            self._admit_initial_machines(joins[: self._offer.machines - 1])
        elif joins:
            self._admit_during_training(joins[0])

    def _refuse_if_unfit(self, join: JoinRequest) -> bool:
        machine = join.machine
        problems = list(find_mismatches(self._offer, self._first, machine))
        is_direct = not (self._may_be_public or self._first.tunnelled)
        if is_direct and meet_in_public(choose_training_address(join.dialed), machine.address):
            problems.append(
                LaunchError(
                    f"machine {machine} would train with {join.dialed} across a public network",
                    "anybody on that network could read or change the weights",
                    "start all machines with --ssh and --tunnel, or use a VPN; if you trust that network, "
                    "give --no-tunnel on the first machine",
                )
            )
        if problems:
            error = combine_errors(problems)
            self._announce_admit_or_drop(RunFullNotice(self._first.id, machine.id, str(error)), machine.id)
            self._report_refusal(machine, error)
        return bool(problems)

    def _get_heartbeat_timeout(self, machine: str) -> float:
        state = self._session.state
        if not any(machine in links for links in state.links.values()):
            return SILENT_BEFORE_TRAINING
        if state.failures and not self._offer.elastic:
            return _SUSPECT_SECONDS  # a silent machine probably caused these failures
        return self._offer.silence_seconds

    def _announce_admit_or_drop(self, message: Message, *machine_ids: str) -> None:
        self._decided.update(machine_ids)
        self._session.log.post(message)

    def _drop_if_heartbeat_expired(self, machine: str, timeout: float) -> None:
        if self._session.log.seconds_since_heartbeat(machine) > timeout:
            self._drop_machine(machine, f"it has not answered for {timeout:g} s")

    def _drop_if_launcher_died(self, machine: MachineInfo) -> None:
        """Remove an unresponsive machine before its heartbeat timeout if its port refuses connections, which
        means that its launcher was killed.
        """

        def probe() -> None:
            if find_reachable_endpoint([(machine.address, machine.probe_port)])[1] == [REFUSED]:
                self._drop_machine(machine.id, LAUNCHER_ENDED)

        if self._session.log.seconds_since_heartbeat(machine.id) <= 1:
            self._probed.discard(machine.id)
        elif machine.id not in self._probed and self._has_passed_connection_test(machine):
            self._probed.add(machine.id)
            threading.Thread(target=probe, daemon=True).start()

    def _has_passed_connection_test(self, machine: MachineInfo) -> bool:
        own = (links.get(self._first.id, {}) for links in self._session.state.links.values())
        return any(machine.id in links and not links[machine.id].problem for links in own)

    def _drop_machine(self, machine: str, reason: str) -> None:
        if machine not in self._lost:
            self._lost.add(machine)
            self._announce_admit_or_drop(MachineLostNotice(self._first.id, machine, reason), machine)

    def _start_connection_tests(self, machines: list[MachineInfo], new_ids: list[str]) -> None:
        self._checks += 1
        by_rank = sorted(machines, key=lambda machine: machine.rank)
        self._announce_admit_or_drop(
            ConnectionTestRequest(self._first.id, secrets.token_hex(4), by_rank, new_ids), *new_ids
        )

    def _admit_initial_machines(self, join_requests: list[JoinRequest]) -> None:
        """Assign node ranks and start the connection tests, once all machines have asked to join."""
        missing = self._offer.machines - 1 - len(join_requests)
        self._print_join_progress(
            join_requests, f" Waiting for {format_count(missing, 'more machine')}." if missing else ""
        )
        if missing:
            return
        address = self._first.address or _choose_advertised_address(join_requests)
        first = replace(
            self._first, address=address, rdma=is_rdma_address(self._first.nccl_address or address)
        )
        with suppress(ValueError):  # not an address
            mapped = (join.dialed for join in join_requests if find_interface(join.dialed) is None)
            first = replace(first, mapped_from=next(mapped, ""))
        # Not by arrival: a machine that resumes from its own disk needs the rank that it had.
        others = sorted((join.machine for join in join_requests), key=_identify)
        machines = [replace(machine, rank=rank) for rank, machine in enumerate([first, *others])]
        self._start_connection_tests(machines, [machine.id for machine in machines])

    def _print_join_progress(self, join_requests: list[JoinRequest], waiting_note: str) -> None:
        for sender in self._waiting.keys() - {join.sender for join in join_requests}:
            print_message(f"Machine {self._waiting.pop(sender)[0]} has left.{waiting_note}")
        for join in join_requests:
            if join.sender not in self._waiting:
                self._waiting[join.sender] = join.machine, time.monotonic()
                if waiting_note or not join.machine.ssh_index:  # the table of machines follows
                    print_message(f"Machine {join.machine} has joined.{waiting_note}")
        if waiting_note and time.monotonic() > self._remind_at:
            self._remind_at += 5 * _REMIND_SECONDS
            print_message(
                f"{waiting_note.strip()} If one was started, allow TCP port {self._session.port} "
                "in this one's firewall."
            )

    def _admit_during_training(self, request: JoinRequest) -> None:
        """Give a machine that joins during training a free node rank, preferably the one it had before."""
        state = self._session.state
        machine = request.machine
        asked_at = self._waiting.setdefault(request.sender, (machine, time.monotonic()))[1]
        waited = time.monotonic() - asked_at
        present = state.list_present_machines()
        free = sorted(set(range(self._offer.machines)) - {other.rank for other in present})
        is_open = self._offer.elastic and not state.has_majority_finished()
        # A launcher that was killed a moment ago still counts as present. It may be this machine's own.
        silent = [
            other.id for other in present[1:] if self._session.log.seconds_since_heartbeat(other.id) > 1
        ]
        if is_open and (waited < 2 or (silent and waited < 2 * _REPLACE_SECONDS)):
            for other in silent:
                self._drop_if_heartbeat_expired(other, _REPLACE_SECONDS)
        elif is_open and free:
            former = [
                m.rank
                for m in state.machines.values()
                if m.rank in free and _identify(machine) == _identify(m)
            ]
            self._start_connection_tests([*present, replace(machine, rank=(former or free)[0])], [machine.id])
        else:
            self._announce_admit_or_drop(RunFullNotice(self._first.id, machine.id), machine.id)


def _identify(machine: MachineInfo) -> tuple[str, str, str, int]:
    return machine.host, machine.address, machine.folder, machine.ssh_index


def _choose_advertised_address(join_requests: list[JoinRequest]) -> str:
    """Return the address to advertise for this machine: the one that most joining machines connected to."""
    addresses = []
    for join in join_requests:
        with suppress(OSError, ValueError):  # through a forwarded port, they have dialed another machine's
            own = find_interface(join.dialed) is not None
            addresses.append(join.dialed if own else get_local_address_for_host(join.machine.address))
    reachable = [address for address in addresses if not is_loopback(address)]
    return choose_training_address(Counter(reachable or ["127.0.0.1"]).most_common(1)[0][0])
