"""Emulate several hosts on one machine: network namespaces on a bridge, with rate-limited links.

A token bucket (``tc tbf``) shapes outgoing traffic at the host's device and incoming traffic at the bridge's
port, so a link is full duplex at its rate. Latency, if any, is added at the port. All names contain the
creator's process id, so two benchmarks can run at once, and the next run can remove what a killed one left.
"""

from __future__ import annotations

import json
import logging
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil

from hf_decentral.errors import LaunchError
from hf_decentral.job.planner.units import parse_bit_rate
from hf_decentral.tools.bench.delay import emulate_link_latency

MAX_HOSTS = 250
DEVICE = "eth0"
_PREFIX = "hfd"  # a device's name has 15 characters at most: hfd, up to 7 digits of the process, p, the host
_NAME_PATTERN = re.compile(rf"{_PREFIX}(\d+)(b|[np]\d+)")
_NAMESPACES = Path("/run/netns")
_DEVICES = Path("/sys/class/net")
_STATISTICS_COMMAND = ("tc", "-statistics", "-json", "qdisc", "show", "dev", DEVICE)
QUEUE_SECONDS = 0.2
_BURST_BYTES = 64 * 1024  # the smallest token bucket
_NETEM_QUEUE_FRAMES = "1000000"  # a queue of delayed frames must not drop any


