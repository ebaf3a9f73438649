"""Connect to the first machine, wait for a rank in the run, and pass the checks before training."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence

from hf_decentral.errors import LaunchError, MismatchError, unpickle_error
from hf_decentral.launch.addresses import REFUSED, Endpoint, find_reachable_endpoint, format_endpoints
from hf_decentral.launch.cluster.bandwidth import MAX_RETESTS_SECONDS
from hf_decentral.launch.cluster.checks import (
    LOWER_MTU,
    combine_errors,
    find_mismatch_and_link_errors,
    format_machine_table,
)
from hf_decentral.launch.cluster.session import SILENT_BEFORE_TRAINING, LauncherSession
from hf_decentral.launch.cluster.store import CONNECT_SECONDS
from hf_decentral.launch.messages import ConnectionTestRequest, RunAnnouncement
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.output import format_count, print_message
from hf_decentral.launch.signals import StopSignalRecorder

_UNREACHABLE_SECONDS = 6.0
_CHECK_SECONDS = 30.0 + MAX_RETESTS_SECONDS
# The log of the store is the first thing that needs full packets.
_SILENCE_ADVICE = f"look at its output. If it was running, large packets may be lost: {LOWER_MTU}"
_DNS_ADVICE = (
    "torch waits for DNS, so remove servers that do not answer from /etc/resolv.conf on each machine"
)


def wait_for_first_machine(
    endpoints: Sequence[Endpoint], options: LaunchOptions, signals: StopSignalRecorder, *, again: bool
) -> Endpoint:
    """Return the endpoint at which the first machine listens, and wait for it if it has not started.

    Args:
        again: whether this is a reconnection. A missing answer then suggests an outage rather than a
            firewall.
    """
    began = time.monotonic()
    told = again
    while True:
        endpoint, problems = find_reachable_endpoint(endpoints)
        if endpoint is not None:
            return endpoint
        waited = time.monotonic() - began
        may_come = again or (REFUSED in problems and not options.attached)
        if waited > (options.join_timeout if may_come else _UNREACHABLE_SECONDS):
            tried = [f"{format_endpoints([e])} ({why})" for e, why in zip(endpoints, problems, strict=True)]
            raise LaunchError(
                f"the first machine cannot be reached at {', '.join(tried)}",
                "expected a launcher there that was started with --machines",
                f"check the address, and allow TCP port {endpoints[0][1]} in its firewall; for machines on "
                "different networks, start all from one with --ssh, or use a VPN",
            )
        if may_come and not told:
            told = True
            print_message(
                f"Waiting for the first machine: nothing listens at {format_endpoints(endpoints)} yet, or "
                "its firewall rejects that port."
            )
        time.sleep(0.5)
        signals.exit_if_signal_received()


def wait_for_run_announcement(
    session: LauncherSession, endpoint: Endpoint, signals: StopSignalRecorder
) -> RunAnnouncement:
    """Wait for the first machine's announcement of the run's size and settings, and return it."""
    while not session.log.has_answered and not session.log.broken:
        session.poll()
        signals.exit_if_signal_received()
        if session.log.seconds_since_response() > CONNECT_SECONDS:
            raise LaunchError(
                f"the program at {format_endpoints([endpoint])} has not answered for {CONNECT_SECONDS:g} s",
                "expected `hf-decentral launch --machines N` there",
                f"check the address and the port; {_DNS_ADVICE}; or {LOWER_MTU}",
            )
    deadline = time.monotonic() + SILENT_BEFORE_TRAINING
    while session.state.offer is None:
        session.poll()
        signals.exit_if_signal_received()
        if session.log.has_other_key:
            raise LaunchError(
                f"the run at {format_endpoints([endpoint])} has another --key, or an older hf-decentral",
                "expected the key of the line that the first machine has printed for this run",
                "copy that line again",
            )
        if session.state.offer is None and (session.log.broken or time.monotonic() > deadline):
            raise LaunchError(
                f"the program at {format_endpoints([endpoint])} offers no run",
                "expected `hf-decentral launch --machines N` of the same version",
                "check the address and the port, and compare `hf-decentral --version` on both machines",
            )
    return session.state.offer


def wait_for_admission(
    session: LauncherSession,
    announcement: RunAnnouncement,
    options: LaunchOptions,
    signals: StopSignalRecorder,
) -> ConnectionTestRequest:
    """Wait until the first machine admits this one, and return its message with the run's machines and their
    ranks.
    """
    state = session.state
    deadline = time.monotonic() + (options.join_timeout if announcement.sender == session.me else math.inf)
    while not (checks := [check for check in state.checks if session.me in check.new]):
        if mismatch := state.refused.get(session.me):
            # The first machine shows it for one that it has started.
            raise SystemExit(2) if options.attached else unpickle_error(MismatchError, mismatch)
        _raise_if_first_machine_lost(session, announcement, options)
        if session.me in state.refused:
            raise LaunchError(
                f"the run has no place for this machine: it has its "
                f"{format_count(announcement.machines, 'machine')}, or has ended",
                "a machine joins before training, or takes a lost one's place in a run with --elastic",
                "start the run again with a larger --machines, or start another run with another --port",
            )
        if time.monotonic() > deadline:
            raise LaunchError(
                f"only {len(state.joins) + 1} of {announcement.machines} machines were there after "
                f"{options.join_timeout:g} s",
                "expected the printed line to be run on each of the others",
                "if it was, allow its port in this machine's firewall; --join-timeout waits longer",
            )
        session.poll()
        signals.exit_if_signal_received()
    return checks[0]


def wait_for_connection_tests(
    session: LauncherSession,
    announcement: RunAnnouncement,
    test_request: ConnectionTestRequest,
    options: LaunchOptions,
    signals: StopSignalRecorder,
) -> None:
    """Wait for the connection tests between the machines, print the table of machines, and raise if this
    machine cannot train.
    """
    state = session.state
    deadline = time.monotonic() + _CHECK_SECONDS
    while silent := [m for m in test_request.machines if m.id not in state.links.get(test_request.id, {})]:
        _raise_if_first_machine_lost(session, announcement, options)
        gone = [machine for machine in silent if machine.id in state.gone]
        if gone == silent and session.me in test_request.new and len(test_request.new) == 1:
            break  # a returning machine needs only those that are still there
        if time.monotonic() > deadline or (gone and len(test_request.new) > 1):
            machine = (gone or silent)[0]
            raise LaunchError(
                f"machine {machine} did not finish the check: {state.gone.get(machine.id, 'it is silent')}",
                "every machine probes its links to the others before training",
                _SILENCE_ADVICE,
            )
        session.poll()
        signals.exit_if_signal_received()
    links = state.links[test_request.id]
    if not options.attached:
        print_message(format_machine_table(test_request, links))
    if problems := find_mismatch_and_link_errors(announcement, test_request, links):
        raise combine_errors(problems)


def _raise_if_first_machine_lost(
    session: LauncherSession, announcement: RunAnnouncement, options: LaunchOptions
) -> None:
    if options.attached and (announcement.sender in session.state.gone or session.log.broken):
        raise SystemExit(2)  # this output is shown on the first machine, which says why it has ended
    reason = session.state.gone.get(announcement.sender) or session.get_disconnect_reason(CONNECT_SECONDS)
    if reason:
        raise LaunchError(
            f"the first machine was lost before training: {reason}",
            "it runs until the end of the run",
            f"{_SILENCE_ADVICE}; or {_DNS_ADVICE}",
        )
