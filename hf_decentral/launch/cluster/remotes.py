"""Run the launchers of the ``--ssh`` machines, show their output, and with ``--elastic`` dial lost ones."""

from __future__ import annotations

import io
import json
import math
import os
import re
import subprocess
import threading
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

from hf_decentral.errors import LaunchError
from hf_decentral.launch import SSH_TASK_FLAG
from hf_decentral.launch.cluster.session import LauncherSession
from hf_decentral.launch.cluster.tunnel import Tunnel
from hf_decentral.launch.guard import LOG_VARIABLE
from hf_decentral.launch.messages import SSH_ENDED, MachineInfo, MachineLostNotice
from hf_decentral.launch.output import escape_control_characters, print_message
from hf_decentral.launch.remote.agent.protocol import ANSWER
from hf_decentral.launch.ssh.master import SharedLogins
from hf_decentral.launch.ssh.shell import NO_FOLDER, NO_PACKAGE
from hf_decentral.launch.ssh.target import (
    DISCONNECTED,
    REDIAL_SECONDS,
    SSH_FAILED,
    SshRole,
    SshTarget,
    end_client,
    read_marked_line,
)

_POLL_SECONDS = 0.1
_LAST_OUTPUT_SECONDS = 3.0
_REFUSED_SECONDS = 60.0
_SILENT_SECONDS = 2.0
_REFUSED = 2  # the exit status after an error of this package
# Python's warnings begin with a path that differs between machines, and end with a line of source.
_PYTHON_WARNING = re.compile(r"^.+?:\d+: (\w*Warning: .+)")
_LOGGED_WARNING = re.compile(r"^(\[transformers\] .+|(?:WARNING|Warning):.+)")
_HOLD_SECONDS = 20.0  # for this machine's workers to reach the same line
_SEARCHED_BYTES = 1 << 20


class Standby:
    """A process on another machine that waits to become its launcher. Call :meth:`close` at the end.

    A launcher takes seconds to import torch. So it does that while the first machine imports it too, chooses
    the route and opens the tunnel. ``ssh_tasks.stand_by`` is the other end.
    """

    def __init__(self, target: SshTarget) -> None:
        self.target = target
        # The run's timeout is not known yet. The launcher ends this client itself when the machine is lost.
        patient = replace(target, silence_seconds=math.inf)
        self._thread = ThreadPoolExecutor(1)  # waits for the login, and lasts as long as the client must
        self._client = self._thread.submit(patient.start, [SSH_TASK_FLAG, "standby"])

    def run(self, role: SshRole, argv: Sequence[str]) -> tuple[subprocess.Popen[bytes], str] | None:
        """Run ``hf-decentral ARGV``, and return the ssh client and what the login has printed so far.

        Return None if the machine could not stand by, as with a busy sshd. A restricted login never does,
        since that would let the first machine choose the script.

        Raises:
            LaunchError: the machine has refused the key.
        """
        client = self._client.result()
        answer, output = read_marked_line(client, ANSWER)
        if answer is None:
            return None
        if client.stdin:
            with suppress(OSError), client.stdin as stream:  # it has just ended, as its status will show
                stream.write(f"{json.dumps([role.to_json(), argv])}\n".encode())
        return client, output

    def close(self) -> None:
        """End the ssh client, if it still runs."""
        self._client.add_done_callback(_end_if_started)
        self._thread.shutdown(wait=False)


def _end_if_started(client: Future[subprocess.Popen[bytes]]) -> None:
    if not client.exception():
        end_client(client.result())


