"""Start the launchers of other machines through the user's ssh."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress

from hf_decentral.errors import LaunchError, SettingsError
from hf_decentral.launch.output import escape_control_characters, print_message
from hf_decentral.launch.workers import start_child_process

_TARGET = re.compile(r"(?P<host>[^\s:\[-][^\s:\[]*|([^\s:\[-][^\s:\[]*@)?\[[^\s\]]+\])(:(?P<folder>.+))?")
_SSH_FAILED = 255
# No prompt can be answered, and a machine that vanishes must not keep its ssh for hours.
_OPTIONS = ("BatchMode=yes", "ConnectTimeout=10", "ServerAliveInterval=15", "ServerAliveCountMax=8")


def make_ssh_command(ssh: str, target: str, argv: Sequence[str]) -> list[str]:
    """Return the command that runs ``hf-decentral launch WORDS`` on ``[USER@]HOST[:FOLDER]``.

    FOLDER defaults to the local working directory's path. The remote host runs the Python at the same path as
    the local one if it can, and otherwise ``hf-decentral`` from its PATH.
    """
    parts = _TARGET.fullmatch(target)
    if parts is None:
        raise SettingsError(
            f"--ssh names {target!r}",
            "expected [USER@]HOST[:FOLDER], separated by commas",
            "write --ssh gpu1,gpu2",
        )
    client = []
    with suppress(ValueError):
        client = shlex.split(ssh)
    if not client or shutil.which(client[0]) is None:
        raise LaunchError(
            f"the command {ssh!r} was not found",
            "--ssh needs OpenSSH's client",
            "install it, or name it with --ssh-command",
        )
    folder = (parts["folder"] or os.getcwd()).removeprefix("~/")  # ssh starts in the home folder
    python = shlex.quote(sys.executable)
    script = (
        f"cd -- {shlex.quote(folder)} || exit 2; "
        f'if [ -x {python} ]; then exec {python} -m hf_decentral.cli "$@"; fi; exec hf-decentral "$@"'
    )
    remote = shlex.join(["exec", "sh", "-c", script, "sh", "launch", "--attached", *argv])
    options = [word for option in _OPTIONS for word in ("-o", option)]
    return [*client, "-T", *options, "--", re.sub(r"[\[\]]", "", parts["host"]), remote]


class RemoteLaunchers:
    """The ssh processes that start launchers on the other machines and relay their output line by line.

    A remote launcher exits when this machine's TCPStore closes, even if its ssh process was killed.
    """

    def __init__(self, ssh: str, targets: Sequence[str], words: Sequence[str]) -> None:
        commands = [make_ssh_command(ssh, target, words) for target in targets]
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        self._clients = [
            (t, start_child_process(c, **streams)) for t, c in zip(targets, commands, strict=True)
        ]
        self._threads = [
            threading.Thread(target=_relay_output, args=pair, daemon=True) for pair in self._clients
        ]
        for thread in self._threads:
            thread.start()

    def raise_if_launcher_exited(self) -> None:
        """Raise a LaunchError if a launcher has exited. Call it only before training starts."""
        for (target, client), thread in zip(self._clients, self._threads, strict=True):
            if client.poll() is None:
                continue
            thread.join(1.0)
            if client.returncode == _SSH_FAILED:
                raise LaunchError(
                    f"ssh could not run a command on {target!r}; its message is above",
                    "expected a login without a prompt: a key, and a known host",
                    "log in by hand once, and install your key there with ssh-copy-id",
                )
            raise LaunchError(
                f"the launcher on {target!r} exited with status {client.returncode}; its message is above",
                f"expected the script in the same folder, and hf-decentral in {sys.executable} or on PATH",
                "install and copy them there; --ssh HOST:FOLDER names another folder",
            )

    def close(self) -> None:
        """Wait briefly for the remote launchers' last output, then kill the ssh clients."""
        deadline = time.monotonic() + 3.0
        for (_, client), thread in zip(self._clients, self._threads, strict=True):
            thread.join(max(0.0, deadline - time.monotonic()))
            client.kill()
            client.wait()


def _relay_output(target: str, client: subprocess.Popen[bytes]) -> None:
    host = target.rpartition("@")[2] if "[" in target else target.partition(":")[0].rpartition("@")[2]
    for line in client.stdout or ():
        text = line.decode(errors="replace").rstrip().rpartition("\r")[2]
        print_message(escape_control_characters(f"[{host}] {text}"))
