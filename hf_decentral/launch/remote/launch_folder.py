"""Keep a local folder for each launch, ``.hf-decentral/DATE-TIME-ID``, which leads back to its run.

launch.log       what the launcher and its workers have printed
remote.log       what a detached run has printed, once it is collected
command.json     the script and its arguments
launch.json      the ``Launch``; absent if this launch has only attached to another's run
lock             locked while the launcher runs
outputs          the paths that the workers have declared
progress.json    the last step and loss that are known here
uploaded.json    the size and time of each file that the set-up has offered
downloaded.json  the same for each file that was downloaded
checkpoint       the path of the last checkpoint that was downloaded
N-HOST/          downloaded files that have no other place
replaced/        the files whose place downloaded ones have taken
"""

from __future__ import annotations

import json
import os
import re
import secrets
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from hf_decentral.errors import DecentralizedError, LaunchError
from hf_decentral.launch.guard import LOG_VARIABLE
from hf_decentral.launch.output import format_names, print_message, write_to_log
from hf_decentral.launch.remote.agent.protocol import RECORDS, read_record, write_record
from hf_decentral.launch.remote.agent.records import ID_DIGITS, StoredRun, is_locked, take_lock
from hf_decentral.launch.remote.agent.results import read_outputs
from hf_decentral.launch.remote.agent.runs import Progress
from hf_decentral.launch.ssh.target import SshTarget, parse_ssh_targets
from hf_decentral.migrations import LAUNCH_VERSION, upgrade_launch
from hf_decentral.utils.launched import OUTPUTS_VARIABLE, RUN_VARIABLE, append_output

LOG_NAME = "launch.log"
LOG_NOTICE = f"The log is {RECORDS}/"
"""How the output of every launch begins."""


@dataclass(frozen=True)
class Launch:
    """What later commands need of the launch that began a run, and how it has ended. It stays local.

    Attributes:
        ssh: each machine, as ``HOST:FOLDER``.
        checksums: those of the script and its configuration, for a run whose upload is not known here.
        line: the command as the user would type it again.
        process: the id of the local launcher's process.
        protected: the paths that ``--on-finish`` and ``--ssh-command`` name, which no download may write.
        is_collected: whether all results are here, so that no machine need be asked.
        doubt: why results may lie where nobody has looked, or "".
        is_preparing: whether the set-up has not ended yet.
        is_forgotten: whether the user has given the run up.
    """

    ssh: list[str] = field(default_factory=list)
    ssh_command: str = "ssh"
    remote_python: str = ""
    is_detached: bool = False
    script: list[str] = field(default_factory=list)
    checksums: dict[str, str] = field(default_factory=dict)
    line: str = ""
    process: int = 0
    started: float = 0.0
    output_dir: str = ""
    on_finish: str = ""
    protected: list[str] = field(default_factory=list)
    max_copy_mb: float | None = None
    exit_status: int | None = None
    seconds: float | None = None
    is_collected: bool = False
    doubt: str = ""
    is_preparing: bool = False
    is_forgotten: bool = False

    @property
    def is_unsettled(self) -> bool:
        """Whether a remote machine may hold a result that is not here."""
        return bool(self.ssh and (self.doubt or not self.is_collected))

    def parse_targets(self) -> list[SshTarget]:
        """Return the run's machines."""
        targets = parse_ssh_targets(self.ssh_command, self.ssh, self.remote_python)
        return [target.forbid_agent() for target in targets]


