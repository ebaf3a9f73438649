"""Watch the workers of a run that needs all its machines, and end them together."""

from __future__ import annotations

import math
import re
import signal
import time
from collections.abc import Callable
from textwrap import indent

from hf_decentral.launch.cluster.session import LauncherSession
from hf_decentral.launch.messages import (
    LAUNCHER_ENDED,
    SSH_ENDED,
    MachineDoneNotice,
    RunAnnouncement,
    StopSignalNotice,
    WorkerFailureNotice,
    WorkerSuccessNotice,
)
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.output import escape_control_characters, print_message
from hf_decentral.launch.remote.launch_folder import find_current_run
from hf_decentral.launch.signals import StopSignalRecorder
from hf_decentral.launch.workers.processes import LocalWorkerProcesses, ProcessExitInfo
from hf_decentral.launch.workers.rescue import LocalRescue, describe_checkpoints, format_resume_command

FAILED = 1
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
_CAUSE_SECONDS = 3.0  # a worker that raises closes its connections some time before it exits
_TERMINATE_SECONDS = 2.0
_QUIET_SECONDS = 5.0  # a longer wait for a save is announced
_STOPPING_SILENCE_SECONDS = 15.0  # a run that is ending does not wait for comm_timeout
_EARLY_SECONDS = 30.0  # a worker that has exited this long before the others may be keeping them waiting
# The start of a traceback, or of the end of one, up to the exception's own lines.
_FRAMES = re.compile(r"\A(.*Traceback \(most recent call last\):\n)?( .*\n)*  File .*\n( .*\n)*")


def find_root_failure(failures: list[WorkerFailureNotice]) -> WorkerFailureNotice | None:
    """Return the first worker failure that is not just a connection error caused by another failure,
    or None.
    """
    return next((failure for failure in failures if not failure.is_consequence), None)


def describe_failure(session: LauncherSession, failure: WorkerFailureNotice) -> str:
    """Return which worker failed where, and its last output, without the frames if this terminal has them."""
    where = session.state.machines[failure.sender]
    text = failure.output
    if failure.sender == session.me or (where.ssh_index and session.state.machines[session.me].rank == 0):
        text = _FRAMES.sub("", text)
    output = indent(f":\n{text}", "    ").lstrip() if text else "."
    return escape_control_characters(f"On {where}, {failure.ending}{output}")


def poll_until(session: LauncherSession, condition: Callable[[], object], seconds: float) -> None:
    """Poll the session until ``condition()`` is true or ``seconds`` have passed."""
    deadline = time.monotonic() + seconds
    while not condition() and time.monotonic() < deadline:
        session.poll()


def get_signal_from_exit_status(exit_info: ProcessExitInfo) -> int:
    """Return the stop signal encoded in a worker's exit status (128 + signal number), or 0 if none."""
    return exit_info.status - 128 if exit_info.status - 128 in STOP_SIGNALS else 0


