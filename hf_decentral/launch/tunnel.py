"""Make the loopback ports of all machines one space, by OpenSSH's forwards. Runs on the first machine.

A port of the first machine is forwarded from each other one (``ssh -R``). A port of another machine is
forwarded from the first (``ssh -L``), and that again from the rest. ``transport/tunnel.py`` asks for them.
"""

from __future__ import annotations

import socket
import subprocess
import tempfile
import threading
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any, NamedTuple

from hf_decentral.errors import LaunchError
from hf_decentral.launch.addresses import is_port_of_this_launch, open_listener
from hf_decentral.launch.ssh import SshTarget, end_client, read_marked_line
from hf_decentral.launched import FORWARD_ATTEMPTS, FORWARD_REQUESTS
from hf_decentral.network import COMM_TIMEOUT, LOOPBACK

_READY = "hf-decentral is connected"
_POLL_SECONDS = 0.05
_MASTER_OPTIONS = (
    "ControlMaster=yes",
    "ControlPersist=no",
    "ClearAllForwardings=yes",  # the user's own go with the launcher's connection
    "ExitOnForwardFailure=no",
    "Compression=no",
)


class _Connection:
    """An ssh connection to which forwards are added while it runs."""

    def __init__(self, target: SshTarget) -> None:
        self.target = target
        # Not in TMPDIR: a socket's path may have only about 100 characters.
        self._folder = tempfile.TemporaryDirectory(prefix="hf-decentral-", dir="/tmp")
        self._socket = f"{self._folder.name}/ssh"
        flags = ["-S", self._socket, *(f"-o{option}" for option in _MASTER_OPTIONS)]
        # Without a command (-N), sshd would leave Nagle's algorithm on, which delays small messages.
        self.client = target.start_shell(f"echo {_READY}; exec cat", flags=flags)

    def wait_until_ready(self) -> None:
        answer, output = read_marked_line(self.client, _READY)
        if answer is None:
            raise self.target.make_login_error(output)
        # It reports each refused connection, and would block on a full pipe.
        threading.Thread(target=read_marked_line, args=(self.client, _READY), daemon=True).start()

    def _run(self, *words: str) -> subprocess.CompletedProcess[bytes]:
        # With its master gone, ssh would otherwise connect by itself.
        command = ["ssh", "-F", "/dev/null", "-S", self._socket, "-oProxyCommand=false", *words]
        return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, start_new_session=True)

    def request(self, verb: str, direction: str, port: int) -> bool:
        """Add (``forward``) or remove (``cancel``) a forward, and return whether that has succeeded."""
        return not self._run("-O", verb, direction, f"{LOOPBACK}:{port}:{LOOPBACK}:{port}", "_").returncode

    def listens_beyond_loopback(self, port: int) -> bool:
        """Return whether sshd has bound a forwarded port to all interfaces, as ``GatewayPorts yes`` does."""
        sockets = self._run("_", f"grep -s ': 00*:{port:04X} ' /proc/net/tcp /proc/net/tcp6").stdout
        return f":{port:04X} ".encode() in sockets

    def may_connect(self, listener: socket.socket) -> bool:
        """Return whether sshd allows ``-L``, by connecting through it to a listener forwarded from here."""
        closer = threading.Thread(target=_close_next_connection, args=(listener,), daemon=True)
        closer.start()
        return not self._run("-W", f"{LOOPBACK}:{listener.getsockname()[1]}", "_").returncode

    def close(self) -> None:
        end_client(self.client)
        self._folder.cleanup()


def _close_next_connection(listener: socket.socket) -> None:
    with suppress(OSError):
        listener.accept()[0].close()


class _Link(NamedTuple):
    """Two connections to one machine, so that heartbeats do not queue behind gradients."""

    control: _Connection
    data: _Connection

    def is_open(self) -> bool:
        return all(connection.client.poll() is None for connection in self)


class _Port(NamedTuple):
    number: int
    owner: int  # the position in --ssh; 0 is this machine
    is_control: bool


