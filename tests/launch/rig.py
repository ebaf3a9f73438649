"""Machines as users have them: own addresses and folders, a host name on loopback, a useless interface."""

from __future__ import annotations

import os
import re
import shlex
import socket
import subprocess
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest

from benchmarks import sshd
from hf_decentral.tools.bench.namespaces import NamespaceHosts
from tests import warm

needs_namespaces = pytest.mark.needs("root", "iproute2", "nftables", "util-linux")
needs_sshd = pytest.mark.needs("openssh-client", "openssh-server", "rsync")
NAMES = ("alpha", "beta", "gamma", "delta")
VARIABLES = {
    "USE_HUB_KERNELS": "0",
    "OMP_NUM_THREADS": "1",
    "CUDA_VISIBLE_DEVICES": "",
    "HF_HUB_OFFLINE": "1",
}
PATIENCE = 300  # for a test that fails; nothing is timed


def wait_until(condition, what="the condition"):
    """Return the condition's first true value."""
    deadline = time.monotonic() + PATIENCE
    while not (value := condition()):
        assert time.monotonic() < deadline, f"waited in vain for {what() if callable(what) else what}"
        time.sleep(0.05)
    return value


class Started:
    """A command on a machine, with both of its streams in one file."""

    def __init__(self, process: subprocess.Popen, log: Path):
        self.process, self.log = process, log

    @property
    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def expect(self, pattern: str, times: int = 1) -> str:
        """Wait for a pattern in the output, and return its match."""

        def matches():
            ended = self.process.poll() is not None
            found = re.findall(pattern, self.output)[times - 1 :]
            assert found or not ended, f"ended without {pattern!r}:\n{self.output}"
            return found

        return wait_until(matches, lambda: f"{pattern!r} in:\n{self.output}")[0]

    def join_line(self) -> str:
        return self.expect(r"(?s)\n    hf-decentral launch (--join .*?)\n\n")

    def end(self) -> int:
        wait_until(lambda: self.process.poll() is not None, lambda: f"the end of:\n{self.output}")
        return self.process.returncode


def repeat_until_logged_in(start) -> Started:
    """Return the ended command of ``start()``. On busy cores, sshd may miss the 2 s that ``status`` waits."""

    def attempt():
        (command := start()).end()
        return "timed out" not in command.output and command

    return wait_until(attempt, "a login in time")


