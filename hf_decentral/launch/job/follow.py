"""Show a detached run's output, pass on Ctrl-C, and download its checkpoints and results."""

from __future__ import annotations

import codecs
import signal
import sys
import threading
import time
from contextlib import suppress

from hf_decentral.errors import LaunchError
from hf_decentral.launch.commands import format_shell_command
from hf_decentral.launch.job.collect import Collector, Problems
from hf_decentral.launch.job.peers import remove_key
from hf_decentral.launch.options import JOIN_SECONDS
from hf_decentral.launch.output import escape_control_characters, print_message, write_to_log
from hf_decentral.launch.remote.agent.records import PREPARING
from hf_decentral.launch.remote.agent.runs import RunStatus
from hf_decentral.launch.remote.launch_folder import LaunchFolder
from hf_decentral.launch.remote.machine import MachineGroup, RemoteMachine
from hf_decentral.launch.signals import StopSignalRecorder
from hf_decentral.launch.ssh.target import REDIAL_SECONDS, KeyRefusedError
from hf_decentral.launch.workers.rescue import HOME_COMMAND, make_resume_variables
from hf_decentral.launch.workers.supervisor import FAILED

_DOWNLOAD_SECONDS = 10.0
_BETWEEN_INTERRUPTS = 0.5  # or the launcher would take the second for a duplicate


class OutputReader:
    """Copies what a detached run prints to standard output, piece by piece."""

    def __init__(self, run: LaunchFolder) -> None:
        self._id = run.id
        self._line = run.launch.line or HOME_COMMAND
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self.offset = 0
        self.is_pipe_closed = False

    def show_more(self, machine: RemoteMachine) -> RunStatus:
        """Show the next piece, after a short wait if there is none; return the status from before it."""
        status, output = machine.read_output(self._id, self.offset)
        self.show(output)
        return status

    def show(self, output: bytes) -> None:
        """Show a piece, without the control characters that a remote machine may send."""
        self.offset += len(output)
        lines = self._decoder.decode(output).split("\r")  # progress bars redraw their line
        text = "\r".join(map(escape_control_characters, lines)).replace(HOME_COMMAND, self._line)
        write_to_log(text)
        try:
            sys.stdout.write(text)
            sys.stdout.flush()
        except (OSError, UnicodeError) as error:  # the downloads must go on
            self.is_pipe_closed = isinstance(error, BrokenPipeError)


