"""Run one machine's launcher from start to end, as the first machine or as one that joins."""

from __future__ import annotations

import os
import platform
import secrets
import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace

from hf_decentral.elastic import lighthouse
from hf_decentral.errors import DecentralizedError, LaunchError
from hf_decentral.launch import addresses, commands, devices, rendezvous, settings
from hf_decentral.launch.admission import MachineAdmitter
from hf_decentral.launch.dry_run import format_torchrun_commands
from hf_decentral.launch.elastic import ElasticSupervisor, FirstMachineLost
from hf_decentral.launch.messages import ConnectionTestRequest, JoinRequest, MachineInfo, RunAnnouncement
from hf_decentral.launch.options import JOIN_SECONDS, LaunchOptions
from hf_decentral.launch.output import format_count, print_message
from hf_decentral.launch.probe import ProbeServer
from hf_decentral.launch.script import build_script_description
from hf_decentral.launch.session import LauncherSession
from hf_decentral.launch.signals import StopSignalRecorder
from hf_decentral.launch.ssh import RemoteLaunchers, make_ssh_command
from hf_decentral.launch.store import import_torch_quietly, serve_tcp_store
from hf_decentral.launch.supervisor import WorkerSupervisor, poll_until
from hf_decentral.launch.workers import LocalWorkerProcesses
from hf_decentral.network import get_local_address_for_host

_SILENCE_SECONDS, _LEAST_SILENCE_SECONDS = 60.0, 3.0
_SHUTDOWN_SECONDS = 3.0
_HEARTBEAT_SECONDS = 1.0


def launch(options: LaunchOptions) -> int:
    """Run ``hf-decentral launch`` on this machine: connect to the other machines, run the local workers, and
    return the exit status.

    Raises:
        DecentralizedError: training cannot start.
    """
    if platform.system() != "Linux":
        raise LaunchError(
            f"this machine runs {platform.system()}", "the launcher needs Linux", "use WSL2 or a container"
        )
    # Validate the input before importing torch, which takes seconds.
    program = build_script_description(options)
    endpoints = addresses.parse_endpoints(options.join) if options.join else []
    for target in options.ssh:
        make_ssh_command(options.ssh_command, target, [])
    addresses.get_socket_ifname_address()
    for flag in options.misplaced_launcher_flags:
        print_message(
            f"{flag} goes to the script, since it follows its name. The launcher's flags come before it."
        )
    import_torch_quietly()
    named = settings.merge_settings_sources(options.settings)
    if options.dry_run:
        sys.stdout.write(f"{format_torchrun_commands(options, named)}\n")
        return 0
    gpus, cores = devices.find_gpus(), devices.count_cores()
    processes = devices.choose_num_processes(options.processes, len(gpus))
    program = replace(program, settings=named)
    machine = MachineInfo("", socket.gethostname(), os.getcwd(), "", 0, gpus, cores, processes, program)
    with StopSignalRecorder() as signals:
        if not endpoints:
            return _Launcher(options, machine, signals).run_as_first_machine()
        again = False
        while True:
            try:
                return _Launcher(options, machine, signals).join(endpoints, again=again)
            except FirstMachineLost:
                again = True
                print_message("Waiting for the first machine. If it has ended, repeat its command there.")


