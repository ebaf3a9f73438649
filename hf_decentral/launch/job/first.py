"""Run the first machine's launcher: open the ports, start the ``--ssh`` machines, and admit the others."""

from __future__ import annotations

import socket
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import ExitStack, closing
from dataclasses import replace

from hf_decentral.errors import DecentralizedError, LaunchError
from hf_decentral.features.elastic import lighthouse
from hf_decentral.launch import addresses, commands
from hf_decentral.launch.cluster import rendezvous, route
from hf_decentral.launch.cluster.admission import MachineAdmitter
from hf_decentral.launch.cluster.bandwidth import BandwidthTest
from hf_decentral.launch.cluster.join_key import choose_key
from hf_decentral.launch.cluster.remotes import OutputRelay, RemoteLauncher, Standby
from hf_decentral.launch.cluster.session import LauncherSession
from hf_decentral.launch.cluster.store import serve_tcp_store
from hf_decentral.launch.cluster.tunnel import Tunnel
from hf_decentral.launch.job.joining import MachineLauncher
from hf_decentral.launch.messages import MachineInfo, RunAnnouncement
from hf_decentral.launch.options import JOIN_SECONDS, LaunchOptions
from hf_decentral.launch.output import format_count, print_message, print_progress
from hf_decentral.launch.settings import add_hash_seed, stays_on_one_connection
from hf_decentral.launch.signals import StopSignalRecorder
from hf_decentral.launch.ssh.master import SharedLogins
from hf_decentral.launch.ssh.target import SshTarget
from hf_decentral.launch.sync.upload.setup import describe_what_is_missing
from hf_decentral.launch.workers.random_seed import choose_random_seed
from hf_decentral.utils.network import COMM_TIMEOUT, LIGHTHOUSE_COMM_TIMEOUT, LOOPBACK

_LEAST_SILENCE_SECONDS = 3.0
_OFFER_SECONDS = 30.0