class RunFollower:
    """Follows one run to its end, across lost connections.

    Args:
        patience: how many seconds to dial after a lost connection.
    """

    def __init__(self, group: MachineGroup, run: LaunchFolder, patience: float = JOIN_SECONDS) -> None:
        self._group = group
        self._run = run
        self._patience = patience
        self._reader = OutputReader(run)
        self._collector = Collector(run, run.launch.max_copy_mb)
        self._interrupts: list[float] = []  # the times at which they were passed on
        self._is_stopping = False
        self._has_ended = threading.Event()
        self._is_downloading = threading.Lock()

    def stop_run(self) -> None:
        """Have the run save and stop, and skip what it has printed so far."""
        first = self._group.first
        while (status := first.read_run(self._run.id)) and status.state == PREPARING:
            time.sleep(_BETWEEN_INTERRUPTS)
        self._reader.offset = status.output_bytes if status else 0
        first.signal_run(self._run.id, signal.SIGTERM)  # unlike Ctrl-C, a second one does not kill the save
        self._is_stopping = True

    def follow(self, until_training: bool = False) -> tuple[int, Problems] | None:
        """Return the run's exit status once it is collected; or None once it trains, if that is enough."""
        if not until_training:
            threading.Thread(target=self._download_while_running, daemon=True).start()
        try:
            with StopSignalRecorder() as signals:
                while True:
                    try:
                        status = self._show_output(signals, until_training)
                        with signals.exit_at_once():
                            return None if status.is_active else self._collect(status)
                    except LaunchError as error:
                        if self._group.first.is_connected:
                            raise
                        if not self._interrupts:  # Ctrl-C has not reached the run, and cannot now
                            signals.exit_if_signal_received()
                        with signals.exit_at_once():
                            self._reconnect(error)
        except SystemExit:
            print_message(f"\n{self._describe_return()}")
            raise
        finally:
            self._has_ended.set()

    def _show_output(self, signals: StopSignalRecorder, until_training: bool) -> RunStatus:
        while True:
            status = self._reader.show_more(self._group.first)
            is_enough = until_training and status.progress.step and not signals.received
            if self._reader.offset >= status.output_bytes and (is_enough or not status.is_active):
                return status
            self._pass_on_signals(signals)

    def _pass_on_signals(self, signals: StopSignalRecorder) -> None:
        # A closed terminal or a shutdown here is not meant for the run.
        if signals.received != signal.SIGINT or self._is_stopping:
            signals.exit_if_signal_received()
        elif len(self._interrupts) < 1 + signals.kill_requested and all(
            time.monotonic() - earlier > _BETWEEN_INTERRUPTS for earlier in self._interrupts
        ):
            self._group.first.signal_run(self._run.id, signal.SIGINT)
            self._interrupts.append(time.monotonic())

    def _reconnect(self, error: LaunchError) -> None:
        name = str(self._group.first)
        print_message(f"\nThe connection to {name} was lost, which does not stop the run. Reconnecting.")
        deadline = time.monotonic() + self._patience
        while time.monotonic() < deadline and not isinstance(error, KeyRefusedError):
            try:
                self._group.reconnect()
                self._group.first.read_run(self._run.id)
                print_message(f"{name} answers again.")
                return
            except LaunchError as latest:
                error = latest
            time.sleep(REDIAL_SECONDS)
        error.args = (f"{error}\n{self._describe_return()}",)
        raise error

    def _describe_return(self) -> str:
        state = "Results are still" if self._has_ended.is_set() else "The run continues"
        text = f"{state} on {self._group.first}: keep renting it."
        text += f" Return with `hf-decentral attach {self._run.id}`."
        if resume := self._format_resume_command():
            text += f" If that machine is gone, name another in --ssh and resume with:{resume}"
        return text

    def _format_resume_command(self) -> str:
        if not (checkpoint := self._run.read_checkpoint()):
            return ""
        variables = format_shell_command([], make_resume_variables(checkpoint, 1))
        return escape_control_characters(f"\n\n    {variables}{self._run.launch.line or HOME_COMMAND}\n")

    def _download_while_running(self) -> None:
        """Download checkpoints and TensorBoard's files, through connections that do not delay the output."""
        machines: list[RemoteMachine] = []
        last_problems: set[str] = set()
        reported: set[str] = set()
        while not self._has_ended.wait(_DOWNLOAD_SECONDS):
            with self._is_downloading, suppress(LaunchError):
                if self._has_ended.is_set() or not self._group.is_first_connected:
                    continue
                if [machine.target for machine in machines] != self._group.logins.targets:
                    _close_all(machines)
                    machines = [RemoteMachine(target) for target in self._group.logins.targets]
                found = self._collector.collect(machines, has_ended=False)
                problems = {f"{machines[position - 1]}: {problem}" for position, problem in found.items()}
                # Only at the second time in a row, since the run may delete a checkpoint during its download.
                for problem in (problems & last_problems) - reported:
                    print_message(f"\nWarning: checkpoints are not being fetched from {problem}.")
                reported = problems & last_problems
                last_problems = problems
        _close_all(machines)

    def _collect(self, status: RunStatus) -> tuple[int, Problems]:
        """Download the results of the ended run, and remove its key.

        Raises:
            LaunchError: the first machine's results are not all here. The run then stays open.
        """
        self._has_ended.set()
        first = self._group.first
        if status.exit_status is None:
            print_message(f"The launcher on {first} has ended without a status, as after a restart.")
        elif (self._interrupts or self._is_stopping) and not status.output_bytes:
            print_message("The run was stopped before it had begun to train.")
        with self._is_downloading:
            problems = self._collector.collect(self._group.machines, has_ended=True)
        if problem := problems.get(first.target.role.index):
            raise LaunchError(
                f"not all results could be fetched from {first} ({problem})",
                "it is not safe yet to stop renting it",
                "remove the cause and repeat this command, which fetches the rest",
            )
        remove_key(self._group.machines, status.record.key)
        if status.exit_status is None and (resume := self._format_resume_command()):
            print_message(f"To resume:{resume}")
        return FAILED if status.exit_status is None else status.exit_status, problems


def _close_all(machines: list[RemoteMachine]) -> None:
    for machine in machines:
        machine.close()
