"""What every machine's launcher does: connect to the first machine, and run the local workers."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace

from hf_decentral.errors import DecentralizedError
from hf_decentral.launch import addresses, commands, settings
from hf_decentral.launch.cluster import nccl, rendezvous
from hf_decentral.launch.cluster.probe import ProbeServer
from hf_decentral.launch.cluster.session import LauncherSession, SilenceReporter
from hf_decentral.launch.cluster.store import serve_tcp_store
from hf_decentral.launch.credentials import reveal_secrets
from hf_decentral.launch.messages import LAUNCHER_ENDED, JoinRequest, MachineInfo, RunAnnouncement
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.output import format_count, print_message
from hf_decentral.launch.signals import StopSignalRecorder
from hf_decentral.launch.workers import environment
from hf_decentral.launch.workers.elastic import ElasticSupervisor
from hf_decentral.launch.workers.processes import LocalWorkerProcesses
from hf_decentral.launch.workers.supervisor import WorkerSupervisor, poll_until
from hf_decentral.utils.launched import RANDOM_SEED_VARIABLE, LaunchInfo, is_in_detached_run
from hf_decentral.utils.network import LOOPBACK, get_local_address_for_host

_SHUTDOWN_SECONDS = 3.0


class MachineLauncher:
    """One attempt of this machine to take part in a run."""

    def __init__(self, options: LaunchOptions, machine: MachineInfo, signals: StopSignalRecorder) -> None:
        self._options = options
        self._signals = signals
        self._me = replace(machine, id=secrets.token_hex(8))
        self._join_line = ""

    def _open_probe_server(self, store_port: int) -> ProbeServer:
        if not self._me.tunnelled:
            me = self._me
            preset = [me.nccl_address] if me.address and me.nccl_address else []
            return ProbeServer(me.id, me.address, *preset)
        from hf_decentral.sync.transport.forwarded_ports import open_forwarded  # imports torch

        def listen() -> tuple[ProbeServer, int]:
            server = ProbeServer(self._me.id, LOOPBACK)
            return server, server.port

        return open_forwarded(listen, LaunchInfo(tunnel_port=store_port, ssh_index=self._me.ssh_index))[0]

    @contextmanager
    def _open_session(self, address: str, port: int) -> Iterator[LauncherSession]:
        """Connect to the first machine's TCPStore and yield the session.

        While it is open, answer other machines' connection tests. On exit, tell them why this machine leaves.
        """
        with closing(self._open_probe_server(port)) as server:
            self._me = replace(self._me, probe_port=server.port)
            session = LauncherSession(address, port, self._me.id, self._options.key)
            reason = LAUNCHER_ENDED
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

    def _run_workers(self, session: LauncherSession, offer: RunAnnouncement) -> int:
        options = self._options
        machines = session.state.machines
        first = machines[offer.sender]
        given = machines[session.me]
        me = replace(self._me, rank=given.rank, address=given.address)
        endpoint = (LOOPBACK if me.tunnelled else first.address, offer.training_port)
        chosen = settings.combine_settings(offer.settings, me.program.settings)
        words = reveal_secrets(commands.make_worker_args(options, chosen))
        if offer.elastic:
            chosen |= commands.make_elastic_settings(endpoint, me.rank, offer.machines)
        info = environment.describe_launch(offer, me, session.state, session.port)
        variables = settings.make_settings_environment(chosen) | info.to_environment()
        variables |= environment.make_network_variables(me, [me] if offer.elastic else [*machines.values()])
        variables |= environment.make_default_variables(me)
        variables[RANDOM_SEED_VARIABLE] = offer.random_seed
        if offer.machines > 1 and offer.joins_by_nccl(me):
            variables |= environment.make_watchdog_variables(offer.silence_seconds + options.save_timeout)
        if not options.attached:
            where = "" if offer.elastic or not options.join else f" The progress is shown on {first}."
            if not options.ssh and not is_in_detached_run():
                print_message(f"Starting {format_count(me.processes, 'worker')} here.{where}")
            session.callbacks.append(SilenceReporter(session, offer))
        if not offer.elastic:
            ranks = environment.make_rank_variables(info.workers, me.rank, endpoint)
            supervisor = WorkerSupervisor(session, offer, options, self._signals)
            return supervisor.run(LocalWorkerProcesses(ranks, words, variables))
        with ExitStack() as store:

            def start() -> LocalWorkerProcesses:
                store.close()  # restarted workers must not find the addresses of the former ones
                listener = addresses.open_listener(LOOPBACK, 0)
                ranks = environment.make_rank_variables([me.processes], 0, listener.getsockname())
                store.enter_context(serve_tcp_store(listener, LOOPBACK))
                return LocalWorkerProcesses(ranks, words, variables)

            return ElasticSupervisor(session, offer, options, self._signals, self._join_line).run(start)


class JoiningLauncher(MachineLauncher):
    """The launcher of any machine but the first."""

    def run(self, endpoints: list[addresses.Endpoint], *, again: bool) -> int:
        """Join the first machine's run, train, and return the exit status."""
        options = self._options
        signals = self._signals
        endpoint = rendezvous.wait_for_first_machine(endpoints, options, signals, again=again)
        source = get_local_address_for_host(endpoint[0])
        address = LOOPBACK if self._me.tunnelled else addresses.choose_training_address(source)
        self._me = replace(
            self._me, address=address, rdma=nccl.is_rdma_address(self._me.nccl_address or address)
        )
        with self._open_session(*endpoint) as session:
            offer = rendezvous.wait_for_run_announcement(session, endpoint, signals)
            session.log.post(JoinRequest(self._me.id, self._me, endpoint[0]))
            if not options.attached:
                where = addresses.format_endpoints([endpoint])
                print_message(f"Joining the run of {format_count(offer.machines, 'machine')} at {where}.")
            check = rendezvous.wait_for_admission(session, offer, options, signals)
            rendezvous.wait_for_connection_tests(session, offer, check, options, signals)
            settings.check_settings(offer.settings)
            return self._run_workers(session, offer)
