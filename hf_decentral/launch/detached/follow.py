"""Show a detached run's output, pass on Ctrl-C, and fetch its checkpoints and results."""

from __future__ import annotations

import base64
import codecs
import os
import signal
import sys
import threading
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

from hf_decentral.errors import LaunchError
from hf_decentral.launch.detached.peers import remove_key
from hf_decentral.launch.detached.run import RunConnection
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.output import escape_control_characters, get_first_line, print_message, write_to_log
from hf_decentral.launch.record import LaunchRecord
from hf_decentral.launch.rescue import HOME_COMMAND, format_own_command, make_resume_variables
from hf_decentral.launch.results.ending import fetch_from, get_side_folder, print_verdict
from hf_decentral.launch.results.fetching import ResultFetcher
from hf_decentral.launch.results.listing import Search
from hf_decentral.launch.results.outputs import OutputFolders
from hf_decentral.launch.results.placement import Placement
from hf_decentral.launch.setup.connection import SetupConnection
from hf_decentral.launch.setup.remote.runs import close_run, interrupt_run, read_run
from hf_decentral.launch.signals import StopSignalRecorder
from hf_decentral.launch.ssh import KEY_REFUSED, REDIAL_SECONDS, SshTarget
from hf_decentral.launch.supervisor import FAILED

_CHECKPOINT_SECONDS = 10.0
_BETWEEN_INTERRUPTS = 0.5  # or the launcher would take the second for a duplicate


