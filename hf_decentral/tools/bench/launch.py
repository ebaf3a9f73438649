"""Start and stop one process per worker, with torchrun's variables, on emulated hosts or loopback."""

from __future__ import annotations

import ctypes
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from hf_decentral.errors import LaunchError
from hf_decentral.tools.bench.namespaces import NamespaceHosts
from hf_decentral.tools.bench.settings import WorkloadSettings
from hf_decentral.utils.launched import SHUTDOWN_SECONDS, get_shutdown_timeout

RESULT_FILE_VARIABLE = "HF_DECENTRAL_BENCH"
"""The environment variable with the path for worker 0's result. Only :func:`rerun_command_on_workers` sets
it.
"""

_POLL_SECONDS = 0.05
_GRACE_SECONDS = 35.0  # time to save; torchrun ends its workers after 30 s by default
_LAST_LINES = 40
_PR_SET_PDEATHSIG = 1  # from linux/prctl.h


def reserve_port() -> int:
    """Reserve a free loopback port for the workers' rendezvous, and return its number.

    The port is left in TCP's TIME_WAIT state, so the system does not assign it to others for a minute.
    Torch's store can still bind it, because it uses SO_REUSEADDR.
    """
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        server.accept()[0].close()
        return int(server.getsockname()[1])


class LoopbackHosts:
    """Hosts without network emulation: local processes that communicate over loopback."""

    def __init__(self, hosts: int) -> None:
        self.hosts = hosts

    @property
    def rendezvous_env_vars(self) -> dict[str, str]:
        """The environment variables with which workers find each other."""
        return {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(reserve_port()), "GLOO_SOCKET_IFNAME": "lo"}

    def wrap_command(self, host: int, command: Sequence[str]) -> list[str]:
        """Return the command unchanged: loopback hosts need no wrapper."""
        return list(command)


Hosts = NamespaceHosts | LoopbackHosts
"""The kinds of hosts on which workers can be started."""


def rerun_command_on_workers(settings: WorkloadSettings, argv: Sequence[str]) -> dict[str, Any]:
    """Run ``hf-decentral`` with the arguments ``argv`` on every worker, and return worker 0's result."""
    hosts, workers_per_host = settings.workers
    with tempfile.TemporaryDirectory(prefix="hfd-bench-") as folder:
        result = Path(folder) / "result.json"
        command = [sys.executable, "-m", "hf_decentral.cli", *argv]
        more = {RESULT_FILE_VARIABLE: str(result)}
        try:
            if settings.link == "none":
                run_workers(LoopbackHosts(hosts), workers_per_host, command, more)
            else:
                with NamespaceHosts(settings.get_link_rates(hosts), settings.latency) as shaped:
                    run_workers(shaped, workers_per_host, command, more)
        except LaunchError:
            if not result.exists():
                raise
        content: dict[str, Any] = json.loads(result.read_text(encoding="utf-8"))
        return content


def run_workers(
    hosts: Hosts, workers_per_host: int, command: Sequence[str], extra: Mapping[str, str] | None = None
) -> None:
    """Run a command once per worker, and wait until all succeed. Only worker 0's output is shown.

    Args:
        hosts: the hosts to run on; namespaces must already be entered.
        extra: variables for all workers, besides torchrun's.

    Raises:
        LaunchError: a worker failed; the end of its stderr is printed and all others are ended.
    """
    with tempfile.TemporaryDirectory(prefix="hfd-bench-") as folder:
        logs = [Path(folder) / f"{rank}.txt" for rank in range(hosts.hosts * workers_per_host)]
        shared = {
            **os.environ,
            **_make_common_worker_environment(hosts, len(logs), workers_per_host),
            **(extra or {}),
        }
        workers: list[subprocess.Popen[bytes]] = []
        try:
            for rank, log in enumerate(logs):
                host, local = divmod(rank, workers_per_host)
                own = {"RANK": rank, "LOCAL_RANK": local, "GROUP_RANK": host, "NODE_RANK": host}
                environment = {**shared, **{name: str(value) for name, value in own.items()}}
                if isinstance(hosts, NamespaceHosts):
                    environment |= hosts.get_nccl_variables(host)
                workers.append(
                    start_worker(hosts.wrap_command(host, command), environment, log, show_output=rank == 0)
                )
            failed = _wait_for_workers(workers)
        finally:
            terminate_workers(workers)
        if failed is None:
            return
        if failed:  # worker 0 wrote to this terminal already
            lines = logs[failed].read_text(encoding="utf-8", errors="replace").splitlines()
            sys.stderr.write("\n".join(lines[-_LAST_LINES:]) + "\n")
        raise LaunchError(
            f"worker {failed} {describe_exit(workers[failed].returncode)}",
            "expected exit code 0; this worker's output is above, and the others were stopped",
            "fix the error above, or run `hf-decentral doctor` to check this machine",
        )