class WorkerSupervisor:
    """Runs this machine's workers until all machines are done, a signal stops them, or one fails."""

    def __init__(
        self,
        session: LauncherSession,
        offer: RunAnnouncement,
        options: LaunchOptions,
        signals: StopSignalRecorder,
    ) -> None:
        self._session = session
        self._offer = offer
        self._options = options
        self._signals = signals
        self._state = session.state
        self._own: list[WorkerFailureNotice] = []
        self._stop: StopSignalNotice | None = None
        self._deadline = math.inf
        self._seen = 0
        self._done = False
        self._remind_at: float | None = None

    def run(self, workers: LocalWorkerProcesses) -> int:
        """Watch newly started workers until the run ends, and return the launcher's exit status."""
        self._rescue = LocalRescue(workers.folder, workers.kill, self._session.me)
        workers.name_successor(str(self._options.save_timeout))
        try:
            status, verdict = self._watch_workers(workers)
        finally:
            self._rescue.kill_workers_and_commit()
        if verdict and not (self._options.attached and not self._session.log.broken):
            print_message(verdict)
        return status

    def _watch_workers(self, workers: LocalWorkerProcesses) -> tuple[int, str]:
        state = self._state
        while True:
            self._session.poll()
            self._forward_stop_signals(workers)
            self._announce_worker_exits(workers)
            self._warn_of_early_exit()
            if self._stop and state.done >= state.machines.keys():
                return 128 + self._stop.signal, self._finish_stopped_run(workers, self._stop)
            if state.done >= state.machines.keys():
                return 0, "The run has finished on all machines."
            if self._signals.kill_requested:
                self._session.log.post(StopSignalNotice(self._session.me, int(signal.SIGINT), True))
            if self._signals.kill_requested or any(other.at_once for other in state.stops):
                return 128 + signal.SIGINT, "Stopped at once by a second Ctrl-C. Earlier checkpoints remain."
            if time.monotonic() > self._deadline:
                seconds = self._options.save_timeout
                return FAILED, f"The workers were killed {seconds:g} s after the signal; see --save-timeout."
            if state.failures or self._own or self._describe_lost_machine():
                return FAILED, self._abort_run(workers)

    def _finish_stopped_run(self, workers: LocalWorkerProcesses, stop: StopSignalNotice) -> str:
        """Name the checkpoint that the workers have saved after a signal, and return how to resume."""
        verdict = f"The run was stopped by {signal.Signals(stop.signal).name}."
        # Python turns SIGINT into an exception, for which hf_decentral.run prints the same warning.
        handled = [get_signal_from_exit_status(end) or not end.status for end in workers.poll()]
        if not any(handled):
            verdict += " The script did not handle the signal: expect no new checkpoint."
        run = find_current_run()
        if run and all(handled):  # the stop has cut no file short
            run.mark_saved()
        saved = self._rescue.kill_workers_and_commit()
        if saved.path and saved.call and not self._options.join:
            line = format_resume_command(saved.path, saved.call, self._offer, self._options)
            verdict += f" To resume:\n\n    {line}\n"
        return verdict

    def _forward_stop_signals(self, workers: LocalWorkerProcesses) -> None:
        if self._stop:
            return
        # A scheduler may signal the workers themselves.
        number = self._signals.received or max(map(get_signal_from_exit_status, workers.poll()), default=0)
        stops = [stop for stop in self._state.stops if stop.signal in STOP_SIGNALS]
        if number and not stops:
            stops = [StopSignalNotice(self._session.me, number, False)]
            self._session.log.post(stops[0])
        if stops:
            self._stop = stops[0]
            self._deadline = time.monotonic() + self._options.save_timeout
            workers.send_signal(self._stop.signal)
            name = signal.Signals(self._stop.signal).name
            where = self._state.machines[self._stop.sender]
            if not self._options.attached:
                print_message(
                    f"\n{name} on {where}: waiting for the workers to save. A second Ctrl-C kills them."
                )

    def _announce_worker_exits(self, workers: LocalWorkerProcesses) -> None:
        ended = workers.have_ended()
        exits = workers.poll()
        for end in exits[self._seen :]:
            by_signal = get_signal_from_exit_status(end) or -end.status in STOP_SIGNALS or end.is_consequence
            if end.status and not (self._stop and by_signal):
                kind = end.is_consequence, self._rescue.has_training_ended()
                failure = WorkerFailureNotice(
                    self._session.me, end.describe(), end.get_output_excerpt(), *kind
                )
                self._own.append(failure)
                self._session.log.post(failure)
            elif not end.status:
                self._session.log.post(WorkerSuccessNotice(self._session.me, end.describe()))
        self._seen = len(exits)
        if ended and not self._own and not self._done:
            self._done = True
            self._session.log.post(MachineDoneNotice(self._session.me))

    def _describe_first_clean_exit(self) -> str:
        first = self._state.successes[0]
        return escape_control_characters(f"On {self._state.machines[first.sender]}, {first.ending}")

    def _warn_of_early_exit(self) -> None:
        """Warn once if a worker has exited long before the others.

        The others may be blocked in a collective, where torch waits silently for 30 minutes.
        """
        if not self._state.successes or self._stop or self._options.attached:
            return
        self._remind_at = self._remind_at or time.monotonic() + _EARLY_SECONDS
        if time.monotonic() > self._remind_at:
            self._remind_at = math.inf
            print_message(
                f"{self._describe_first_clean_exit()}, and others still run. "
                "If they wait for it, press Ctrl-C."
            )

    def _find_lost_machines(self, patience: float) -> dict[str, str]:
        """Return the reason for each machine that is gone, or has been silent for ``patience`` seconds."""
        state = self._state
        session = self._session
        log = self._session.log
        if reason := session.get_disconnect_reason(min(patience, self._offer.silence_seconds)):
            return {self._offer.sender: reason}
        silent = [key for key in log.watched if log.seconds_since_heartbeat(key) > patience]
        lost = dict.fromkeys(silent, f"it has not answered for {patience:g} s") | state.gone
        running = state.machines.keys() - {session.me, *state.done}
        return {key: why for key, why in lost.items() if key in running}

    def _describe_lost_machine(self) -> str:
        can_stop_alone = self._stop and self._rescue.is_pending()
        lost = self._find_lost_machines(_STOPPING_SILENCE_SECONDS if can_stop_alone else math.inf)
        return next(
            (f"Machine {self._state.machines[key]} was lost: {why}." for key, why in lost.items()), ""
        )

    def _abort_run(self, workers: LocalWorkerProcesses) -> str:
        """Stop this machine's workers after a failure, and return a message with its most likely cause."""
        state = self._state
        session = self._session

        def cause_is_known() -> bool:
            self._announce_worker_exits(workers)
            return bool(
                find_root_failure(state.failures)
                or self._describe_lost_machine()
                or self._signals.kill_requested
            )

        is_trained = self._rescue.has_training_ended() or any(f.is_after_training for f in state.failures)
        is_first = session.me == self._offer.sender
        if is_trained and is_first:
            self._let_script_finish(workers)
        self._rescue.request()
        poll_until(session, cause_is_known, _CAUSE_SECONDS)
        failures = state.failures or self._own
        cause = find_root_failure(failures)
        loss = self._describe_lost_machine()
        # A launcher that was killed takes its workers along, long before its silence reaches the limit.
        verdict = describe_failure(session, cause or failures[0]) if cause or not loss else loss
        # No longer timeout would have prevented these two.
        has_ended = {LAUNCHER_ENDED, SSH_ENDED}.intersection(self._find_lost_machines(math.inf).values())
        if state.successes and not cause and not loss:
            verdict += f"\n{self._describe_first_clean_exit()} while the others still needed it."
        elif not cause and not self._stop and not has_ended:
            verdict += "\nTo wait longer for a silent machine, give --set comm_timeout=SECONDS."
        if cause and cause.is_after_training and cause.sender != self._offer.sender:
            verdict += "\nOnly the first machine has the files that rank 0 alone saves."
        outcome = self._save_and_end_workers(workers)
        if is_trained and (self._done if is_first else self._offer.sender in state.done) and not state.stops:
            outcome = "The script has finished on the first machine."
        return f"\nThe run has failed. {verdict}\n{outcome}"

    def _let_script_finish(self, workers: LocalWorkerProcesses) -> None:
        """Wait for what follows the training, such as saving or merging the model, unless it fails here."""

        def is_over() -> bool:
            self._announce_worker_exits(workers)
            return bool(workers.have_ended() or find_root_failure(self._own) or self._signals.received)

        if not is_over():
            print_message("Another machine has failed after train(). This one continues; Ctrl-C ends it.")
            poll_until(self._session, is_over, math.inf)

    def _save_and_end_workers(self, workers: LocalWorkerProcesses) -> str:
        """Wait for the last complete step to be saved, end the workers, and return how to resume."""
        state = self._state
        session = self._session
        rescue = self._rescue
        deadline = time.monotonic() + self._options.save_timeout

        def wait_while(is_saving: Callable[[], bool], where: str) -> None:
            def is_over() -> bool:
                return not is_saving() or self._signals.kill_requested or time.monotonic() > deadline

            poll_until(session, is_over, _QUIET_SECONDS)
            if not is_over() and not self._options.attached:
                print_message(
                    f"\nThe run cannot continue. Waiting for {where} to save; Ctrl-C twice gives up."
                )
            poll_until(session, is_over, math.inf)

        def are_others_saving() -> bool:
            awaited = state.machines.keys() - {session.me, *state.gone, *state.checkpoints}
            return bool(awaited - self._find_lost_machines(_STOPPING_SILENCE_SECONDS).keys()) and not (
                session.get_disconnect_reason(min(self._offer.silence_seconds, _STOPPING_SILENCE_SECONDS))
            )

        wait_while(rescue.is_pending, "the workers")
        workers.send_signal(signal.SIGTERM)
        poll_until(session, workers.have_ended, _TERMINATE_SECONDS)
        session.log.post(own := rescue.kill_workers_and_commit())
        wait_while(are_others_saving, "the other machines")
        notices = {session.me: own} | state.checkpoints
        return describe_checkpoints(notices, state.machines, self._offer, self._options)