class Tunnel:
    """The forwards between this machine and those of ``--ssh``. Always call :meth:`close` at the end."""

    def __init__(self) -> None:
        self._links: dict[int, _Link] = {}
        self._ports: list[_Port] = []
        self._lock, self._closed = threading.Lock(), threading.Event()
        self._server: threading.Thread | None = None

    def connect(self, targets: Sequence[SshTarget]) -> None:
        """Connect to machines, and forward the open ports from them.

        Raises:
            LaunchError: the login fails, sshd does not forward as needed, or a port is taken there.
        """
        links = {target.role.index: _Link(_Connection(target), _Connection(target)) for target in targets}
        try:
            for index, link in links.items():
                for connection in link:
                    connection.wait_until_ready()
                _check_sshd(link.control)
                with self._lock:
                    self._links[index] = link
                    if taken := [p for p in self._ports if not self._request("forward", p, index)]:
                        raise _make_taken_error(self._describe_taken(taken[0], index))
        except BaseException:
            for connection in (connection for link in links.values() for connection in link):
                connection.close()
            raise

    def is_connected(self, index: int) -> bool:
        """Return whether both ssh clients of a machine still run."""
        return self._links[index].is_open()

    def disconnect(self, index: int) -> None:
        """Close a machine's connections, which fails all that workers have through them."""
        for connection in self._links[index]:  # first: the lock's holder may be waiting for this machine
            connection.close()
        with self._lock:
            for port in [port for port in self._ports if port.owner == index]:
                self._ports.remove(port)
                for other in self._links:
                    self._request("cancel", port, other)

    def open_listener(self, port: int = 0) -> socket.socket:
        """Return a socket of this machine for small messages, which all reach. Port 0 takes a free one."""
        for _ in range(1 if port else FORWARD_ATTEMPTS):
            listener = open_listener(LOOPBACK, port)
            if not (problem := self._forward(_Port(listener.getsockname()[1], 0, True))):
                return listener
            listener.close()
        raise _make_taken_error(problem)

    def serve(self, store_port: int) -> None:
        """Start to answer the requests for forwards in the launchers' store."""
        self._server = threading.Thread(target=self._answer_requests, args=(store_port,), daemon=True)
        self._server.start()

    def close(self) -> None:
        """Close all connections."""
        self._closed.set()
        for connection in [connection for link in self._links.values() for connection in link]:
            connection.close()
        if self._server:
            self._server.join(2.0)  # a thread that is inside torch when Python exits aborts the process

    def _answer_requests(self, store_port: int) -> None:
        from torch._C._distributed_c10d import TCPStore

        with suppress(RuntimeError):  # the store ends with the run
            store: Any = TCPStore(LOOPBACK, store_port, timeout=timedelta(seconds=COMM_TIMEOUT))
            answered = 0
            store.append(FORWARD_REQUESTS, "")
            while not self._closed.wait(_POLL_SECONDS):
                for request in store.get(FORWARD_REQUESTS).decode(errors="replace").splitlines()[answered:]:
                    answered += 1
                    store.set(f"{FORWARD_REQUESTS}/{request}", self._answer(request))

    def _answer(self, request: str) -> str:
        try:
            owner, number = map(int, request.split()[:2])
        except ValueError:
            return "the request is malformed"
        # Otherwise another machine could ask for any service on this one's loopback.
        if owner not in self._links and (owner or not is_port_of_this_launch(number)):
            return f"port {number} does not belong to this run"
        return self._forward(_Port(number, owner, False))

    def _forward(self, port: _Port) -> str:
        """Forward a port on all machines or on none; return the problem, or ""."""
        with self._lock:
            if any(known.number == port.number for known in self._ports):
                return f"port {port.number} is forwarded already"
            order = sorted(self._links, key=lambda index: index != port.owner)
            for done, index in enumerate(order):
                # A lost machine gets the ports of the others when it returns.
                if not self._request("forward", port, index) and (
                    index == port.owner or self.is_connected(index)
                ):
                    for earlier in order[:done]:
                        self._request("cancel", port, earlier)
                    return self._describe_taken(port, index)
            self._ports.append(port)
        return ""

    def _request(self, verb: str, port: _Port, index: int) -> bool:
        link = self._links[index]
        connection = link.control if port.is_control else link.data
        return connection.request(verb, "-L" if index == port.owner else "-R", port.number)

    def _describe_taken(self, port: _Port, index: int) -> str:
        where = "the first machine" if index == port.owner else self._links[index].control.target
        return f"port {port.number} is taken on {where}"


def _make_taken_error(problem: str) -> LaunchError:
    return LaunchError(
        problem,
        "the tunnel needs each of its ports free on every machine",
        "end the program that uses it (`ss -tlnp` there shows it), or give another --port",
    )


def _check_sshd(connection: _Connection) -> None:
    """Raise a LaunchError unless sshd forwards in both directions, and only on loopback."""
    target = connection.target
    reload = "in its /etc/ssh/sshd_config, and reload sshd (`service ssh reload`)"
    for _ in range(FORWARD_ATTEMPTS):  # ssh gives the same answer for a port that is taken
        with open_listener(LOOPBACK, 0) as listener:
            port = listener.getsockname()[1]
            if not connection.request("forward", "-R", port):
                continue
            if connection.listens_beyond_loopback(port):
                raise LaunchError(
                    f"the sshd of {target} opens forwarded ports to its whole network",
                    "expected them on 127.0.0.1 only, since the run itself authenticates nobody",
                    f"set `GatewayPorts clientspecified` {reload}",
                )
            if connection.may_connect(listener) and connection.request("cancel", "-R", port):
                return
            break
    raise LaunchError(
        f"the sshd of {target} forbids port forwarding",
        "training through ssh needs forwards in both directions, at any port of 127.0.0.1",
        f"set `AllowTcpForwarding yes` and remove DisableForwarding, PermitOpen and PermitListen {reload}; "
        "remove `restrict` and `no-port-forwarding` from your key there; if this is a provider's ssh proxy, "
        "use the machine's own ssh port",
    )
