"""Supervise the workers of an ``--elastic`` run, which survives lost machines, and restart failed ones."""

from __future__ import annotations

import signal
from collections.abc import Callable
from pathlib import Path

from hf_decentral.features.elastic.config import RUN_FINISHED_FILE, RUN_STARTED_FILE
from hf_decentral.launch.cluster.session import LauncherSession
from hf_decentral.launch.messages import (
    MachineDoneNotice,
    RunAnnouncement,
    StopSignalNotice,
    WorkerFailureNotice,
)
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.output import print_message
from hf_decentral.launch.signals import StopSignalRecorder
from hf_decentral.launch.ssh.target import DISCONNECTED
from hf_decentral.launch.workers.processes import LocalWorkerProcesses
from hf_decentral.launch.workers.rescue import format_resume_command
from hf_decentral.launch.workers.supervisor import (
    FAILED,
    STOP_SIGNALS,
    describe_failure,
    get_signal_from_exit_status,
    poll_until,
)

_SIBLING_SECONDS = 2.0  # the worker that has failed first may exit last


class FirstMachineLost(Exception):
    """Raised when the connection to the first (coordinating) machine is lost, after the local workers have
    saved. The launcher catches it and joins the run again.
    """


class ElasticSupervisor:
    """Runs this machine's workers in a fault-tolerant run, and restarts them after failures.

    A signal stops only this machine's workers; on the first machine it stops the whole run.

    Args:
        join_line: the command with which a lost machine rejoins; only the first machine prints it.
    """

    def __init__(
        self,
        session: LauncherSession,
        offer: RunAnnouncement,
        options: LaunchOptions,
        signals: StopSignalRecorder,
        join_line: str = "",
    ) -> None:
        self._session = session
        self._offer = offer
        self._options = options
        self._signals = signals
        self._state = session.state
        self._join_line = join_line
        self._is_first = session.me == offer.sender
        self._reported_failures = len(self._state.failures)
        self._reported_machines = {*self._state.machines}
        self._reported_gone = {*self._state.gone}
        self._is_permanent = self._has_started = False

    def run(self, start: Callable[[], LocalWorkerProcesses]) -> int:
        """Start the workers, restart them after failures, and return the launcher's exit status.

        Raises:
            FirstMachineLost: the first machine was lost.
        """
        if not self._options.attached:
            self._session.callbacks.append(self._report_machine_changes)
        status = FAILED
        limit = self._options.max_restarts
        for restart in range(limit + 1):
            if restart:
                print_message(f"Restarting this machine's workers ({restart} of {limit}).")
            workers = start()
            try:
                status = self._watch_workers(workers)
            finally:
                workers.kill()
            if status != FAILED or self._is_permanent or self._have_others_finished():
                break
        else:
            print_message("This machine's workers are not restarted again; see --max-restarts.")
        if not self._is_first:
            return status
        self._serve_lighthouse_until_others_leave(status)
        if status and self._has_started:
            line = format_resume_command("auto", 1, self._offer, self._options)
            print_message(f"A Trainer resumes from its latest checkpoint with:\n\n    {line}\n")
        return status

    def _get_stop_signal(self) -> int:
        stops = (s.signal for s in self._state.stops if s.sender == self._offer.sender)
        return self._signals.received or next((number for number in stops if number in STOP_SIGNALS), 0)

    def _should_kill_now(self) -> bool:
        if self._signals.kill_requested and self._is_first:
            self._session.log.post(StopSignalNotice(self._session.me, int(signal.SIGINT), True))
        return self._signals.kill_requested or any(stop.at_once for stop in self._state.stops)

    def _watch_workers(self, workers: LocalWorkerProcesses) -> int:
        session = self._session
        while not any(end.status for end in workers.poll()):
            if workers.have_ended() and not any(end.status for end in workers.poll()):
                session.log.post(MachineDoneNotice(session.me))
                return 0
            if number := self._get_stop_signal():
                return self._stop_workers(workers, number)
            if reason := session.get_disconnect_reason(self._offer.silence_seconds):
                print_message(f"The connection to the first machine was lost: {reason}.")
                status = self._stop_workers(workers, int(signal.SIGTERM))
                if self._signals.received:
                    return status
                if self._options.attached:
                    return DISCONNECTED  # the first machine dials again
                raise FirstMachineLost
            if self._have_others_finished():  # workers that wait to join then exit; saving ones do not
                Path(workers.folder, RUN_FINISHED_FILE).touch()
            self._has_started = self._has_started or Path(workers.folder, RUN_STARTED_FILE).exists()
            if self._is_first and not self._has_started and self._have_too_many_left():
                print_message("The run cannot start without the machines that have left.")
                session.log.post(StopSignalNotice(session.me, int(signal.SIGTERM), False))
                self._is_permanent = True
                return FAILED
            session.poll()
        if number := self._get_stop_signal() or max(map(get_signal_from_exit_status, workers.poll())):
            return self._stop_workers(workers, number)
        poll_until(session, workers.have_ended, _SIBLING_SECONDS)
        cause = min((end for end in workers.poll() if end.status), key=lambda end: end.is_consequence)
        failure = WorkerFailureNotice(session.me, cause.describe(), cause.get_output_excerpt())
        self._is_permanent = cause.is_permanent
        session.log.post(failure)
        if not self._options.attached:
            print_message(describe_failure(session, failure))
        return FAILED

    def _have_too_many_left(self) -> bool:
        """Return whether half of the machines have left a tunnelled run, which nobody can join by hand."""
        state = self._state
        left = state.machines.keys() & state.gone.keys() - state.lost - state.done
        return state.machines[self._session.me].tunnelled and 2 * len(left) >= self._offer.machines

    def _have_others_finished(self) -> bool:
        return self._state.has_majority_finished() or 0 < len(self._state.done) == self._offer.machines - 1

    def _stop_workers(self, workers: LocalWorkerProcesses, signum: int) -> int:
        if self._is_first and self._signals.received:
            self._session.log.post(StopSignalNotice(self._session.me, signum, False))
        workers.send_signal(signum)
        if not self._options.attached:
            print_message("\nWaiting for this machine's workers to save. A second Ctrl-C kills them.")
        seconds = self._options.save_timeout
        poll_until(self._session, lambda: workers.have_ended() or self._should_kill_now(), seconds)
        if not workers.have_ended():
            print_message("The workers were killed before they had saved; see --save-timeout.")
        return 128 + signum

    def _serve_lighthouse_until_others_leave(self, status: int) -> None:
        """Keep the first machine's torchft lighthouse (coordination server) running until the other machines
        have left.
        """
        session = self._session
        stopping = bool(self._signals.received)
        if status and not stopping and len(self._state.list_present_machines()) > 1:
            print_message("This launcher stays while the other machines train. Ctrl-C stops them.")
        # The slot of the first machine cannot be taken, and the second of two never trains alone.
        hopeless = status != 0 and self._offer.machines == 2
        while len(self._state.list_present_machines()) > 1 and not self._should_kill_now():
            if (self._signals.received or hopeless) and not self._state.stops:
                number = self._signals.received or int(signal.SIGTERM)
                session.log.post(StopSignalNotice(session.me, number, False))
                poll_until(session, lambda: self._state.stops, 5.0)
            session.poll()

    def _report_machine_changes(self) -> None:
        """Print the failures, joins and departures of other machines since the last call."""
        state = self._state
        me = self._session.me
        for failure in state.failures[self._reported_failures :]:
            if failure.sender != me:
                print_message(describe_failure(self._session, failure))
        self._reported_failures = len(state.failures)
        for key in state.machines.keys() - self._reported_machines:
            print_message(f"Machine {state.machines[key]} has connected, and starts its workers.")
        for key in state.gone.keys() & state.machines.keys() - self._reported_gone - state.done - {me}:
            if state.stops:
                break
            print_message(f"Machine {state.machines[key]} is gone: {state.gone[key]}.")
            if self._join_line and not (state.machines[key].ssh_index and key in state.lost):
                print_message(
                    f"To bring it back, or another in its place, run there:\n\n    {self._join_line}\n"
                )
        self._reported_machines = {*state.machines}
        self._reported_gone = {*state.gone}