class NamespaceHosts:
    """Hosts emulated by network namespaces with links of limited bandwidth, inside a ``with`` block.

    Args:
        rates: the bandwidth of each host's link, such as ``"200mbit"``.
        latency: seconds from one host to another, one way.
        loss: the probability that a packet from one host to another is dropped.
        uploads: each host's upload bandwidth, if ``rates`` are only those of its downloads.
        queue_seconds: the longest wait in a link's queue; frames that would wait longer are dropped.

    Raises:
        SettingsError: a bandwidth that cannot be parsed.
        LaunchError: no root, no iproute2, or a kernel that refuses (on entering).
    """

    def __init__(
        self,
        rates: Sequence[str],
        latency: float = 0.0,
        loss: float = 0.0,
        uploads: Sequence[str] = (),
        queue_seconds: float = QUEUE_SECONDS,
    ) -> None:
        self.rates = tuple(rates)
        self.latency = latency
        self.loss = loss
        self.uploads = tuple(uploads)
        self.queue_seconds = queue_seconds
        self._delay_lines = ExitStack()
        self.hosts = len(self.rates)
        for rate in (*self.rates, *self.uploads):
            parse_bit_rate(rate)
        pid = os.getpid()
        self._name = f"{_PREFIX}{pid}"
        # Each run has its own bridge, so subnets could repeat; distinct ones are easier to debug.
        self._net = f"10.{128 + (pid >> 8) % 128}.{pid % 256}"

    @property
    def rendezvous_env_vars(self) -> dict[str, str]:
        """The variables with which workers find each other; a new namespace has all ports free."""
        return {"MASTER_ADDR": self.get_ip_address(0), "MASTER_PORT": "29500", "GLOO_SOCKET_IFNAME": DEVICE}

    def get_nccl_variables(self, host: int) -> dict[str, str]:
        """Return environment variables that force NCCL onto the rate-limited links, off shared memory, NVLink
        and InfiniBand.
        """
        return {
            "NCCL_HOSTID": f"{self._name}n{host}",
            "NCCL_NET": "Socket",
            "NCCL_SOCKET_IFNAME": DEVICE,
            "NCCL_IB_DISABLE": "1",
            "NCCL_MNNVL_ENABLE": "0",
        }

    def __enter__(self) -> NamespaceHosts:
        try:
            self._check_requirements_and_set_up()
            self._run_in_bridge_namespace("ip", "link", "add", f"{self._name}b", "type", "bridge")
            self._run_in_bridge_namespace("ip", "link", "set", f"{self._name}b", "up")
            for host in range(self.hosts):
                self._add_host(host)
        except BaseException:
            self.remove_namespaces()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self.remove_namespaces()

    def get_ip_address(self, host: int) -> str:
        """Return the IP address at which the other hosts reach this one."""
        return f"{self._net}.{host + 1}"

    def wrap_command(self, host: int, command: Sequence[str]) -> list[str]:
        """Return the command line that runs ``command`` inside a host."""
        return ["ip", "netns", "exec", f"{self._name}n{host}", *command]

    def reduce_cpu_cost(self) -> None:
        """Let the links pass TCP's large segments whole, as a network card with segmentation offload does.

        A segment above the token bucket's size is split into frames, which takes CPU time from the workers.
        """
        for host in range(self.hosts):
            words = ("ip", "link", "set", DEVICE, "gso_max_size", str(_BURST_BYTES * 3 // 4))
            with suppress(LaunchError):  # older kernels cannot change it
                _run_command(*self.wrap_command(host, words))

    def read_sent_bytes(self, host: int) -> int:
        """Return the bytes that a host has sent since it was created, including frame headers."""
        return _parse_sent_bytes(_run_command(*self.wrap_command(host, _STATISTICS_COMMAND)))

    def remove_namespaces(self) -> None:
        """Remove all namespaces and devices. A second Ctrl-C cannot interrupt this."""
        with _defer_signals():
            self._delay_lines.close()
            prefixes = (f"{self._name}n", f"{self._name}b", f"{self._name}p")
            names = [name for name in _list_namespaces_and_devices() if name.startswith(prefixes)]
            _remove_namespaces_and_devices(names)

    def _check_requirements_and_set_up(self) -> None:
        check_namespace_requirements()
        remove_stale_namespaces()

    def _run_in_bridge_namespace(self, *words: str) -> None:
        """Run a command in the network namespace of the bridge."""
        _run_command(*words)

    def _create_namespace(self, host: int) -> str:
        """Create a host's network namespace, and return the name by which ``ip`` knows it."""
        _run_command("ip", "netns", "add", f"{self._name}n{host}")
        return f"{self._name}n{host}"

    def _add_host(self, host: int) -> None:
        space = self._create_namespace(host)
        port = f"{self._name}p{host}"
        rate = self.rates[host]
        # netem would drop whole batches of packets.
        netem = self.latency > 0 and not self.loss and _has_netem(f"{self._name}b")
        if (self.latency or self.loss) and not netem:
            if host == 0 and not self.loss:
                logging.getLogger(__name__).warning(
                    "This kernel has no netem, so this process delays the frames. Above a few hundred "
                    "Mbit/s, or on busy cores, links may not reach their bandwidth."
                )
            self._delay_lines.enter_context(emulate_link_latency(port, space, self.latency, self.loss))
            _run_command("ip", "link", "set", port, "txqueuelen", "10000")
            _run_command("ip", "link", "set", space, "netns", space, "name", DEVICE, "txqueuelen", "10000")
        else:
            self._run_in_bridge_namespace(
                "ip", "link", "add", port, "type", "veth", "peer", "name", DEVICE, "netns", space
            )
        self._run_in_bridge_namespace("ip", "link", "set", port, "master", f"{self._name}b", "up")
        for words in (
            ("ip", "addr", "add", f"{self.get_ip_address(host)}/24", "dev", DEVICE),
            ("ip", "link", "set", DEVICE, "up"),
            ("ip", "link", "set", "lo", "up"),
            make_rate_limit_command(DEVICE, self.uploads[host] if self.uploads else rate, self.queue_seconds),
        ):
            _run_command(*self.wrap_command(host, words))
        self._use_cubic(host)
        if netem:
            delay = ("netem", "delay", f"{self.latency * 1e6:.0f}us", "limit", _NETEM_QUEUE_FRAMES)
            _run_command("tc", "qdisc", "replace", "dev", port, "root", "handle", "1:", *delay)
        self._run_in_bridge_namespace(
            *make_rate_limit_command(
                port, rate, self.queue_seconds, ("parent", "1:1") if netem else ("root",)
            )
        )

    def _use_cubic(self, host: int) -> None:
        """Give a host the TCP that most users have. This kernel's default may be BBR, which ignores loss."""
        route = ("ip", "route", "replace", f"{self._net}.0/24", "dev", DEVICE, "congctl", "cubic")
        try:
            _run_command(*self.wrap_command(host, route))
        except LaunchError:
            logging.getLogger(__name__).debug(
                "This kernel has no CUBIC, so the emulated hosts use its default TCP."
            )


class RootlessNamespaceHosts(NamespaceHosts):
    """Emulated hosts without root, on kernels that allow unprivileged user namespaces.

    Each namespace is held by an idle process that ends with this one, so nothing can be left behind.
    """

    def __init__(self, rates: Sequence[str]) -> None:
        super().__init__(rates)
        self._holders: list[subprocess.Popen[str]] = []  # the bridge's, then each host's
        # An ordinary user's PATH often lacks tc.
        self._path = os.pathsep.join([*os.get_exec_path(), "/usr/sbin", "/sbin"])

    def wrap_command(self, host: int, command: Sequence[str]) -> list[str]:
        """Return the command that runs ``command`` inside a host."""
        return [*self._make_nsenter_command(self._holders[host + 1]), *command]

    def remove_namespaces(self) -> None:
        """Kill the idle processes that keep the namespaces alive; the kernel then removes them and their
        devices.
        """
        while self._holders:
            with self._holders.pop() as holder:
                holder.kill()

    def _check_requirements_and_set_up(self) -> None:
        for tool, path in (("ip", self._path), ("tc", self._path), ("unshare", None), ("nsenter", None)):
            if shutil.which(tool, path=path) is None:
                raise LaunchError(
                    f"the command {tool!r} was not found (emulated hosts need iproute2 and util-linux)",
                    "hosts and their links are made with ip, tc, unshare and nsenter",
                    "install it, or run with --link none on loopback",
                )
        self._start_namespace_keepalive_process("unshare", "--user", "--map-root-user", "--net")

    def _run_in_bridge_namespace(self, *words: str) -> None:
        _run_command(*self._make_nsenter_command(self._holders[0]), *words)

    def _create_namespace(self, host: int) -> str:
        return str(
            self._start_namespace_keepalive_process(
                *self._make_nsenter_command(self._holders[0]), "unshare", "--net"
            )
        )

    def _make_nsenter_command(self, holder: subprocess.Popen[str]) -> list[str]:
        enter = ["nsenter", f"--target={holder.pid}", "--user", "--net", "--preserve-credentials"]
        return [*enter, "env", f"PATH={self._path}"]

    def _start_namespace_keepalive_process(self, *unshare: str) -> int:
        """Start an idle process that keeps new namespaces alive; return its pid once they exist."""
        holder = subprocess.Popen(
            [*unshare, "sh", "-c", "echo ready; exec cat"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self._holders.append(holder)
        if holder.stdout is None or not holder.stdout.readline():
            raise LaunchError(
                f"a user namespace cannot be created ({' '.join(holder.communicate()[1].split())})",
                "emulated hosts need root, or a kernel that allows unprivileged user namespaces",
                "run it as root (sudo), or with --link none on loopback",
            )
        return holder.pid


def check_namespace_requirements() -> None:
    """Check that this process can create network namespaces.

    Raises:
        LaunchError: not root, or ``ip`` or ``tc`` is missing.
    """
    if os.geteuid() != 0:
        raise LaunchError(
            "shaped links need root, and this process is not root",
            "every host is a network namespace of its own, which only root can make",
            "run it as root (sudo), or with --link none on loopback, which needs no rights",
        )
    for tool in ("ip", "tc"):
        if shutil.which(tool) is None:
            raise LaunchError(
                f"the command {tool!r} was not found",
                "hosts and their links are made with ip and tc, of the package iproute2",
                "install iproute2, or run with --link none on loopback",
            )


def read_host_sent_bytes() -> int:
    """Return the bytes that this process's emulated host has sent, with all frame headers, as ``tc`` counts
    them.

    The device's ``tx_bytes`` would count only one header where the kernel batches several frames.
    """
    return _parse_sent_bytes(_run_command(*_STATISTICS_COMMAND))


def set_host_upload(rate: str) -> None:
    """Limit what this process's emulated host sends from now on, to a bandwidth such as ``"10gbit"``."""
    _run_command(*make_rate_limit_command(DEVICE, rate, QUEUE_SECONDS))


def _parse_sent_bytes(statistics: str) -> int:
    return sum(int(queue["bytes"]) for queue in json.loads(statistics))


def remove_stale_namespaces() -> list[str]:
    """Remove the namespaces and devices that killed benchmarks left behind, and return their names."""
    names = find_stale_namespaces()
    _remove_namespaces_and_devices(names)
    return names


def find_stale_namespaces() -> list[str]:
    """Return the namespaces and devices of benchmarks whose process no longer exists."""
    owners = {name: _NAME_PATTERN.fullmatch(name) for name in _list_namespaces_and_devices()}
    return [name for name, owner in owners.items() if owner and _has_ended(int(owner[1]))]


def _has_ended(process: int) -> bool:
    try:
        return bool(psutil.Process(process).status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


def _list_namespaces_and_devices() -> list[str]:
    """Return the names of all benchmarks' namespaces and devices, namespaces first."""
    folders = [folder for folder in (_NAMESPACES, _DEVICES) if folder.is_dir()]
    return [
        name for folder in folders for name in sorted(os.listdir(folder)) if _NAME_PATTERN.fullmatch(name)
    ]


def _remove_namespaces_and_devices(names: Sequence[str]) -> None:
    """Remove the named network namespaces and devices.

    Missing ones are ignored, since removing a namespace also removes its link to the bridge.
    """
    for name in names:
        kind = "netns" if (_NAMESPACES / name).exists() else "link"
        subprocess.run(["ip", kind, "del", name], capture_output=True, start_new_session=True)


def _has_netem(device: str) -> bool:
    try:
        _run_command("tc", "qdisc", "add", "dev", device, "root", "netem")
    except LaunchError:
        return False
    _run_command("tc", "qdisc", "del", "dev", device, "root")
    return True


def make_rate_limit_command(
    device: str, rate: str, queue_seconds: float, parent: Sequence[str] = ("root",)
) -> tuple[str, ...]:
    """Return the ``tc`` command that limits a network device to ``rate`` with a token bucket.

    The bucket holds 0.5 ms of traffic, which fast links need to reach their rate.
    """
    bits = parse_bit_rate(rate) or 0.0
    burst = max(_BURST_BYTES, int(bits / 8 / 2000))
    words = ("tc", "qdisc", "replace", "dev", device, *parent, "tbf", "rate", f"{bits:.0f}bit")
    return (*words, "burst", f"{burst}b", "latency", f"{queue_seconds * 1e6:.0f}us")


def _run_command(*words: str) -> str:
    """Run a command and return its output. It has its own session, so Ctrl-C cannot interrupt it halfway."""
    done = subprocess.run(words, capture_output=True, text=True, start_new_session=True)
    if done.returncode:
        cause = " ".join(done.stderr.split()) or str(done.returncode)
        raise LaunchError(
            f"`{' '.join(words)}` failed ({cause})",
            "this kernel and its rights must allow network namespaces, bridges, veth pairs and tc tbf",
            "in a container allow NET_ADMIN and SYS_ADMIN, or run with --link none on loopback",
        )
    return done.stdout


@contextmanager
def _defer_signals() -> Iterator[None]:
    """Block SIGINT, SIGTERM and SIGHUP until the ``with`` block ends."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM, signal.SIGHUP})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