class OutputRelay:
    """Prints other machines' lines under their names, but a library's warning only once for all machines.

    Call :meth:`close` at the end.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._held: dict[str, list[str]] = {}  # the lines of each warning, by its text
        self._shown: set[str] = set()
        self._awaits_source: dict[str, list[str]] = {}  # by machine

    def show(self, machine: str, text: str) -> None:
        """Print a line, or hold it back if it is a warning that this machine may print too."""
        line = escape_control_characters(f"[{machine}] {text}")
        with self._lock:
            if (lines := self._awaits_source.pop(machine, None)) is not None and text.startswith("  "):
                lines.append(line)
            elif found := _PYTHON_WARNING.match(text):
                self._awaits_source[machine] = self._hold(found[1], line)
            elif found := _LOGGED_WARNING.match(text):
                self._hold(found[1], line)
            else:
                print_message(line)

    def _hold(self, warning: str, line: str) -> list[str]:
        if warning in self._shown or warning in self._held:
            return []
        self._held[warning] = [line]
        timer = threading.Timer(_HOLD_SECONDS, self._release, [warning])
        timer.daemon = True
        timer.start()
        return self._held[warning]

    def _release(self, warning: str) -> None:
        with self._lock:
            self._shown.add(warning)
            if (lines := self._held.pop(warning, None)) and not _is_in_log(warning):
                print_message("\n".join(lines))

    def close(self) -> None:
        """Print the warnings that are still held back."""
        for warning in list(self._held):
            self._release(warning)


def _is_in_log(text: str) -> bool:
    path = os.environ.get(LOG_VARIABLE, "/dev/stderr")  # a detached launcher prints to a file
    if not os.path.isfile(path):
        return False
    with suppress(OSError), open(path, "rb") as log:
        log.seek(max(0, os.fstat(log.fileno()).st_size - _SEARCHED_BYTES))
        return text.encode() in log.read()
    return False


class RemoteLauncher:
    """The launcher of one other machine. It exits when this machine's store closes, even without its ssh.

    Args:
        words: the arguments with which it joins.
        standby: the process there that becomes the first launcher.
    """

    def __init__(
        self,
        target: SshTarget,
        words: Sequence[str],
        tunnel: Tunnel | None,
        logins: SharedLogins,
        standby: Standby,
        relay: OutputRelay,
    ) -> None:
        self.target = target
        self.may_lack_something = False
        self._words = words
        self._tunnel = tunnel
        self._logins = logins
        self._output = relay
        self._closing = threading.Event()
        self._former: set[str] = set()  # the ids of its earlier launchers
        self._name = str(target)
        self._last_line = ""
        self._start(standby)

    def _start(self, standby: Standby | None = None) -> None:
        argv = ["launch", "--attached", *self._words]
        started = standby.run(self.target.role, argv) if standby else None
        self._client, output = started or (self.target.start(argv), "")
        for line in output.split("\n"):
            self._show(line)
        if self._client.stdin:
            self._client.stdin.close()  # a script's prompt must fail, not wait
        self._relay = threading.Thread(target=self._relay_output, args=(self._client,), daemon=True)
        self._relay.start()

    def _relay_output(self, client: subprocess.Popen[bytes]) -> None:
        with client.stdout or io.BytesIO() as stream:
            for line in stream:
                self._show(line.decode(errors="replace"))

    def _show(self, line: str) -> None:
        if text := line.rstrip().rpartition("\r")[2]:
            self._last_line = text
            self._output.show(self._name, text)

    def raise_if_exited(self) -> None:
        """Raise a LaunchError if the launcher has exited. Call it only before training."""
        if (status := self._client.poll()) is None:
            return
        self._relay.join(1.0)
        target = self.target
        if status == SSH_FAILED:
            raise target.make_login_error(self._last_line)
        self.may_lack_something = True
        if status == NO_PACKAGE:
            raise LaunchError(
                f"hf-decentral is not installed on {target}",
                f"expected it in {target.python or 'one of its Pythons'}",
                "--setup installs it, and --remote-python names a Python that has it",
            )
        raise LaunchError(
            f"there is no folder {target.folder} on {target}"
            if status == NO_FOLDER
            else f"the launcher on {target} exited with status {status}; its message is above",
            "expected the script and its files in the same folder as on the local machine; "
            "--ssh HOST:FOLDER names another",
            "if they are missing, --setup copies them",
        )

    def watch(self, session: LauncherSession, *, redial: bool) -> None:
        """Start to watch the connection during training, and to dial again after each loss if ``redial``."""
        if machine := self._find_machine(session):
            self._name = machine.host  # as all other messages call it
        threading.Thread(target=self._watch, args=(session, redial), daemon=True).start()

    def _find_machine(self, session: LauncherSession) -> MachineInfo | None:
        own = (m for m in list(session.state.machines.values()) if m.ssh_index == self.target.role.index)
        return next((machine for machine in own if machine.id not in self._former), None)

    def was_lost(self, session: LauncherSession) -> bool:
        """Return whether the machine had stopped answering when the run ended."""
        state = session.state
        *_, last = (
            machine.id for machine in state.machines.values() if machine.ssh_index == self.target.role.index
        )
        is_silent = last not in state.gone and session.log.seconds_since_heartbeat(last) > _SILENT_SECONDS
        return is_silent or last in state.lost

    def _is_cut_off(self, session: LauncherSession) -> bool:
        machine = self._find_machine(session)
        has_exited = self._client.poll() is not None
        if machine and machine.id in session.state.lost:
            return True
        if self._tunnel:
            return has_exited or not self._tunnel.is_connected(self.target.role.index)
        # Over direct connections, a machine trains on without its ssh.
        return has_exited and (machine is None or machine.id in session.state.gone)

    def _watch(self, session: LauncherSession, redial: bool) -> None:
        while not self._closing.wait(_POLL_SECONDS):
            if not self._is_cut_off(session):
                continue
            if machine := self._find_machine(session):
                self._former.add(machine.id)
                session.log.post(MachineLostNotice(session.me, machine.id, SSH_ENDED))
            end_client(self._client)
            status = self._client.returncode
            # Any other status means that it has finished, was told to stop, or has used up its restarts.
            may_return = status < 0 or status in (SSH_FAILED, DISCONNECTED, _REFUSED)
            if may_return:
                self._logins.disconnect(self.target)
            if self._tunnel:
                self._tunnel.disconnect(self.target.role.index)
            if not (redial and may_return):
                return
            if not self._redial(session, _REFUSED_SECONDS if status == _REFUSED else 1.0):
                return

    def _redial(self, session: LauncherSession, pause: float) -> bool:
        """Try to start a new launcher there until the run ends; return whether that has succeeded."""
        problems: set[str] = set()
        while not (self._closing.wait(pause) or session.state.stops or session.state.done):
            if not problems:
                print_message(f"Reconnecting to {self._name} until it answers.")
            try:
                self._reconnect()
                return True
            except LaunchError as error:
                if (problem := str(error).splitlines()[0]) not in problems:
                    print_message(f"{problem} Still trying.")
                problems.add(problem)
            pause = REDIAL_SECONDS
        return False

    def _reconnect(self) -> None:
        cleaner = self.target.start([SSH_TASK_FLAG, "clean"])
        output = cleaner.communicate()[0].decode(errors="replace")
        if cleaner.returncode:
            lacks = {NO_FOLDER: "its folder is missing", NO_PACKAGE: "hf-decentral is not installed"}
            raise self.target.make_login_error(lacks.get(cleaner.returncode, output))
        if self._tunnel:
            self._tunnel.connect([self.target])
        self._start()

    def stop_watching(self) -> None:
        """Leave the connection open when the launcher exits, for the results to be fetched."""
        self._closing.set()

    def close(self) -> None:
        """Wait briefly for the launcher's last output, then kill its ssh client."""
        with suppress(subprocess.TimeoutExpired):
            self._client.wait(_LAST_OUTPUT_SECONDS)
        self._closing.set()
        end_client(self._client)
        self._relay.join(1.0)