class RunFollower:
    """Follows one run to its end, across lost connections.

    Args:
        state: what :func:`read_run` has returned for it.

    Attributes:
        is_all_here: whether all its results were fetched.
    """

    def __init__(
        self, options: LaunchOptions, run: RunConnection, record: LaunchRecord, state: dict[str, Any]
    ) -> None:
        self._options, self._run, self._record = options, run, record
        self._first, self._fetcher = run.targets[0], ResultFetcher(record)
        self._offset, self._decoder = 0, codecs.getincrementaldecoder("utf-8")("replace")
        self._interrupts: list[float] = []  # the times at which they were passed on
        self._has_ended, self._is_fetching = threading.Event(), threading.Lock()
        self._outputs = OutputFolders([options.output_dir])
        self._take_state(state)
        self.is_all_here = False

    def follow(self) -> int:
        """Return the run's exit status once it has ended and its results are fetched."""
        threading.Thread(target=self._fetch_checkpoints, daemon=True).start()
        try:
            with StopSignalRecorder() as signals:
                while True:
                    try:
                        self._show_output(signals)
                        with signals.exit_at_once():
                            return self.collect()
                    except LaunchError as error:
                        if self._run.is_open():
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

    def _take_state(self, state: dict[str, Any]) -> None:
        # The start is derived each time, since this machine's clock may lag after a sleep.
        self._state: dict[str, Any] = state
        self._began = time.time() - state["seconds"]

    def _read_state(self, offset: int | None = None) -> None:
        state = self._run.call(read_run, offset=offset)
        if state.get("name") != self._state["name"]:
            raise LaunchError(
                f"{self._first} no longer has this run",
                "expected the same machine and disk",
                self._describe_resume() or "launch again",
            )
        self._take_state(state)

    def _show_output(self, signals: StopSignalRecorder) -> None:
        while True:
            self._read_state(self._offset)
            output = base64.b64decode(self._state["output"])
            if not output and not self._state["is_running"]:
                return
            self._offset += len(output)
            lines = self._decoder.decode(output).split("\r")  # progress bars redraw their line
            text = "\r".join(map(escape_control_characters, lines))
            write_to_log(text := text.replace(HOME_COMMAND, format_own_command(self._options, {})))
            with suppress(OSError, UnicodeError):
                sys.stdout.write(text)
                sys.stdout.flush()
            self._pass_on_signals(signals)

    def _pass_on_signals(self, signals: StopSignalRecorder) -> None:
        if signals.received != signal.SIGINT:  # a closed terminal or a shutdown here is not meant for the run
            signals.exit_if_signal_received()
        elif len(self._interrupts) < 1 + signals.kill_requested and all(
            time.monotonic() - earlier > _BETWEEN_INTERRUPTS for earlier in self._interrupts
        ):
            self._run.call(interrupt_run)
            self._interrupts.append(time.monotonic())

    def _reconnect(self, error: LaunchError) -> None:
        print_message(
            f"\nThe connection to {self._first} was lost, which does not stop the run. Dialling again."
        )
        deadline = time.monotonic() + self._options.join_timeout
        while time.monotonic() < deadline and KEY_REFUSED not in str(error):
            try:
                self._run.connect()
                self._read_state()
                print_message(f"{self._first} answers again.")
                return
            except LaunchError as latest:
                if self._run.is_open():
                    raise
                error = latest
            time.sleep(REDIAL_SECONDS)
        error.args = (f"{error}\n{self._describe_return()}",)
        raise error

    def _describe_return(self) -> str:
        state = "The run continues" if self._state["is_running"] else "Results are still"
        again = f"{state} on {self._first}: keep renting it, and repeat this command to attach again."
        return f"{again} If that machine is gone, {resume}" if (resume := self._describe_resume()) else again

    def _describe_resume(self) -> str:
        if not (checkpoint := self._fetcher.latest_checkpoint):
            return ""
        return f"name another in --ssh and resume with:\n\n    {self._format_resume_command(checkpoint)}\n"

    def _format_resume_command(self, checkpoint: Path) -> str:
        variables = make_resume_variables(str(checkpoint), 1)
        return escape_control_characters(format_own_command(self._options, variables))

    def _make_search(self, is_running: bool) -> Search:
        for name in self._state["outputs"]:
            self._outputs.admit(name)
        roots = [*map(str, self._outputs.there), *[os.curdir] * (not is_running)]
        return Search(roots, self._began, is_running, self._options.max_copy_mb * 1e6)

    def _make_placement(self, target: SshTarget) -> Placement:
        side = get_side_folder(self._record, target)
        return Placement(self._outputs, side, is_first=target.role.index == 1, is_whole=True)

    def _fetch_checkpoints(self) -> None:
        connections: dict[int, SetupConnection] = {}  # they end with this thread
        counts = Counter[str]()
        while not self._has_ended.wait(_CHECKPOINT_SECONDS):
            with self._is_fetching:
                if not (self._run.is_open() and self._state["is_running"]):
                    continue
                problems = [self._fetch_checkpoints_from(target, connections) for target in self._run.targets]
                if not any(problems):
                    self._fetcher.delete_rotated_checkpoints()
            # Only at the second time in a row, since the run may delete a checkpoint that is being fetched.
            counts = Counter({problem: counts[problem] + 1 for problem in problems if problem})
            for problem, count in counts.items():
                if count == 2 and self._run.is_open():
                    print_message(f"\nWarning: checkpoints are not being fetched from {problem}.")

    def _fetch_checkpoints_from(self, target: SshTarget, connections: dict[int, SetupConnection]) -> str:
        """Fetch a machine's new checkpoints, and return the problem, or ""."""
        search, index = self._make_search(is_running=True), target.role.index
        try:
            if index not in connections or not connections[index].is_open():
                connections[index] = SetupConnection(target)
        except LaunchError as error:
            return f"{target}: {get_first_line(error)}"
        outcome = self._fetcher.fetch(connections[index], search, self._make_placement(target))
        return outcome.problem and f"{target}: {outcome.problem}"

    def collect(self, is_last: bool = True) -> int:
        """Fetch the results of the ended run, remove its key, and return its exit status.

        Args:
            is_last: whether no other run follows, so that the machines could be stopped.

        Raises:
            LaunchError: the first machine's results are not all here. The run then stays open.
        """
        if (status := self._state["status"]) is None:
            print_message(f"The launcher on {self._first} has ended without a status, as after a restart.")
        elif self._interrupts and not self._offset:
            print_message("The run was stopped before it had begun to train.")
        targets = self._run.targets
        with self._is_fetching:
            search = self._make_search(is_running=False)
            outcomes = [fetch_from(self._fetcher, own, search, self._make_placement(own)) for own in targets]
        self._read_state()  # a lost connection explains any problem
        remove_key(self._run, self._state["key"])
        if outcomes[0].problem:
            raise LaunchError(
                f"not all results could be fetched from {self._first} ({outcomes[0].problem})",
                "it is not safe yet to stop renting it",
                "remove the cause and repeat this command, which fetches the rest",
            )
        if is_complete := not any(outcome.problem for outcome in outcomes):
            self._fetcher.delete_rotated_checkpoints()
        if status is None and (checkpoint := self._fetcher.latest_checkpoint):
            print_message(f"To resume:\n\n    {self._format_resume_command(checkpoint)}\n")
        if is_complete or not is_last:  # otherwise the same command asks the other machines again
            self._run.call(close_run)
        if is_last and status == 0 and not outcomes[0].has_files:
            print_message(
                f"The run has written no file in {self._first.folder} on {self._first}. If the script saves "
                "elsewhere, get that with `hf-decentral fetch` before you stop renting."
            )
        elif is_last or not is_complete or any(outcome.too_large for outcome in outcomes):
            self.is_all_here = print_verdict(targets, outcomes, search)
        return FAILED if status is None else int(status)