class LaunchFolder:
    """The folder of one launch. A new one exists only after :meth:`create`.

    Attributes:
        id: that of the run, if the launch has begun one.
    """

    def __init__(self, path: Path | None = None) -> None:
        self.path = path or _make_path(secrets.token_hex(ID_DIGITS // 2))
        self.id = self.path.name.rpartition("-")[2]
        self.log = self.path / LOG_NAME
        self.remote_log = self.path / "remote.log"
        self._unsaved: Launch | None = None

    @classmethod
    def list_earlier(cls) -> list[LaunchFolder]:
        """Return the launches in the working folder, the latest first."""
        found = sorted(Path(RECORDS).glob("*/command.json"), key=lambda path: path.stat().st_mtime)
        return [cls(path.parent) for path in reversed(found)]

    @classmethod
    def list_runs(cls) -> list[LaunchFolder]:
        """Return the launches that have begun a run or are preparing one, the latest first."""
        return list(cls.read_runs())

    @classmethod
    def read_runs(cls) -> dict[LaunchFolder, Launch]:
        """Return the folders of :meth:`list_runs` with their descriptions."""
        folders = (cls(path.parent) for path in Path(RECORDS).glob("*/launch.json"))
        listed = [(run, launch) for run in folders if run._is_listed(launch := run.launch)]
        return dict(sorted(listed, key=lambda pair: pair[1].started, reverse=True))

    def _is_listed(self, launch: Launch) -> bool:
        return self.is_launcher_alive if launch.is_preparing else not launch.is_forgotten

    @classmethod
    def find_run(cls, run_id: str) -> LaunchFolder:
        """Return the folder of a run by its id, or for "" that of the latest.

        Raises:
            LaunchError: there is none.
        """
        runs = cls.list_runs()
        if found := next((run for run in runs if run_id.lower() in ("", run.id, run.path.name)), None):
            return found
        raise LaunchError(
            f"no run {run_id!r} was launched from this folder"
            if run_id
            else "this folder has launched no run",
            f"expected one of {format_names(run.id for run in runs)}" if runs else f"expected {RECORDS} here",
            "go to the launch's folder, or list a machine's runs with `hf-decentral status --ssh HOST`",
        )

    @classmethod
    def adopt_run(cls, run_id: str, launch: Launch) -> LaunchFolder:
        """Return a remote run's folder; make one with ``launch`` if 0.2.0 or another folder has begun it."""
        if not re.fullmatch(r"[0-9a-f]+", run_id):
            raise LaunchError(f"a machine names the run {run_id!r}", "expected hex digits", "do not trust it")
        if known := next(Path(RECORDS).glob(f"*-{run_id}/launch.json"), None):
            return cls(known.parent)
        folder = cls(_make_path(run_id))
        folder.save(launch)
        with suppress(OSError):
            (folder.path / "command.json").write_text("[]")
        return folder

    def create(self) -> None:
        """Create the folder, which only the user can read, since a script may print anything."""
        self.path.mkdir(0o700, parents=True, exist_ok=True)
        if not (ignore := self.path.parent / ".gitignore").exists():
            ignore.write_text("*\n")

    @property
    def launch(self) -> Launch:
        """What was last saved."""
        record = upgrade_launch(read_record(self.path / "launch.json"), self.path)
        stored = TypeAdapter(Launch).validate_python(record)
        return self._unsaved or stored

    def save(self, launch: Launch) -> None:
        """Store a description of the run. A folder that cannot be written must not stop it."""
        is_written = self.write("launch", {"version": LAUNCH_VERSION, **asdict(launch)})
        self._unsaved = None if is_written else launch

    def update(self, **changes: Any) -> None:
        """Change fields of the description."""
        self.save(replace(self.launch, **changes))

    def write(self, name: str, content: dict[str, Any]) -> bool:
        """Write one of the JSON files, and return whether the disk has taken it."""
        with suppress(OSError):
            self.create()
            write_record(self.path / f"{name}.json", content)
            return True
        return False

    def read_stamps(self, name: str) -> dict[str, list[int]]:
        """Return the content of ``uploaded.json`` or ``downloaded.json``."""
        return read_record(self.path / f"{name}.json")

    @property
    def is_launcher_alive(self) -> bool:
        """Whether the local launcher still runs."""
        return is_locked(self.path / "lock")

    @property
    def progress(self) -> Progress:
        """What the local workers have reported, or the remote ones by the last collection."""
        return Progress.read(self.path)

    def get_side_folder(self, position: int, target: SshTarget) -> Path:
        """Return the folder for those of a machine's files that have no other place."""
        return self.path / f"{position}-{target.plain_name}"

    def list_outputs(self) -> list[str]:
        """Return the declared output folders, as the script has named them."""
        outputs = read_outputs(self.path / "outputs", os.curdir)
        return [output.path for output in outputs if not output.is_file]

    def add_outputs(self, folders: Sequence[Path]) -> None:
        """Note, for later launches, the local folders that have received a remote run's output."""
        known = self.list_outputs()
        for folder in folders:
            if str(folder) not in known:
                append_output(self.path / "outputs", folder)

    def note_checkpoint(self, path: Path) -> None:
        """Record where the latest checkpoint of a detached run is."""
        with suppress(OSError):
            (self.path / "checkpoint").write_bytes(os.fsencode(path))

    def read_checkpoint(self) -> str:
        """Return what :meth:`note_checkpoint` has recorded, or ""."""
        with suppress(OSError):
            return os.fsdecode((self.path / "checkpoint").read_bytes())
        return ""

    def has_command(self, command: Sequence[str]) -> bool:
        """Return whether this launch ran a script with these arguments."""
        with suppress(OSError, ValueError):
            return bool(json.loads((self.path / "command.json").read_bytes()) == list(command))
        return False

    @contextmanager
    def keep_output(self, command: Sequence[str]) -> Iterator[None]:
        """Have this process and those that it starts write to the log, inside a ``with`` block."""
        variables = {LOG_VARIABLE: self.log, OUTPUTS_VARIABLE: self.path / "outputs"}
        try:
            self.create()
            (self.path / "command.json").write_text(json.dumps(command))
        except OSError as error:
            print_message(f"Warning: this launch keeps no log, since {RECORDS} cannot be written ({error}).")
        else:
            os.environ.update({name: str(path.absolute()) for name, path in variables.items()})
            print_message(f"{LOG_NOTICE}{self.log.relative_to(RECORDS)}")
        try:
            with ExitStack() as stack:
                with suppress(OSError):
                    stack.enter_context(take_lock(self.path / "lock"))
                yield
        except DecentralizedError as error:
            write_to_log(f"{type(error).__name__}: {error}\n")
            raise
        finally:
            for name in variables:
                os.environ.pop(name, None)


def find_current_run() -> StoredRun | None:
    """Return the record that a launcher on a machine of ``--ssh`` keeps in place of a launch folder."""
    return StoredRun.find(os.curdir, os.environ.get(RUN_VARIABLE, ""))


def _make_path(run_id: str) -> Path:
    return Path(RECORDS, f"{time.strftime('%F-%H%M%S')}-{run_id}")