def describe_exit(code: int) -> str:
    """Return a phrase for a process's return code, which is negative after a signal."""
    return f"was ended by signal {-code}" if code < 0 else f"ended with exit code {code}"


def terminate_workers(workers: Sequence[subprocess.Popen[bytes]]) -> None:
    """Stop the running workers and their children: SIGTERM first, then SIGKILL after a grace period."""
    running = [worker for worker in workers if worker.poll() is None]
    for worker in running:
        signal_process_group(worker, signal.SIGTERM)
    until = time.monotonic() + _GRACE_SECONDS + max(0, get_shutdown_timeout() - SHUTDOWN_SECONDS)
    for worker in running:
        try:
            worker.wait(max(0.0, until - time.monotonic()))
        except (subprocess.TimeoutExpired, KeyboardInterrupt):
            until = 0.0  # a second Ctrl-C: no more grace
            signal_process_group(worker, signal.SIGKILL)
            worker.wait()


_received_signals: list[int] = []  # signals that asked this process to end


@contextmanager
def exit_on_signals(*more: signal.Signals) -> Iterator[None]:
    """Turn SIGTERM, SIGHUP, SIGUSR1 and ``more`` into ``SystemExit`` in the block, so that cleanup runs."""

    def raise_exit(number: int, frame: object) -> None:
        _received_signals.append(number)
        raise SystemExit(128 + number)

    _received_signals.clear()
    numbers = (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, *more)
    handled = [number for number in numbers if signal.getsignal(number) != signal.SIG_IGN]  # respect nohup
    before = {number: signal.signal(number, raise_exit) for number in handled}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
        _received_signals.clear()


def exit_if_signalled() -> None:
    """Raise the ``SystemExit`` of :func:`exit_on_signals` again, since Python swallows one during a fork."""
    if _received_signals:
        raise SystemExit(128 + _received_signals[0])


def _make_common_worker_environment(hosts: Hosts, workers: int, workers_per_host: int) -> dict[str, str]:
    """Return the environment variables that are the same for all workers."""
    package = str(Path(__file__).resolve().parents[3])
    return {
        **hosts.rendezvous_env_vars,
        "WORLD_SIZE": str(workers),
        "LOCAL_WORLD_SIZE": str(workers_per_host),
        "OMP_NUM_THREADS": "1",
        "TOKENIZERS_PARALLELISM": "false",
        # A namespace has no name service, of which torch would warn at every connection.
        "TORCH_CPP_LOG_LEVEL": os.environ.get("TORCH_CPP_LOG_LEVEL", "ERROR"),
        # The workers import the package that started them, wherever they are.
        "PYTHONPATH": os.pathsep.join(filter(None, (package, os.environ.get("PYTHONPATH", "")))),
    }


def start_worker(
    command: Sequence[str], environment: Mapping[str, str], log_path: Path, show_output: bool
) -> subprocess.Popen[bytes]:
    """Start a worker process in its own session.

    Ctrl-C then reaches only the parent process, which stops the workers itself.
    """
    with log_path.open("wb") as stream:
        return subprocess.Popen(
            command,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=None if show_output else subprocess.DEVNULL,
            stderr=None if show_output else stream,
            start_new_session=True,
            preexec_fn=_make_kill_on_parent_exit_hook(),
        )


def _make_kill_on_parent_exit_hook() -> Callable[[], None] | None:
    """Return a ``preexec_fn`` that has Linux kill the worker when this process dies; None elsewhere."""
    if not sys.platform.startswith("linux"):
        return None
    libc = ctypes.CDLL(None)  # loaded here: between fork and exec little is allowed
    return lambda: libc.prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL))


def _wait_for_workers(workers: Sequence[subprocess.Popen[bytes]]) -> int | None:
    """Wait until all workers succeed or one fails; return the failed one's rank, or None."""
    while True:
        exit_if_signalled()
        codes = [worker.poll() for worker in workers]
        failed = next((rank for rank, code in enumerate(codes) if code), None)
        if failed is not None or all(code == 0 for code in codes):
            return failed
        time.sleep(_POLL_SECONDS)


def signal_process_group(worker: subprocess.Popen[bytes], signum: int) -> None:
    """Send a signal to a worker and its children, unless they have ended."""
    try:
        os.killpg(worker.pid, signum)
    except ProcessLookupError:
        worker.poll()
