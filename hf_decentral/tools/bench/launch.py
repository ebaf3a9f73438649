"""Start, watch and end the processes of a run, for every command that measures or reproduces one."""

from __future__ import annotations

import ctypes
import json
import math
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Self

import psutil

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


class Processes:
    """Commands that run side by side. Leaving the ``with`` block ends them and their children.

    Each has a session of its own, so that Ctrl-C reaches only this process, which then ends them.

    Args:
        logs: each command's output is appended to its file, or goes to this terminal if that is None.
        may_save: whether they get SIGTERM and the time to save before they are killed.
    """

    def __init__(
        self,
        commands: Sequence[Sequence[str]],
        environments: Sequence[Mapping[str, str]],
        logs: Sequence[Path | None],
        working_folder: Path | None = None,
        may_save: bool = False,
    ) -> None:
        self._may_save = may_save
        self._processes: list[subprocess.Popen[bytes]] = []
        with ExitStack() as on_error, ExitStack() as files:
            on_error.push(self)
            for command, environment, log in zip(commands, environments, logs, strict=True):
                output = files.enter_context(log.open("ab")) if log else None
                process = subprocess.Popen(
                    command,
                    cwd=working_folder,
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    start_new_session=True,
                    preexec_fn=_make_kill_on_parent_exit_hook(),
                )
                self._processes.append(process)
            on_error.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        try:
            if self._may_save:
                self._terminate()
        finally:
            for member in self._list_running():
                with suppress(psutil.NoSuchProcess):
                    member.kill()
            for process in self._processes:
                with suppress(subprocess.TimeoutExpired):  # a process that is stuck in the driver never ends
                    process.wait(5)

    def poll(self) -> list[int | None]:
        """Return the exit codes; None for a command that still runs."""
        exit_if_signalled()
        return [process.poll() for process in self._processes]

    def wait_for_failure(self, seconds: float = math.inf) -> int | None:
        """Return the number of the first command that fails, or None once all have succeeded.

        Raises:
            TimeoutError: neither has happened in so many seconds.
        """
        until = time.monotonic() + seconds
        while None in (codes := self.poll()) and not any(codes):
            if time.monotonic() > until:
                raise TimeoutError
            time.sleep(_POLL_SECONDS)
        return next((number for number, code in enumerate(codes) if code), None)

    def _terminate(self) -> None:
        running = [process for process in self._processes if process.poll() is None]
        for process in running:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGTERM)
        until = time.monotonic() + _GRACE_SECONDS + max(0, get_shutdown_timeout() - SHUTDOWN_SECONDS)
        with suppress(subprocess.TimeoutExpired, KeyboardInterrupt):  # a second Ctrl-C ends the wait
            for process in running:
                process.wait(max(0.0, until - time.monotonic()))

    def _list_running(self) -> list[psutil.Process]:
        """Return the commands' processes, children first. torchrun's workers leave its process group."""
        running = []
        for process in self._processes:
            if process.poll() is None:
                with suppress(psutil.NoSuchProcess):
                    parent = psutil.Process(process.pid)
                    running += [*reversed(parent.children(recursive=True)), parent]
        return running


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
        package = str(Path(__file__).resolve().parents[3])
        shared = {
            **os.environ,
            **hosts.rendezvous_env_vars,
            "WORLD_SIZE": str(len(logs)),
            "LOCAL_WORLD_SIZE": str(workers_per_host),
            "OMP_NUM_THREADS": "1",
            "TOKENIZERS_PARALLELISM": "false",
            # A namespace has no name service, of which torch would warn at every connection.
            "TORCH_CPP_LOG_LEVEL": os.environ.get("TORCH_CPP_LOG_LEVEL", "ERROR"),
            # The workers import the package that started them, wherever they are.
            "PYTHONPATH": os.pathsep.join(filter(None, (package, os.environ.get("PYTHONPATH", "")))),
            **(extra or {}),
        }
        commands = []
        environments = []
        for rank in range(len(logs)):
            host, local = divmod(rank, workers_per_host)
            own = {"RANK": rank, "LOCAL_RANK": local, "GROUP_RANK": host, "NODE_RANK": host}
            environment = {**shared, **{name: str(value) for name, value in own.items()}}
            if isinstance(hosts, NamespaceHosts):
                environment |= hosts.get_nccl_variables(host)
            commands.append(hosts.wrap_command(host, command))
            environments.append(environment)
        with Processes(commands, environments, [None, *logs[1:]], may_save=True) as workers:
            failed = workers.wait_for_failure()
        if failed is None:
            return
        if failed:  # worker 0 wrote to this terminal already
            lines = logs[failed].read_text(encoding="utf-8", errors="replace").splitlines()
            sys.stderr.write("\n".join(lines[-_LAST_LINES:]) + "\n")
        raise LaunchError(
            f"worker {failed} {describe_exit(workers.poll()[failed] or 0)}",
            "expected exit code 0; this worker's output is above, and the others were stopped",
            "fix the error above, or run `hf-decentral doctor` to check this machine",
        )


def describe_exit(code: int) -> str:
    """Return a phrase for a process's return code, which is negative after a signal."""
    return f"was ended by signal {-code}" if code < 0 else f"ended with exit code {code}"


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


def _make_kill_on_parent_exit_hook() -> Callable[[], None] | None:
    """Return a ``preexec_fn`` that has Linux kill the worker when this process dies; None elsewhere."""
    if not sys.platform.startswith("linux"):
        return None
    libc = ctypes.CDLL(None)  # loaded here: between fork and exec little is allowed
    return lambda: libc.prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL))
