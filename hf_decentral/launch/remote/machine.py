"""One remote machine with its working folder and its runs, and the group of those of one command."""

from __future__ import annotations

import base64
import subprocess
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cached_property

from hf_decentral.errors import LaunchError
from hf_decentral.launch.remote.agent import files, results, runs
from hf_decentral.launch.remote.agent.records import RunRecord
from hf_decentral.launch.remote.agent.results import Listing, RemoteFile
from hf_decentral.launch.remote.agent.runs import DetachedLauncher, RunStatus
from hf_decentral.launch.remote.connection import AgentConnection
from hf_decentral.launch.ssh.master import SharedLogins
from hf_decentral.launch.ssh.target import SshTarget


class RemoteMachine:
    """Connects in the background, and again after a lost connection. Call :meth:`close` at the end.

    Any thread may use it. Every call raises a LaunchError if the machine fails or does not answer.
    """

    def __init__(self, target: SshTarget) -> None:
        self.target = target
        self.folder = target.folder
        self._turn = threading.Lock()
        self._is_closed = False
        self._thread = ThreadPoolExecutor(1)  # waits for the login, and lasts as long as the client must
        self._connection = self._thread.submit(AgentConnection, target)
        self._is_used = False

    def __str__(self) -> str:
        return str(self.target)

    # ---- the connection ----

    @property
    def is_connected(self) -> bool:
        """Whether the last connection still exists."""
        return not self._connection.exception() and self._connection.result().is_open()

    def call[**Arguments, Result](
        self, function: Callable[Arguments, Result], *args: Arguments.args, **kwargs: Arguments.kwargs
    ) -> Result:
        """Run a function of ``agent/`` there, and return its result, which is checked against its type."""
        with self._turn:
            if self._is_used and not (self._is_closed or self.is_connected):
                _close_if_opened(self._connection)
                self._connection = self._thread.submit(AgentConnection, self.target)
            self._is_used = True
            return self._connection.result().call(function, *args, **kwargs)

    def start_beside(self, command: Sequence[str]) -> subprocess.Popen[bytes]:
        """Start a further client of this machine, such as rsync, which :meth:`close` ends too."""
        return self._connection.result().start_beside(command)

    def close(self) -> None:
        """End the connection, and whatever runs through it. Runs continue."""
        self._is_closed = True
        self._connection.add_done_callback(_close_if_opened)
        self._thread.shutdown(wait=False)

    @cached_property
    def rsync(self) -> files.Rsync | None:
        """The machine's rsync, if it has one."""
        return self.call(files.find_rsync)

    # ---- runs ----

    def list_open_runs(self) -> list[RunStatus]:
        """Return the working folder's runs that are active or not collected, the oldest first."""
        return self.call(runs.list_open_runs, self.folder)

    def list_all_runs(self, other_folders: Sequence[str]) -> list[RunStatus]:
        """Return the open runs of every folder that the machine knows, and of these, with what they hold."""
        return self.call(runs.list_runs_of_machine, [self.folder, *other_folders])

    def read_run(self, run_id: str, wait_seconds: float = 0.0) -> RunStatus | None:
        """Return a run's status, after waiting a while for its end; None if the folder has no such run."""
        return self.call(runs.read_run, self.folder, run_id, wait_seconds)

    def select_recorded(self, wanted: list[tuple[str, str]]) -> list[tuple[str, str]]:
        """Return those pairs of a working folder and a run's id for which the machine has a record."""
        return self.call(runs.select_recorded, wanted) if wanted else []

    def read_output(self, run_id: str, offset: int) -> tuple[RunStatus, bytes]:
        """Return a detached run's status, and what it has printed after ``offset``."""
        status, output = self.call(runs.read_output, self.folder, run_id, offset)
        if status is None:
            raise LaunchError(
                f"{self} no longer has this run", "expected the same machine and disk", "launch again"
            )
        return status, base64.b64decode(output)

    def claim(self, record: RunRecord, changed: Sequence[str], changes_packages: bool) -> RunStatus | None:
        """Record a new run; or return the run that it, or its set-up's changes, would harm."""
        return self.call(runs.claim_folder, self.folder, record, list(changed), changes_packages)

    def start_run(self, run_id: str, launcher: DetachedLauncher) -> None:
        """Start the launcher of a claimed run, detached from this connection."""
        self.call(runs.start_run, self.folder, run_id, launcher)

    def signal_run(self, run_id: str, number: int) -> None:
        """Send SIGINT or SIGTERM to a detached run."""
        self.call(runs.signal_run, self.folder, run_id, number)

    def close_run(self, run_id: str) -> bool:
        """Mark a run as collected if nothing of it exists only there, and return whether that is so."""
        return self.call(runs.close_run, self.folder, run_id)

    # ---- files ----

    def list_results(self, run_id: str, outputs: Sequence[str]) -> Listing:
        """Return the files that a run has written, also in output folders that other machines have named."""
        return self.call(results.list_results, self.folder, run_id, list(outputs))

    def list_paths(self, paths: Sequence[str]) -> Listing:
        """Return the files of any age below some paths."""
        return self.call(results.list_paths, self.folder, list(paths))

    def list_absent(self, paths: Sequence[str]) -> list[str]:
        """Return those paths that do not exist there."""
        return self.call(files.list_absent, self.folder, list(paths))

    def hash_files(self, paths: Sequence[str], sizes: dict[str, int] | None = None) -> dict[str, str]:
        """Return the checksums of those files that can be read; for some, of their first ``sizes`` bytes."""
        return self.call(files.hash_files, self.folder, list(paths), sizes) if paths else {}

    def mark_downloaded(self, downloaded: Sequence[RemoteFile]) -> None:
        """Record that these files no longer exist only there."""
        if downloaded:
            self.call(
                results.mark_downloaded, self.folder, {str(file.path): file.stamp for file in downloaded}
            )


def _close_if_opened(connection: Future[AgentConnection]) -> None:
    if not connection.exception():
        connection.result().close()


class MachineGroup:
    """Some remote machines, with one ssh login to each. Always call :meth:`close` at the end.

    Args:
        silence_seconds: the outage that the logins must outlast.
    """

    def __init__(self, targets: Sequence[SshTarget], silence_seconds: float = 0.0) -> None:
        self._given = targets
        self._silence_seconds = silence_seconds
        self.logins = SharedLogins(targets, silence_seconds)

    @cached_property
    def machines(self) -> list[RemoteMachine]:
        """The machines, in the order of ``--ssh``. They connect at the first use of this list."""
        return [RemoteMachine(target) for target in self.logins.targets]

    @property
    def first(self) -> RemoteMachine:
        """The machine that runs the launcher of a detached run."""
        return self.machines[0]

    @property
    def is_first_connected(self) -> bool:
        """Whether the first machine is connected. Unlike :attr:`first`, it starts no connection."""
        return any(machine.is_connected for machine in vars(self).get("machines", [])[:1])

    def reconnect(self) -> None:
        """Start to log in again, in place of all present connections."""
        self.close()
        self.logins = SharedLogins(self._given, self._silence_seconds)
        vars(self).pop("machines", None)

    def close(self) -> None:
        """End all connections. Detached runs continue."""
        for machine in vars(self).get("machines", ()):
            machine.close()
        self.logins.close()