class Machines:
    """Network namespaces inside a ``with`` block. No packet can leave them, and no name server is asked.

    Args:
        rate: of each machine's link. The launcher's bandwidth test fills it, which costs CPU time.
        python: what starts the launchers; by default one that has its imports behind it.
    """

    def __init__(self, folder: Path, count: int = 2, rate: str = "200mbit", python: str = warm.PYTHON):
        self.network, self.python, self._root = NamespaceHosts([rate] * count), python, folder
        self.folders = [folder / name for name in NAMES[:count]]
        self._started: list[Started] = []
        self._stack = ExitStack()

    def __enter__(self) -> Machines:
        warm.ensure_server(self.python)
        with ExitStack() as stack:
            stack.enter_context(self.network)
            stack.callback(self._kill_all)
            (self._root / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
            (self._root / "resolv.conf").touch()
            for host, folder in enumerate(self.folders):
                folder.mkdir()
                hosts = f"127.0.0.1 localhost\n127.0.1.1 {NAMES[host]} {socket.gethostname()}\n"
                (self._root / f"hosts{host}").write_text(hosts)
                self.run(host, "ip link add aaa0 type veth peer name aaa1")
                self.run(host, f"ip addr add 10.9.{host}.1/24 dev aaa0")
                self.run(host, "ip link set aaa0 up")
                self.run(host, "ip link set aaa1 up")
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    def address(self, host: int) -> str:
        return self.network.get_ip_address(host)

    def run(self, host: int, line: str) -> None:
        """Run a command that configures a machine's network."""
        subprocess.run(self.network.wrap_command(host, shlex.split(line)), check=True)

    def firewall(self, host: int, *rules: str, hook: str = "input") -> None:
        """Replace a machine's firewall by these rules of nftables."""
        chain = f"chain rules {{ type filter hook {hook} priority 0; {' '.join(f'{r};' for r in rules)} }}"
        self.run(host, "nft flush ruleset")
        self.run(host, shlex.join(["nft", f"table inet test {{ {chain}; }}"]))

    def write(self, name: str, text: str) -> None:
        """Put a file on every machine."""
        for folder in self.folders:
            (folder / name).write_text(text)

    def start(self, host: int, words: list[str], **variables: str) -> Started:
        """Start a command on a machine, in its folder. A variable that is None is not set."""
        setup = (
            f"hostname {NAMES[host]} && mount --bind {self._root}/hosts{host} /etc/hosts && "
            f"mount --bind {self._root}/resolv.conf /etc/resolv.conf && "
            f'mount --bind {self._root}/nsswitch.conf /etc/nsswitch.conf && exec "$@"'
        )
        command = self.network.wrap_command(
            host, ["unshare", "--uts", "--mount", "sh", "-c", setup, "sh", *words]
        )
        environment = {k: v for k, v in os.environ.items() if not k.endswith("_SOCKET_IFNAME")}
        environment = {k: v for k, v in (environment | VARIABLES | variables).items() if v is not None}
        log = self._root / f"{len(self._started)}-{NAMES[host]}.log"
        with log.open("w") as file:
            process = subprocess.Popen(
                command,
                cwd=self.folders[host],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        self._started.append(Started(process, log))
        return self._started[-1]

    def launch(self, host: int, line: str, verb: str = "launch", **variables: str) -> Started:
        """Type ``hf-decentral launch LINE`` into a shell on a machine."""
        return self.start(
            host, ["sh", "-c", f"exec {self.python} -m hf_decentral.cli {verb} {line}"], **variables
        )

    def launch_all(self, line: str) -> list[Started]:
        """Start the first machine, and paste the line that it prints on the others."""
        # The package's code counts as its version, and may be edited while tests run.
        first = self.launch(0, f"--machines {len(self.folders)} --allow-different versions {line}")
        return [first, *(self.launch(host, first.join_line()) for host in range(1, len(self.folders)))]

    def start_sshd(self, host: int, *options: str, **variables: str) -> Started:
        """Start sshd on a machine, with further lines of its configuration, and variables for its logins."""
        sshd.make_client_command(self._root)
        shared = {k: v for k, v in os.environ.items() if k.startswith(warm.READ_BY_IMPORTS)}
        command = sshd.make_server_command(
            self._root, self.address(host), shared | VARIABLES | variables, options
        )
        server = self.start(host, command)
        server.expect("Server listening")
        return server

    def allow_only_ssh(self, host: int) -> None:
        """Let machine 0 accept no connection, or another one only ssh. This also repairs a cut link."""
        self.firewall(host, *sshd.FIREWALL, *[f"tcp dport {sshd.PORT} accept"] * bool(host), "reject")

    def rent(self, *options: str, **variables: str) -> list[Started]:
        """Make machine 0 one at home, and the others rented containers; return their sshds."""
        for host in range(len(self.folders)):
            self.allow_only_ssh(host)
        return [self.start_sshd(host, *options, **variables) for host in range(1, len(self.folders))]

    def rent_with_own_homes(self, **variables: str) -> list[Started]:
        """Rent the machines as ``rent`` does, each with a home folder in which keys can be authorized."""
        servers = []
        for host in range(len(self.folders)):
            self.allow_only_ssh(host)
            if host:
                (home := self.home(host)).mkdir(exist_ok=True)
                keys = f'AuthorizedKeysFile "{self._root}/user.pub" "{home}/.ssh/authorized_keys"'
                servers.append(self.start_sshd(host, keys, HOME=str(home), **variables))
        return servers

    def home(self, host: int) -> Path:
        return self._root / f"home of {NAMES[host]}"

    def read_log(self) -> str:
        """Return the log of the first machine's latest launch."""
        logs = self.folders[0].glob(".hf-decentral/*/launch.log")
        return max(logs, key=lambda path: path.stat().st_mtime).read_text()

    def cut(self, host: int) -> None:
        """Drop all packets that reach a machine from the others."""
        self.firewall(host, *sshd.FIREWALL[:1], "ct state established drop", "drop")

    def launch_by_ssh(self, line: str, verb: str = "launch", **variables: str) -> Started:
        """Start all machines from the first, or run another command that takes ``--ssh``."""
        targets = ",".join(f"{self.address(k)}:{folder}" for k, folder in enumerate(self.folders) if k)
        flags = shlex.join(["--ssh", targets, "--ssh-command", sshd.make_client_command(self._root)])
        return self.launch(0, f"{flags} {line}", verb, **variables)

    def listeners(self, host: int) -> list[str]:
        """Return the ``ADDRESS:PORT`` of all TCP and UDP listeners of a machine."""
        table = subprocess.check_output(self.network.wrap_command(host, ["ss", "-Htuln"]), text=True)
        return [line.split()[4] for line in table.splitlines()]

    def processes(self, host: int) -> list[int]:
        """Return the processes that live on a machine."""
        name = self.network.wrap_command(host, [])[-1]
        return list(map(int, subprocess.check_output(["ip", "netns", "pids", name], text=True).split()))

    def wait_until_empty(self) -> None:
        for host in range(len(self.folders)):
            wait_until(
                lambda host=host: not self.processes(host), f"the end of all processes on {NAMES[host]}"
            )

    def power_off(self, host: int) -> None:
        """Kill a machine's processes without a packet to the others; ``firewall(host)`` reconnects it."""
        self.firewall(host, "drop", hook="output")
        self.kill(host)

    def kill(self, host: int) -> None:
        """Kill all processes of a machine, and wait until they are gone and their ports are free."""

        def none_was_left():
            pids = self.processes(host)
            for pid in pids:
                with suppress(psutil.Error):
                    psutil.Process(pid).kill()
            return not pids

        wait_until(none_was_left, f"the end of the killed processes on {NAMES[host]}")

    def _kill_all(self) -> None:
        for host in range(len(self.folders)):
            self.kill(host)
        for started in self._started:
            started.process.kill()
            started.process.wait()