class FirstLauncher(MachineLauncher):
    """The launcher of the first machine, which serves the stores and decides who takes part.

    Args:
        standbys: a process on each machine of ``--ssh``.
    """

    def __init__(
        self,
        options: LaunchOptions,
        machine: MachineInfo,
        signals: StopSignalRecorder,
        logins: SharedLogins,
        standbys: Sequence[Standby],
    ) -> None:
        super().__init__(replace(options, key=choose_key(options)), machine, signals)
        if options.num_machines == 1:
            self._me = replace(self._me, address=LOOPBACK)
        elif options.address:  # otherwise it is chosen by where the others join
            self._me = replace(self._me, address=addresses.choose_training_address(options.address))
        self._logins = logins
        self._standbys = standbys
        self._relay = OutputRelay()
        self._settings = add_hash_seed(machine.program.settings)
        if options.elastic and options.join_timeout != JOIN_SECONDS:
            self._settings.setdefault("join_timeout", f"{options.join_timeout:.12g}")
        default = LIGHTHOUSE_COMM_TIMEOUT if options.elastic else COMM_TIMEOUT
        self._silence = max(float(self._settings.get("comm_timeout", default)), _LEAST_SILENCE_SECONDS)
        self._addresses = [options.address] if options.address else addresses.list_reachable_addresses()
        self._remotes: dict[int, RemoteLauncher] = {}
        self._tunnel: Tunnel | None = None
        self._resources = ExitStack()

    def run(self, reason_to_tunnel: Future[str]) -> tuple[int, dict[int, str]]:
        """Wait for the other machines, and train.

        Returns:
            The exit status, and why not to ask a machine of ``--ssh`` for its files, by position.
        """
        try:
            with self._resources:
                return self._train(reason_to_tunnel)
        except DecentralizedError as error:
            if any(remote.may_lack_something for remote in self._remotes.values()):
                targets = [remote.target for remote in self._remotes.values()]
                with self._signals.exit_at_once():
                    missing = describe_what_is_missing(self._options, self._me.program, targets)
                error.args = (f"{error}\n{missing}".rstrip(),)
            raise

    def _train(self, reason_to_tunnel: Future[str]) -> tuple[int, dict[int, str]]:
        options = self._options
        resources = self._resources
        with self._signals.exit_at_once():
            targets = self._choose_route(reason_to_tunnel)
            listener, training = map(resources.enter_context, self._open_listeners())
        local = LOOPBACK if self._tunnel else options.address or LOOPBACK
        port = listener.getsockname()[1]
        self._invite_machines(targets, port)
        resources.enter_context(serve_tcp_store(listener, local))
        if self._tunnel:
            self._tunnel.serve(port)
        terms = (options.num_machines, options.elastic, self._settings, options.allow_different)
        seed = choose_random_seed(options, self._settings)
        offer = RunAnnouncement(self._me.id, *terms, training.getsockname()[1], self._silence, seed)
        with self._open_session(local, port) as session:
            self._admit_machines(session, offer)
            self._serve_workers(training, session.state.machines[session.me].address)
            for remote in self._remotes.values():
                remote.watch(session, redial=options.elastic)
            if options.elastic:  # such a run goes on after a failure
                session.callbacks.append(lambda: self._offer_setup_after_failures(session))
            status = self._run_workers(session, offer)
            self._offer_setup_after_failures(session)
            for remote in self._remotes.values():
                remote.stop_watching()
        if self._signals.kill_requested:
            return status, dict.fromkeys(self._remotes, "a second Ctrl-C has ended the launcher")
        return status, {index: "it was lost" for index, own in self._remotes.items() if own.was_lost(session)}

    def _choose_route(self, reason_to_tunnel: Future[str]) -> list[SshTarget]:
        """Open the tunnel if the run needs it, and return the machines of ``--ssh``."""
        direct = [replace(standby.target, silence_seconds=self._silence) for standby in self._standbys]
        if direct:
            print_progress(f"Starting {', '.join(map(str, direct))} through ssh")
        if not (reason := reason_to_tunnel.result()):
            return direct
        tunnelled = [replace(target, role=replace(target.role, tunnelled=True)) for target in direct]
        tunnel = self._resources.enter_context(closing(Tunnel(self._logins)))
        try:
            tunnel.connect(tunnelled)
        except LaunchError as error:
            if reason != route.PUBLIC:
                raise
            error.args = (
                f"{error}\nThe tunnel is needed, since {reason}. With --no-tunnel they train without it, "
                "and anybody on that network can read or change the weights.",
            )
            raise
        print_message(f"All traffic goes through ssh, since {reason}.")
        self._tunnel = tunnel
        self._addresses = [LOOPBACK]
        self._me = replace(self._me, tunnelled=True, address=LOOPBACK)
        return tunnelled

    def _open_listeners(self) -> tuple[socket.socket, socket.socket]:
        """Return the sockets at which the launchers meet, and the workers."""
        options = self._options
        if self._tunnel:
            return self._tunnel.open_listener(options.port or 0), self._tunnel.open_listener()
        launchers = addresses.open_listener(options.address or self._me.address, options.listen_port)
        return launchers, addresses.open_listener(self._me.address, 0)

    def _invite_machines(self, targets: Sequence[SshTarget], port: int) -> None:
        options = self._options
        endpoints = addresses.format_endpoints([(address, port) for address in self._addresses])
        words = ["--join", endpoints, "--key", options.key, *commands.make_peer_args(options, self._settings)]
        if not self._tunnel:
            self._join_line = commands.format_shell_command(["hf-decentral", "launch", *words])
        if missing := options.num_machines - 1 - len(targets):
            where = "it" if missing == 1 else "each"
            print_message(f"Waiting for {format_count(missing, 'more machine')}. Run this on {where}:")
            print_message(f"\n    {self._join_line}\n")
        self._resources.callback(self._relay.close)
        for target, standby in zip(targets, self._standbys, strict=True):
            with self._signals.exit_at_once():  # its login may still take long
                remote = RemoteLauncher(target, words, self._tunnel, self._logins, standby, self._relay)
            self._remotes[target.role.index] = remote
            self._resources.callback(remote.close)

    def _admit_machines(self, session: LauncherSession, offer: RunAnnouncement) -> None:
        def report_refusal(machine: MachineInfo, error: DecentralizedError) -> None:
            if machine.ssh_index in self._remotes and not session.state.checks:
                self._remotes[machine.ssh_index].may_lack_something = True
                raise error  # nobody would start it again
            print_message(f"Refused a machine, which may join again. {type(error).__name__}: {error}")

        connections = self._choose_connections(offer)
        session.bandwidth_test = BandwidthTest(offer.machines - 1, connections, self._tunnel, self._me.cores)
        session.log.post(offer)
        exits = [remote.raise_if_exited for remote in self._remotes.values()]
        admitter = MachineAdmitter(session, offer, self._me, report_refusal, self._options.no_tunnel)
        session.callbacks += [admitter, *exits]
        check = rendezvous.wait_for_admission(session, offer, self._options, self._signals)
        session.callbacks = [callback for callback in session.callbacks if callback not in exits]
        rendezvous.wait_for_connection_tests(session, offer, check, self._options, self._signals)

    def _choose_connections(self, offer: RunAnnouncement) -> int | None:
        """Return the number of connections to each machine, or None if the link's test is to choose it."""
        if offer.joins_by_nccl(self._me):  # which opens its own
            return 1
        is_chosen = self._options.connections or offer.elastic
        if self._tunnel and not is_chosen and stays_on_one_connection(self._settings, self._me.program):
            print_message("All-Reduce in plain or bf16 uses one connection; --connections N opens more.")
            return 1
        return self._options.connections

    def _serve_workers(self, listener: socket.socket, address: str) -> None:
        """Start the server at which the workers of all machines meet, only at the address that they use."""
        held_address, port = listener.getsockname()[:2]
        # A closed port stays taken while another thread starts ssh, so the socket is kept where it can be.
        if held_address == address and not self._options.elastic:
            self._resources.enter_context(serve_tcp_store(listener, address))
            return
        listener.close()  # it has kept the port free until the address was known
        if self._options.elastic:
            bind = addresses.format_endpoints([(address, port)])
            server = lighthouse.serve_lighthouse(bind, lighthouse.SLOW_LINK_HEARTBEAT_TIMEOUT)
            self._resources.enter_context(server)
        else:
            self._resources.enter_context(serve_tcp_store(addresses.open_listener(address, port), address))

    def _offer_setup_after_failures(self, session: LauncherSession) -> None:
        """Say once what a machine with a failed worker lacks. A thread asks it, as the run may continue."""

        def offer(target: SshTarget) -> None:
            if missing := describe_what_is_missing(self._options, self._me.program, [target]):
                print_message(missing)

        for failure in session.state.failures:
            remote = self._remotes.get(session.state.machines[failure.sender].ssh_index)
            if remote and not remote.may_lack_something:
                remote.may_lack_something = True
                thread = threading.Thread(target=offer, args=(remote.target,), daemon=True)
                thread.start()
                self._resources.callback(thread.join, _OFFER_SECONDS)