class _Launcher:
    """Runs this machine's part of a multi-machine launch once: connects, passes the checks, and runs the
    workers.
    """

    def __init__(self, options: LaunchOptions, machine: MachineInfo, signals: StopSignalRecorder) -> None:
        self._options, self._signals = options, signals
        self._me = replace(machine, id=secrets.token_hex(8))
        self._resources = ExitStack()
        self._join_line = ""

    def run_as_first_machine(self) -> int:
        """Run as the first machine: serve the TCPStore, wait for the other machines, train, and return the
        exit status.
        """
        options = self._options
        chosen = dict(self._me.program.settings)
        if options.elastic and options.join_timeout != JOIN_SECONDS:
            chosen.setdefault("join_timeout", f"{options.join_timeout:.12g}")
        if options.elastic:
            lighthouse.require_torchft()
        with self._resources as resources:
            listener = addresses.open_listener(options.address, options.listen_port)
            port = listener.getsockname()[1]
            local = options.address or "127.0.0.1"
            endpoints = [
                (a, port)
                for a in ([options.address] if options.address else addresses.list_reachable_addresses())
            ]
            words = commands.make_join_args(options, endpoints, chosen)
            self._print_join_command(words)
            remotes = RemoteLaunchers(options.ssh_command, options.ssh, words)
            resources.callback(remotes.close)
            resources.enter_context(serve_tcp_store(listener, local))
            reserved = resources.enter_context(addresses.reserve_port())
            silence = max(float(chosen.get("comm_timeout", _SILENCE_SECONDS)), _LEAST_SILENCE_SECONDS)
            terms = (options.num_machines, options.elastic, chosen, options.allow_different)
            offer = RunAnnouncement(self._me.id, *terms, reserved.getsockname()[1], silence)
            session = resources.enter_context(self._open_session(local, port))
            session.log.post(offer)
            session.callbacks += [
                MachineAdmitter(session, offer, self._me, port),
                remotes.raise_if_launcher_exited,
            ]
            check = rendezvous.wait_for_admission(session, offer, options, self._signals)
            session.callbacks.remove(remotes.raise_if_launcher_exited)
            return self._check_links_and_run_workers(session, offer, check)

    def join(self, endpoints: list[addresses.Endpoint], *, again: bool) -> int:
        """Join the first machine's run, train, and return the exit status."""
        endpoint = rendezvous.wait_for_first_machine(endpoints, self._options, self._signals, again=again)
        self._me = replace(
            self._me, address=addresses.choose_training_address(get_local_address_for_host(endpoint[0]))
        )
        with self._resources, self._open_session(*endpoint) as session:
            offer = rendezvous.wait_for_run_announcement(session, endpoint, self._signals)
            session.log.post(JoinRequest(self._me.id, self._me, endpoint[0]))
            if not self._options.attached:
                where = addresses.format_endpoints([endpoint])
                print_message(f"Joining the run of {format_count(offer.machines, 'machine')} at {where}.")
            check = rendezvous.wait_for_admission(session, offer, self._options, self._signals)
            return self._check_links_and_run_workers(session, offer, check)

    def _print_join_command(self, argv: list[str]) -> None:
        options = self._options
        self._join_line = commands.format_shell_command(["hf-decentral", "launch", *argv])
        if options.ssh:
            print_message(f"Starting {', '.join(options.ssh)} through ssh.")
        if missing := options.num_machines - 1 - len(options.ssh):
            where = "it" if missing == 1 else "each"
            print_message(f"Waiting for {format_count(missing, 'more machine')}. Run this on {where}:")
            print_message(f"\n    {self._join_line}\n")

    @contextmanager
    def _open_session(self, address: str, port: int) -> Iterator[LauncherSession]:
        """Connect to the first machine's TCPStore and yield the session.

        While it is open, answer other machines' connection tests. On exit, tell them why this machine leaves.
        """
        with closing(ProbeServer(self._me.id)) as server:
            self._me = replace(self._me, probe_port=server.port)
            session, reason = LauncherSession(address, port, self._me.id), "its launcher has ended"
            try:
                yield session
            except DecentralizedError as error:
                reason = str(error).splitlines()[0].rstrip(".")
                raise
            finally:
                if not self._options.join and not self._signals.kill_requested:
                    # The store ends with this launcher, and the others may not have read its last messages.
                    session.callbacks.clear()
                    poll_until(
                        session, lambda: len(session.state.list_present_machines()) <= 1, _SHUTDOWN_SECONDS
                    )
                session.leave(reason)

    def _check_links_and_run_workers(
        self, session: LauncherSession, announcement: RunAnnouncement, test_request: ConnectionTestRequest
    ) -> int:
        options, signals = self._options, self._signals
        rendezvous.wait_for_connection_tests(session, announcement, test_request, options, signals)
        me, first = session.state.machines[self._me.id], test_request.machines[0]
        if options.join:
            settings.check_settings(announcement.settings)
        chosen, endpoint = dict(announcement.settings), (first.address, announcement.training_port)
        words = commands.make_worker_args(options, chosen)
        flags = commands.make_rendezvous_flags(announcement.machines, me.rank, endpoint)
        if announcement.elastic:
            chosen |= commands.make_elastic_settings(endpoint, me.rank, announcement.machines)
            own = self._resources.enter_context(addresses.reserve_port()).getsockname()[1]
            flags = commands.make_rendezvous_flags(1, 0, ("127.0.0.1", own))
        variables = settings.make_settings_environment(chosen) | addresses.make_default_socket_ifname_vars(
            me.address
        )
        variables["OMP_NUM_THREADS"] = os.environ.get("OMP_NUM_THREADS") or str(me.cores // me.processes or 1)
        # A scheduler may signal torchrun too, which then kills the workers after this time.
        variables["PET_SHUTDOWN_TIMEOUT"] = f"{options.save_timeout:.0f}"

        if not options.attached:
            where = "" if announcement.elastic or not options.join else f" The progress is shown on {first}."
            print_message(f"Starting {format_count(me.processes, 'worker')} here.{where}")

        def start() -> LocalWorkerProcesses:
            return LocalWorkerProcesses(self._me.processes, flags, words, variables)

        if not announcement.elastic:
            return WorkerSupervisor(session, announcement, options, signals).run(start)
        if not options.join:
            bind = addresses.format_endpoints([endpoint])
            self._resources.enter_context(lighthouse.serve_lighthouse(bind, _HEARTBEAT_SECONDS))
        return ElasticSupervisor(session, announcement, options, signals, self._join_line).run(start)
