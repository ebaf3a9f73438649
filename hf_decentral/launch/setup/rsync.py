"""Run rsync between a folder here and one on another machine."""

from __future__ import annotations

import io
import os
import re
import shlex
import tempfile
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from hf_decentral.launch import shell
from hf_decentral.launch.output import escape_control_characters, print_progress
from hf_decentral.launch.setup.connection import SetupConnection
from hf_decentral.launch.setup.remote.files import find_rsync

_MARK = "hf-decentral starts rsync"
# rsync would take a greeting of .bashrc for its protocol. It needs ssh's status to notice a failure there.
_SKIP_GREETING = (
    f'skip() {{ while IFS= read -r line; do [ "$line" = "{_MARK}" ] && exec cat; done; }}; exec 3>&1; '
    'exit "$({ { "$@" 3>&- 4>&-; echo $? >&4; } | skip >&3; } 4>&1)"'
)
_FLAGS = (
    *("--from0", "--times", "--executability", "--info=progress2", "--timeout=600"),
    "--blocking-io",  # as cat needs it
    "--partial-dir=.hf-decentral-partial",
)
_NEGOTIATES_COMPRESSION = [3, 2]  # some builds of earlier versions refuse --compress
_PROGRESS = re.compile(r"\s*[\d,.]+\s+(\d+%)\s+(\S+/s)\s+\S+\s*(\(xfr.*?\))?")


class Folders(NamedTuple):
    """The two ends of a transfer."""

    here: str
    there: str
    is_upload: bool


def describe_missing_rsync(connection: SetupConnection) -> str:
    """Return a phrase that names the machine without rsync, or ""."""
    lacking = "this machine" if not find_rsync() else "" if connection.rsync else connection.target
    return f"the program rsync is not installed on {lacking}" if lacking else ""


def run_rsync(
    connection: SetupConnection, folders: Folders, names: Iterable[str], flags: Sequence[str] = ()
) -> str:
    """Copy the named files with their progress shown, and return why that has failed, or ""."""
    if problem := describe_missing_rsync(connection):
        return problem
    target, there = connection.target, shlex.quote(folders.there)
    # Older versions of rsync neither create nor quote the folder.
    server = f"echo; echo {_MARK}; " + f"mkdir -p -- {there} && " * folders.is_upload
    server += f'cd -- {there} && exec {shlex.quote(connection.rsync["path"])} "$@"'
    words = ["sh", "-c", _SKIP_GREETING, "sh", *target.make_client_command()]
    client = " ".join("'" + word.replace("'", "''") + "'" for word in words)
    if min(find_rsync()["version"], connection.rsync["version"]) >= _NEGOTIATES_COMPRESSION:
        flags = [*flags, "--compress"]
    # Not as the working folder, from which the user's ssh command may name its key.
    ends = [os.path.join(os.path.abspath(folders.here), ""), f"{target.host}:."]
    with tempfile.NamedTemporaryFile() as listed:
        listed.write(b"".join(b"./%b\0" % os.fsencode(name) for name in names))  # or "#a" would be a comment
        listed.flush()
        command = ["rsync", *_FLAGS, *flags, f"--files-from={listed.name}", "-e", client]
        command += ["--rsync-path", shell.wrap_script(server), *(ends if folders.is_upload else ends[::-1])]
        process, errors = connection.start_beside(command), []
        title = f"Copying to {target}" if folders.is_upload else f"Fetching from {target}"
        for line in io.TextIOWrapper(process.stdout or io.BytesIO(), errors="replace"):
            if progress := _PROGRESS.match(line):
                print_progress(f"{title}: {progress[1]} at {progress[2]}")
            if rest := line[progress.end() if progress else 0 :].strip():
                errors.append(rest)
        status = process.wait()
    print_progress("")
    return escape_control_characters(" ".join(errors[-4:]) or f"status {status}") if status else ""
