"""Run rsync between a folder here and one on another machine."""

from __future__ import annotations

import io
import os
import re
import shlex
import sys
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path

from hf_decentral.launch.output import escape_control_characters, print_progress
from hf_decentral.launch.remote.agent.files import find_rsync
from hf_decentral.launch.remote.machine import RemoteMachine
from hf_decentral.launch.ssh import shell

_MARK = "hf-decentral starts rsync"
# rsync would take a greeting of .bashrc for its protocol. It needs ssh's status to notice a failure there.
_REMOTE_SHELL = """
import contextlib, os, select, signal, subprocess, sys
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
ssh = subprocess.Popen({ssh!a} + sys.argv[3:], stdout=subprocess.PIPE)  # without rsync's host and program
for line in ssh.stdout:
    if line.strip() == b"{mark}":
        break
while data := ssh.stdout.read1(1 << 16):
    while data:  # cat would fail here, since openrsync's socket never blocks
        select.select([], [1], [])
        with contextlib.suppress(BlockingIOError):
            data = data[os.write(1, data):]
sys.exit(ssh.wait())
"""
_FLAGS = ("--from0", "--times", "--executability", "--timeout=600", "--partial-dir=.hf-decentral-partial")
_SENDS_PARENTS = [3, 0]  # with --no-implied-dirs; a newer rsync refuses a file that comes without them
_REPORTS_PROGRESS = [3, 1]  # macOS has 2.6.9, or openrsync in its place
_NEGOTIATES_COMPRESSION = [3, 2]  # some builds of earlier versions refuse --compress
_PROGRESS = re.compile(r"\s*[\d,.]+\s+(\d+%)\s+(\S+/s)\s+\S+\s*(\(xfr.*?\))?")


def describe_missing_rsync(machine: RemoteMachine) -> str:
    """Return a phrase that names the machine without rsync, or ""."""
    lacking = "this machine" if not find_rsync() else "" if machine.rsync else machine.target
    return f"the program rsync is not installed on {lacking}" if lacking else ""


def run_rsync(
    machine: RemoteMachine, here: str, there: str, names: Iterable[str], flags: Sequence[str], is_upload: bool
) -> str:
    """Copy the named files between a local and a remote folder; return why that has failed, or ""."""
    local = find_rsync()
    remote = machine.rsync
    if not (local and remote):
        return describe_missing_rsync(machine)
    if is_upload:
        flags = [*flags, "--no-implied-dirs" if local.version >= _SENDS_PARENTS else "--omit-dir-times"]
    if local.version >= _REPORTS_PROGRESS:
        flags = [*flags, "--info=progress2"]
    if min(local.version, remote.version) >= _NEGOTIATES_COMPRESSION:
        flags = [*flags, "--compress"]
    # A script starts the remote rsync: in flags, openrsync would strip its quotes.
    # Older versions of rsync neither create nor quote the folder.
    server = f"echo; echo {_MARK}; "
    if is_upload:
        server += f"mkdir -p -- {shlex.quote(there)} && "
    server += f'cd -- {shlex.quote(there)} && exec {shlex.quote(remote.path)} "$@"'
    ssh = [*machine.target.make_client_command(), "--", machine.target.destination, shell.wrap_script(server)]
    # Not as the working folder, from which the user's ssh command may name its key.
    ends = [os.path.join(os.path.abspath(here), ""), "remote:."]
    with tempfile.TemporaryDirectory() as scratch:
        listed = Path(scratch, "files")
        script = Path(scratch, "connect")
        listed.write_bytes(b"".join(b"./%b\0" % os.fsencode(name) for name in names))  # "#a" is a comment
        script.write_text(_REMOTE_SHELL.format(mark=_MARK, ssh=ssh))
        client = f'"{sys.executable}" -IS "{script}"'
        command = ["rsync", *_FLAGS, *flags, f"--files-from={listed}", "-e", client]
        command += ends if is_upload else ends[::-1]
        process = machine.start_beside(command)
        errors = []
        title = f"Copying to {machine.target}" if is_upload else f"Fetching from {machine.target}"
        print_progress(title)
        with io.TextIOWrapper(process.stdout or io.BytesIO(), errors="replace") as lines:
            for line in lines:
                if progress := _PROGRESS.match(line):
                    print_progress(f"{title}: {progress[1]} at {progress[2]}")
                if rest := line[progress.end() if progress else 0 :].strip():
                    errors.append(rest)
        status = process.wait()
    print_progress("")
    return escape_control_characters(" ".join(errors[-4:]) or f"status {status}") if status else ""
