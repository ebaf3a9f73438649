"""Run the launchers of the ``--ssh`` machines, show their output, and with ``--elastic`` dial lost ones."""

from __future__ import annotations

import io
import subprocess
import threading
from collections.abc import Sequence
from contextlib import suppress

from hf_decentral.errors import LaunchError
from hf_decentral.launch import SSH_TASK_FLAG
from hf_decentral.launch.cluster.relay import OutputRelay
from hf_decentral.launch.cluster.session import LauncherSession
from hf_decentral.launch.cluster.standby import Standby
from hf_decentral.launch.cluster.tunnel import Tunnel
from hf_decentral.launch.messages import SSH_ENDED, MachineInfo, MachineLostNotice
from hf_decentral.launch.output import print_message
from hf_decentral.launch.ssh.master import SharedLogins
from hf_decentral.launch.ssh.shell import NO_FOLDER, NO_PACKAGE
from hf_decentral.launch.ssh.target import DISCONNECTED, REDIAL_SECONDS, SSH_FAILED, SshTarget, end_client

_POLL_SECONDS = 0.1
_LAST_OUTPUT_SECONDS = 3.0
_REFUSED_SECONDS = 60.0
_SILENT_SECONDS = 2.0
_REFUSED = 2  # the exit status after an error of this package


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
