"""Log in to each ``--ssh`` machine once, and run all further commands through that connection.

Firewalls limit logins, and a hardware key needs a touch for each. OpenSSH calls such a connection a master.
"""

from __future__ import annotations

import io
import socket
import subprocess
import tempfile
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import replace

from hf_decentral.launch.addresses import open_listener
from hf_decentral.launch.ssh import shell
from hf_decentral.launch.ssh.target import (
    SSH_FAILED,
    KeyRefusedError,
    SshTarget,
    end_client,
    read_marked_line,
    run_ssh,
)
from hf_decentral.utils.launched import FORWARD_ATTEMPTS
from hf_decentral.utils.network import LOOPBACK

_PROBE_SECONDS = 15.0
_SILENCE_SECONDS = 60.0
_OPTIONS = ("ControlMaster=yes", "ControlPersist=no", "Compression=no")


class MasterConnection:
    """An ssh connection to which commands and forwards are added while it runs.

    Args:
        has_users_forwards: whether it opens the forwards of the user's configuration. Only one can.

    Attributes:
        login: the future path of its socket, or the LaunchError of a failed login.
    """

    def __init__(self, target: SshTarget, has_users_forwards: bool = False) -> None:
        self.target = replace(target, master_socket=None, variables={})
        # Not in TMPDIR: a socket's path may have only about 100 characters.
        self._folder = tempfile.TemporaryDirectory(prefix="hf-decentral-", dir="/tmp")
        self._socket = f"{self._folder.name}/ssh"
        options = list(_OPTIONS)
        if not has_users_forwards:
            options.append("ClearAllForwardings=yes")
        flags = ["-S", self._socket, *(f"-o{option}" for option in options)]
        # Without a command (-N), sshd would leave Nagle's algorithm on, which delays small messages.
        self.client = self.target.start_shell(shell.HOLD, ["hold"], flags)
        self.login: Future[str] = Future()
        self._aliases: dict[int, int] = {}
        threading.Thread(target=self._read_output, daemon=True).start()

    def _read_output(self) -> None:
        with self.client.stdout or io.BytesIO() as stream:
            answer, output = read_marked_line(self.client, shell.READY)
            if answer is None:
                self.login.set_exception(self.target.make_login_error(output))
                return
            self.login.set_result(self._socket)
            for _ in stream:  # ssh reports each refused connection, and would block on a full pipe
                pass

    def _run(self, *words: str, timeout: float | None = None) -> subprocess.CompletedProcess[bytes]:
        # With its master gone, ssh would otherwise connect by itself.
        command = ["ssh", "-F", "/dev/null", "-S", self._socket, "-oProxyCommand=false", *words]
        return run_ssh(command, timeout)

    def request(self, verb: str, direction: str, port: int, alias: int = 0) -> bool:
        """Add (``forward``) or remove (``cancel``) a forward, and return whether that has succeeded."""
        forward = f"{LOOPBACK}:{alias or port}:{LOOPBACK}:{port}"
        return not self._run("-O", verb, direction, forward, "_").returncode

    def open_alias(self, port: int) -> int:
        """Return a port here that leads through this connection to ``port`` there; 0 if that fails."""
        for _ in range(FORWARD_ATTEMPTS):
            if port in self._aliases:
                break
            with open_listener(LOOPBACK, 0) as listener:
                alias = listener.getsockname()[1]
            if self.request("forward", "-L", port, alias):
                self._aliases[port] = alias
        return self._aliases.get(port, 0)

    def is_answering(self) -> bool:
        """Wait for a round trip or for the end of the connection, and return whether it is still open."""
        if self._run("_", "true").returncode:  # sshd may also just limit a connection's commands
            with suppress(subprocess.TimeoutExpired):
                self.client.wait(1.0)
        return self.client.poll() is None

    def close_if_silent(self, is_over: threading.Event) -> None:
        """End the connection if a round trip takes too long, until the event is set."""
        while not is_over.wait(_PROBE_SECONDS):
            try:
                self._run("_", "true", timeout=_SILENCE_SECONDS)
            except subprocess.TimeoutExpired:
                if not is_over.is_set():
                    self.close()

    def listens_beyond_loopback(self, port: int) -> bool:
        """Return whether sshd has bound a forwarded port to all interfaces, as ``GatewayPorts yes`` does.

        Raises:
            LaunchError: the machine cannot be asked.
        """
        done = self._run("_", shell.LIST_OPEN_PORTS)
        if done.returncode == SSH_FAILED:  # sshd may limit a connection's commands
            client = self.target.make_client_command()
            done = run_ssh([*client, "--", self.target.destination, shell.LIST_OPEN_PORTS])
        if done.returncode == SSH_FAILED:
            raise self.target.make_login_error(done.stderr.decode(errors="replace"))
        return f":{port:04X} ".encode() in done.stdout

    def may_connect(self, listener: socket.socket) -> bool:
        """Return whether sshd allows ``-L``, by connecting through it to a listener forwarded from here."""
        closer = threading.Thread(target=_close_next_connection, args=(listener,), daemon=True)
        closer.start()
        return not self._run("-W", f"{LOOPBACK}:{listener.getsockname()[1]}", "_").returncode

    def close(self) -> None:
        """End the connection, with all its commands and forwards."""
        end_client(self.client)
        if self.client.stdin:
            self.client.stdin.close()
        self._folder.cleanup()


def _close_next_connection(listener: socket.socket) -> None:
    with suppress(OSError):
        listener.accept()[0].close()


class SharedLogins:
    """A master connection to each machine, which ends with the calling thread or at :meth:`close`.

    Args:
        silence_seconds: the outage that they must outlast.

    Attributes:
        targets: the machines, whose commands wait for that login and then use it.
    """

    def __init__(self, targets: Sequence[SshTarget], silence_seconds: float = 0.0) -> None:
        self._masters = {
            target.role.index: MasterConnection(replace(target, silence_seconds=silence_seconds), True)
            for target in targets
            if not target.has_users_master()  # which may have needed a password
        }
        self.targets = [replace(target, master_socket=self._get_socket(target)) for target in targets]

    def _get_socket(self, target: SshTarget) -> Future[str] | None:
        if (master := self._masters.get(target.role.index)) is None:
            return None
        path: Future[str] = Future()

        def pass_on(login: Future[str]) -> None:
            error = login.exception()
            # A refused key is not tried again, since failed logins can get this machine banned.
            if isinstance(error, KeyRefusedError):
                path.set_exception(error)
            else:  # after another failure, as of a busy sshd, each command logs in by itself
                path.set_result("" if error else login.result())

        master.login.add_done_callback(pass_on)
        return path

    def find_master(self, target: SshTarget) -> MasterConnection | None:
        """Wait for a machine's login, and return its connection if that is still open."""
        master = self._masters.get(target.role.index)
        return master if master and target.find_master_socket() else None

    @contextmanager
    def limit_silence(self) -> Iterator[None]:
        """Give up on a silent machine inside a ``with`` block, in which no heartbeat would notice it."""
        is_over = threading.Event()
        for master in self._masters.values():
            threading.Thread(target=master.close_if_silent, args=(is_over,), daemon=True).start()
        try:
            yield
        finally:
            is_over.set()

    def disconnect(self, target: SshTarget) -> None:
        """End a machine's connection. Later commands log in by themselves."""
        if master := self._masters.get(target.role.index):
            master.close()

    def close(self) -> None:
        """End all connections."""
        for master in self._masters.values():
            master.close()
