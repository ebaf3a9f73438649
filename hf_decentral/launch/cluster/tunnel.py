"""Make the loopback ports of all machines one space, by OpenSSH's forwards. Runs on the first machine.

A port of the first machine is forwarded from each other one (``ssh -R``). A port of another machine is
forwarded from the first (``ssh -L``), and that again from the rest. ``sync/transport/forwarded_ports.py``
asks for them.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

from hf_decentral.errors import LaunchError
from hf_decentral.launch.addresses import list_ports_of_this_launch, open_listener
from hf_decentral.launch.output import print_message
from hf_decentral.launch.ssh.master import MasterConnection, SharedLogins
from hf_decentral.launch.ssh.target import SshTarget
from hf_decentral.utils.launched import FORWARD_ATTEMPTS, FORWARD_REQUESTS
from hf_decentral.utils.network import COMM_TIMEOUT, LOOPBACK

_POLL_SECONDS = 0.05
_LOGINS_AT_ONCE = 8  # by default sshd drops some beyond ten (MaxStartups)
_LOGIN_SECONDS = 15.0
_FORWARDS_AT_ONCE = 16


class _Link:
    """The connections to one machine. Heartbeats have their own, so as not to queue behind gradients.

    Args:
        shared: the launcher's connection, which then carries the heartbeats, and which it closes itself.
    """

    def __init__(self, target: SshTarget, shared: MasterConnection | None) -> None:
        self.control = shared or MasterConnection(target)
        self.data = [MasterConnection(target)]
        self.wanted = 1  # data connections
        self.was_refused = self._is_closed = False
        self._target = target
        self._opened = [*self.data] if shared else [self.control, *self.data]  # also those that still log in

    def is_open(self) -> bool:
        return all(connection.client.poll() is None for connection in (self.control, *self.data))

    def grow(self, count: int) -> None:
        """Log in until there are ``count`` data connections, or one is refused when it tries alone."""
        self.wanted = count
        target = self._target.forbid_prompts()
        size = 1  # the first goes alone, since several failed logins can get this machine banned
        while len(self.data) < count and not (self.was_refused or self._is_closed):
            batch = [MasterConnection(target) for _ in range(min(size, count - len(self.data)))]
            self._opened += batch
            deadline = time.monotonic() + _LOGIN_SECONDS
            succeeded = [self._finish_login(connection, deadline) for connection in batch]
            if not all(succeeded) and not self.control.is_answering():
                self.close()  # the machine is lost, and may allow all logins once it is back
            self.was_refused = succeeded == [False] and not self._is_closed
            size = _LOGINS_AT_ONCE if all(succeeded) else 1  # a busy sshd drops logins at random
        if self._is_closed:
            self.close()
        elif self.was_refused:
            print_message(f"{target} refused a further ssh login: using {len(self.data)} of {count}.")

    def _finish_login(self, connection: MasterConnection, deadline: float) -> bool:
        # A key may wait for a touch, which BatchMode does not prevent.
        timer = threading.Timer(max(1.0, deadline - time.monotonic()), connection.close)
        timer.start()
        try:
            connection.login.result()
            self.data.append(connection)
            return True
        except LaunchError:
            return False
        finally:
            timer.cancel()

    def close(self) -> None:
        self._is_closed = True
        for connection in self._opened:
            connection.close()


class _Port(NamedTuple):
    number: int
    owner: int  # the position in --ssh; 0 is this machine
    is_control: bool
    stripe: int = 0  # which data connection carries it


class Tunnel:
    """The forwards between this machine and those of ``--ssh``. Always call :meth:`close` at the end."""

    def __init__(self, logins: SharedLogins) -> None:
        self._shared = logins
        self._links: dict[int, _Link] = {}
        self._ports: list[_Port] = []
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._server: threading.Thread | None = None
        # One lasting thread: a client ends with the thread that started it, and machines may share a gateway.
        self._dialler = ThreadPoolExecutor(1)
        self._logins: list[Future[None]] = []
        self._pool = ThreadPoolExecutor(_FORWARDS_AT_ONCE)  # a forward takes a round trip

    def connect(self, targets: Sequence[SshTarget]) -> None:
        """Connect to machines, and forward the open ports from them.

        Raises:
            LaunchError: the login fails, sshd does not forward as needed, or a port is taken there.
        """
        links = {target.role.index: _Link(target, self._shared.find_master(target)) for target in targets}
        try:
            for index, link in links.items():
                link.control.login.result()
                _check_sshd(link.control)
                link.data[0].login.result()
                # Where logins are limited, the launcher's own, which comes next, must not be refused.
                if (former := self._links.get(index)) and not former.was_refused:
                    link.grow(former.wanted)
                with self._lock:
                    self._links[index] = link
                    done = self._pool.map(partial(self._request, "forward", index=index), self._ports)
                    if taken := [port for port, ok in zip(self._ports, done, strict=True) if not ok]:
                        raise _make_taken_error(self._describe_port_in_use(taken[0], index))
        except BaseException:
            for link in links.values():
                link.close()
            raise

    def add_connections(self, index: int, count: int) -> None:
        """Start to log in to a machine until it has ``count`` connections for data."""
        self._logins.append(self._dialler.submit(self._links[index].grow, count))

    def open_paths(self, index: int, port: int, deadline: float) -> list[int]:
        """Return a way to a machine's forwarded port through each connection that is open by the deadline."""
        wait(self._logins, max(0.0, deadline - time.monotonic()))
        aliases = self._pool.map(lambda connection: connection.open_alias(port), self._links[index].data[1:])
        return [port, *filter(None, aliases)]

    def open_second_path(self, index: int, port: int) -> int:
        """Return a way to a machine's forwarded port that avoids the data connections; 0 if that fails."""
        return self._links[index].control.open_alias(port)

    def is_connected(self, index: int) -> bool:
        """Return whether all ssh clients of a machine still run."""
        return self._links[index].is_open()

    def disconnect(self, index: int) -> None:
        """Close a machine's connections, which fails all that workers have through them."""
        self._links[index].close()  # first: the lock's holder may be waiting for this machine
        with self._lock:
            for port in [port for port in self._ports if port.owner == index]:
                self._ports.remove(port)
                for other in self._links:
                    self._request("cancel", port, other)

    def open_listener(self, port: int = 0) -> socket.socket:
        """Return a socket of this machine for small messages, which all reach. Port 0 takes a free one."""
        for _ in range(1 if port else FORWARD_ATTEMPTS):
            listener = open_listener(LOOPBACK, port)
            with self._lock:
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
        for link in self._links.values():
            link.close()
        if self._server:
            self._server.join(2.0)  # a thread that is inside torch when Python exits aborts the process

    def _answer_requests(self, store_port: int) -> None:
        from torch._C._distributed_c10d import TCPStore

        with suppress(RuntimeError):  # the store ends with the run
            store: Any = TCPStore(LOOPBACK, store_port, timeout=timedelta(seconds=COMM_TIMEOUT))
            answered: set[str] = set()
            store.append(FORWARD_REQUESTS, "")
            while not self._closed.wait(_POLL_SECONDS):
                lines = store.get(FORWARD_REQUESTS).decode(errors="replace").splitlines()
                if requests := [line for line in lines if line not in answered and self._is_due(line)]:
                    answered.update(requests)
                    answer = partial(self._answer, own_ports=list_ports_of_this_launch())
                    with self._lock:
                        answers = list(self._pool.map(answer, requests))
                    store.multi_set([f"{FORWARD_REQUESTS}/{request}" for request in requests], answers)

    def _is_due(self, request: str) -> bool:
        """Return whether a request's connection is known: only the first is, until the logins have ended."""
        return request.endswith(" 0") or all(login.done() for login in self._logins)

    def _answer(self, request: str, own_ports: set[int]) -> str:
        words = request.split()
        try:
            owner, number, stripe = map(int, words[:2] + words[3:])
        except ValueError:
            return "the request is malformed"
        # Otherwise another machine could ask for any service on this one's loopback.
        if owner not in self._links and (owner or number not in own_ports):
            return f"port {number} does not belong to this run"
        return self._forward(_Port(number, owner, False, stripe))

    def _forward(self, port: _Port) -> str:
        """Forward a port on all machines or on none; return the problem, or "". Call it under the lock."""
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
                return self._describe_port_in_use(port, index)
        self._ports.append(port)
        return ""

    def _request(self, verb: str, port: _Port, index: int) -> bool:
        link = self._links[index]
        connection = link.control if port.is_control else link.data[port.stripe % len(link.data)]
        return connection.request(verb, "-L" if index == port.owner else "-R", port.number)

    def _describe_port_in_use(self, port: _Port, index: int) -> str:
        where = "the first machine" if index == port.owner else self._links[index].control.target
        return f"port {port.number} is taken on {where}"


