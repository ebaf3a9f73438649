"""Keep a folder for each launch in the working folder: ``.hf-decentral/DATE-TIME-ID``.

launch.log      what the launcher and its workers have printed
command.json    the script and its arguments
outputs         the folders that the workers have declared as their output
checkpoint      the path of the last checkpoint that was fetched
N-HOST/         fetched files that have no place in an output folder
replaced/       an earlier run's files, whose place fetched ones have taken
"""

from __future__ import annotations

import json
import os
import secrets
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from hf_decentral.errors import DecentralizedError
from hf_decentral.launch.guard import LOG_VARIABLE
from hf_decentral.launch.output import print_message, write_to_log
from hf_decentral.launch.setup.remote.results import read_outputs
from hf_decentral.utils.launched import OUTPUTS_VARIABLE

RECORDS, LOG_NAME = ".hf-decentral", "launch.log"
LOG_NOTICE = f"The log is {RECORDS}/"
"""How the output of every launch begins."""


class LaunchRecord:
    """The folder of one launch. A new one exists only after :meth:`create`."""

    def __init__(self, folder: Path | None = None) -> None:
        self.folder = folder or Path(RECORDS, f"{time.strftime('%F-%H%M%S')}-{secrets.token_hex(2)}")
        self.log = self.folder / LOG_NAME

    @classmethod
    def list_earlier(cls) -> list[LaunchRecord]:
        """Return the launches in this folder, the latest first."""
        found = sorted(Path(RECORDS).glob("*/command.json"), key=lambda path: path.stat().st_mtime)
        return [cls(path.parent) for path in reversed(found)]

    def create(self) -> None:
        """Create the folder, which only the user can read, since a script may print anything."""
        self.folder.mkdir(0o700, parents=True, exist_ok=True)
        (self.folder.parent / ".gitignore").write_text("*\n")

    def list_outputs(self) -> list[str]:
        """Return the declared output folders, as the script has named them."""
        return read_outputs(self.folder / "outputs", os.curdir)

    def note_checkpoint(self, path: Path) -> None:
        """Record where the latest checkpoint of a detached run is."""
        with suppress(OSError):
            (self.folder / "checkpoint").write_bytes(os.fsencode(path))

    def read_checkpoint(self) -> str:
        """Return what :meth:`note_checkpoint` has recorded, or ""."""
        with suppress(OSError):
            return os.fsdecode((self.folder / "checkpoint").read_bytes())
        return ""

    def has_command(self, command: Sequence[str]) -> bool:
        """Return whether this launch ran a script with these arguments."""
        with suppress(OSError, ValueError):
            return bool(json.loads((self.folder / "command.json").read_bytes()) == list(command))
        return False

    @contextmanager
    def keep_output(self, command: Sequence[str]) -> Iterator[None]:
        """Have this process and those that it starts write to the log, inside a ``with`` block."""
        variables = {LOG_VARIABLE: self.log, OUTPUTS_VARIABLE: self.folder / "outputs"}
        try:
            self.create()
            (self.folder / "command.json").write_text(json.dumps(command))
        except OSError as error:
            print_message(f"Warning: this launch keeps no log, since {RECORDS} cannot be written ({error}).")
        else:
            os.environ.update({name: str(path.absolute()) for name, path in variables.items()})
            print_message(f"{LOG_NOTICE}{self.log.relative_to(RECORDS)}")
        try:
            yield
        except DecentralizedError as error:
            write_to_log(f"{type(error).__name__}: {error}\n")
            raise
        finally:
            for name in variables:
                os.environ.pop(name, None)
