"""Run ``hf-decentral`` on another machine through the user's ssh."""

from __future__ import annotations

import ctypes
import json
import math
import os
import re
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace

from hf_decentral.errors import LaunchError, SettingsError
from hf_decentral.launch.output import escape_control_characters

SSH_FAILED, DISCONNECTED, NO_FOLDER, NO_PACKAGE = 255, 75, 96, 127  # exit statuses
ROLE_VARIABLE = "HF_DECENTRAL_SSH"
_TARGET = re.compile(r"(?P<host>[^\s:\[-][^\s:\[]*|([^\s:\[-][^\s:\[]*@)?\[[^\s\]]+\])(:(?P<folder>.+))?")
_ALIVE_SECONDS, _SPARE_SECONDS = 15, 60
_PR_SET_PDEATHSIG = 1
# A command of ssh gets no activated environment, so look where the package is usually installed.
_FIND_AND_RUN = (
    'run() {{ [ "$lacks" ] && exit "$lacks"; exec "$@"; }}; '
    'try() {{ p=$1; shift; "$p" -c "import hf_decentral, psutil, typer" >/dev/null 2>&1 </dev/null && '
    'run "$p" -m hf_decentral.cli "$@"; }}; try {python} "$@"; '
    'command -v hf-decentral >/dev/null && run hf-decentral "$@"; '
    'try .venv/bin/python "$@"; try python3 "$@"; exit {status}'
)


@dataclass(frozen=True)
class SshRole:
    """What the first machine tells the processes that it starts on another one.

    Attributes:
        index: the machine's position in ``--ssh``, from 1; 0 if it was not started through ssh.
        token: random, so that this run's processes there can be found after a lost connection.
    """

    index: int = 0
    tunnelled: bool = False
    token: str = ""

    @classmethod
    def read(cls) -> SshRole:
        """Return the role of this process."""
        return cls(**json.loads(os.environ.get(ROLE_VARIABLE) or "{}"))


@dataclass(frozen=True)
class SshTarget:
    """A machine of ``--ssh``.

    Attributes:
        client: the ssh command, with the user's flags.
        host: ``[USER@]HOST``, with brackets around an IPv6 address.
        silence_seconds: the outage that a connection must outlast.
    """

    client: list[str]
    host: str
    folder: str
    role: SshRole
    silence_seconds: float = 0.0

    def __str__(self) -> str:
        return self.host.rpartition("@")[2]

    @property
    def destination(self) -> str:
        """The host as ssh takes it."""
        return re.sub(r"[\[\]]", "", self.host)

    def forbid_prompts(self) -> SshTarget:
        """Return this machine with BatchMode ahead of the user's flags, since ssh takes the first value."""
        program, *flags = self.client
        is_openssh = os.path.basename(program) == "ssh"
        return replace(self, client=[program, "-oBatchMode=yes", *flags]) if is_openssh else self

    def start(self, argv: Sequence[str]) -> subprocess.Popen[bytes]:
        """Start ``hf-decentral ARGV`` in the machine's folder."""
        run = _FIND_AND_RUN.format(python=shlex.quote(sys.executable), status=NO_PACKAGE)
        script = f"cd -- {shlex.quote(self.folder)} 2>/dev/null || lacks={NO_FOLDER}; {run}"
        return self.start_shell(script, argv)

    def start_shell(
        self, script: str, argv: Sequence[str] = (), flags: Sequence[str] = ()
    ) -> subprocess.Popen[bytes]:
        """Start a script of ``sh`` there, with pipes for its input and for both outputs together.

        The terminal's Ctrl-C does not reach the client, which is killed when the calling thread ends.
        """
        probes = math.ceil(min(self.silence_seconds + _SPARE_SECONDS, 1e6) / _ALIVE_SECONDS)
        # No prompt can be answered, and a machine that vanishes must not keep its ssh for hours.
        options = ["BatchMode=yes", "ConnectTimeout=10"]
        options += [f"ServerAliveInterval={_ALIVE_SECONDS}", f"ServerAliveCountMax={probes}"]
        role = f"{ROLE_VARIABLE}={json.dumps(asdict(self.role))}"
        remote = shlex.join(["exec", "env", role, "sh", "-c", script, "sh", *argv])
        words = [word for option in options for word in ("-o", option)]
        prctl = ctypes.CDLL(None).prctl
        return subprocess.Popen(
            [*self.client, "-T", *flags, *words, "--", self.destination, remote],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, signal.SIGKILL),
        )

    def make_login_error(self, output: str) -> LaunchError:
        """Return the error for an ssh that has failed with this output."""
        by_hand = shlex.join([*self.client, self.destination])
        if "Host key verification failed" in output:
            advice = f"log in by hand once, and check and accept its host key: `{by_hand}`"
        elif "Permission denied" in output:
            advice = (
                "install your key there with ssh-copy-id or on the provider's page; if it has a passphrase, "
                "load it with ssh-add"
            )
        else:
            advice = f"check that `{by_hand}` logs in; --ssh-command 'ssh -p PORT' names another port"
        cause = escape_control_characters(output.strip().rpartition("\n")[2].rstrip("."))
        return LaunchError(
            f"no command could be run on {self.host!r} ({cause})",
            "expected a login without a prompt for a password, a passphrase or an unknown host",
            advice,
        )


def parse_ssh_targets(ssh: str, targets: Sequence[str]) -> list[SshTarget]:
    """Parse each ``[USER@]HOST[:FOLDER]``. FOLDER defaults to the path of the working directory."""
    client, parsed = [], []
    with suppress(ValueError):
        client = shlex.split(ssh)
    for index, target in enumerate(targets, 1):
        if (parts := _TARGET.fullmatch(target)) is None:
            raise SettingsError(
                f"--ssh names {target!r}",
                "expected [USER@]HOST[:FOLDER], separated by commas",
                "write --ssh gpu1,gpu2",
            )
        if not client or shutil.which(client[0]) is None:
            raise LaunchError(
                f"the command {ssh!r} was not found",
                "--ssh needs OpenSSH's client",
                "install it, or name it with --ssh-command",
            )
        folder = re.sub("^~(/|$)", "", parts["folder"] or os.getcwd()) or "."  # ssh starts at home
        parsed.append(SshTarget(client, parts["host"], folder, SshRole(index, token=secrets.token_hex(8))))
    return parsed


def read_marked_line(client: subprocess.Popen[bytes], mark: str) -> tuple[str | None, str]:
    """Return what follows ``mark`` on its line, or None if the output ends; and the lines before it.

    Logins may print banners, so an answer needs a mark.
    """
    before = ""
    for line in client.stdout or ():
        text, found, rest = line.decode(errors="replace").partition(mark)
        if found:
            return rest, before
        before += text
    return None, before


def end_client(client: subprocess.Popen[bytes]) -> None:
    """Kill an ssh client and its proxy command, if it still runs."""
    with suppress(OSError):
        if client.poll() is None:
            os.killpg(client.pid, signal.SIGKILL)
    client.wait()