def _make_taken_error(problem: str) -> LaunchError:
    return LaunchError(
        problem,
        "the tunnel needs each of its ports free on every machine",
        "end the program that uses it (`ss -tlnp` there shows it), or give another --port",
    )


def _check_sshd(connection: MasterConnection) -> None:
    """Raise a LaunchError unless sshd forwards in both directions, and only on loopback."""
    target = connection.target
    reload = "in its /etc/ssh/sshd_config, and reload sshd (`service ssh reload`)"
    problem = f"the sshd of {target} forbids port forwarding"
    advice = (
        f"set `AllowTcpForwarding yes` and remove DisableForwarding, PermitOpen and PermitListen {reload}; "
        "remove `restrict` and `no-port-forwarding` from your key there; if this is a provider's ssh proxy, "
        "use the machine's own ssh port"
    )
    for _ in range(FORWARD_ATTEMPTS):  # ssh gives the same answer for a port that is taken
        with open_listener(LOOPBACK, 0) as listener:
            port = listener.getsockname()[1]
            if not connection.request("forward", "-R", port):
                continue
            if connection.listens_beyond_loopback(port):
                connection.request("cancel", "-R", port)
                raise LaunchError(
                    f"the sshd of {target} opens forwarded ports to its whole network",
                    "expected them on 127.0.0.1 only, since the run itself authenticates nobody",
                    f"set `GatewayPorts clientspecified` {reload}",
                )
            if connection.may_connect(listener) and connection.request("cancel", "-R", port):
                return
            break
    else:
        # The listener above holds each port, so an sshd that shares this network finds all of them taken.
        problem += ", or found every port in use, as it does if it runs on this machine"
        advice += f"; if {target} is this machine, use `--no-tunnel --address {LOOPBACK}` instead"
    raise LaunchError(
        problem, "training through ssh needs forwards in both directions, at any port of 127.0.0.1", advice
    )
