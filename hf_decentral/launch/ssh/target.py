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
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace

from hf_decentral.errors import LaunchError, SettingsError
from hf_decentral.launch.output import escape_control_characters
from hf_decentral.launch.ssh import shell
from hf_decentral.launch.ssh.shell import ROLE_VARIABLE
from hf_decentral.launch.versions import TORCH_FAMILY, compute_text_checksum, find_version

SSH_FAILED = 255  # ssh's exit status for its own errors
DISCONNECTED = 75  # the exit status of a remote launcher that has lost its connection to the first machine
REDIAL_SECONDS = 8.0  # firewalls commonly allow six logins in 30 s
ENVIRONMENT_VARIABLE = "HF_DECENTRAL_ENVIRONMENT"
"""For a launcher that another machine has started: the name of the environments that it has set up."""
_TARGET = re.compile(r"(?P<host>[^\s:\[-][^\s:\[]*|([^\s:\[-][^\s:\[]*@)?\[[^\s\]]+\])(:(?P<folder>.+))?")
_ALIVE_SECONDS = 15
_SPARE_SECONDS = 60
_PR_SET_PDEATHSIG = 1
_OPTIONS = (
    "BatchMode=yes",  # no prompt can be answered
    # The user's later logins must not depend on ours. A master that the user has opened is still used.
    "ControlMaster=no",
    # These two are meant for the user's terminal, which may also hold the forwarded port.
    "RemoteCommand=none",
    "ExitOnForwardFailure=no",
)


class KeyRefusedError(LaunchError):
    """A machine has refused the login, so that dialling again is useless."""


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

    def to_json(self) -> str:
        """Return the value of the variable from which :meth:`read` reads this role."""
        return json.dumps(asdict(self), separators=(",", ":"))  # one word, for a restricted login


@dataclass(frozen=True)
class SshTarget:
    """A machine of ``--ssh``.

    Attributes:
        client: the ssh command, with the user's flags.
        host: ``[USER@]HOST``, with brackets around an IPv6 address.
        silence_seconds: the outage that a connection must outlast.
        python: the interpreter that the user has named, if any.
        variables: what ``hf-decentral`` gets there. They are sent through standard input, as secrets must be.
        master_socket: the future path of the shared connection's socket; see ``master.py``.
        forwards_agent: whether the user's configuration may forward the agent.
        is_restricted: whether the login is by a detached run's key; see ``shell.make_restricted_login``.
    """

    client: list[str]
    host: str
    folder: str
    role: SshRole
    silence_seconds: float = 0.0
    python: str = ""
    variables: Mapping[str, str] = field(default_factory=dict, repr=False)
    master_socket: Future[str] | None = None
    forwards_agent: bool = True
    connect_seconds: int = 10
    is_restricted: bool = False

    def __str__(self) -> str:
        return self.host.rpartition("@")[2]

    @property
    def plain_name(self) -> str:
        """The machine's name in characters that suit a folder, and a host of ssh's configuration."""
        return re.sub(r"^\W|[^\w.-]", "_", str(self)).lower()

    @property
    def destination(self) -> str:
        """The host as ssh takes it."""
        return re.sub(r"[\[\]]", "", self.host)

    def forbid_prompts(self) -> SshTarget:
        """Return this machine with BatchMode ahead of the user's flags, since ssh takes the first value."""
        program, *flags = self.client
        is_openssh = os.path.basename(program) == "ssh"
        return replace(self, client=[program, "-oBatchMode=yes", *flags]) if is_openssh else self

    def forbid_agent(self) -> SshTarget:
        """Return this machine without agent forwarding, whatever the user's configuration says."""
        return replace(self, forwards_agent=False)

    @property
    def environment_key(self) -> str:
        """The name of the environment that ``--setup`` keeps equal to this one, while its torch stays."""
        identity = sys.version_info[:2], self.python, sys.prefix, [*map(find_version, TORCH_FAMILY)]
        return os.environ.get(ENVIRONMENT_VARIABLE) or compute_text_checksum(repr(identity).encode())

    @property
    def start_script(self) -> str:
        """The script of ``sh`` that runs ``hf-decentral "$@"`` in the machine's folder."""
        return shell.make_start_script(self.folder, self.python, self.environment_key)

    def start(self, argv: Sequence[str]) -> subprocess.Popen[bytes]:
        """Start ``hf-decentral ARGV`` in the machine's folder."""
        script = shell.READ_LOGIN_VARIABLES
        if self.variables:
            script += shell.READ_VARIABLES
        script += self.start_script
        client = self.start_shell(script, argv)
        format_input = shell.format_secrets if self.is_restricted else shell.format_variables
        if (self.variables or self.is_restricted) and client.stdin:
            with suppress(OSError):  # the login has failed, as its status will show
                os.write(client.stdin.fileno(), os.fsencode(format_input(self.variables)))
        return client

    def run_client(self, *flags: str) -> subprocess.CompletedProcess[bytes]:
        """Run ssh with flags that make it answer without a login."""
        return run_ssh([*self.client, *flags, "--", self.destination])

    def has_users_master(self) -> bool:
        """Return whether the user's configuration leads to a connection that is open already."""
        return not self.run_client("-O", "check").returncode

    def find_master_socket(self) -> str:
        """Wait for the shared login, and return its socket, or "" if there is none.

        Raises:
            LaunchError: the machine has refused the key.
        """
        path = self.master_socket.result() if self.master_socket else ""
        return path if os.path.exists(path) else ""

    def make_client_command(self, flags: Sequence[str] = ()) -> list[str]:
        """Return the ssh command up to the host. Its options override the user's configuration file."""
        if path := self.find_master_socket():
            flags = [*flags, "-S", path, "-oClearAllForwardings=yes"]
        if not self.forwards_agent:
            flags = [*flags, "-a"]
        # A machine that vanishes must not keep its ssh for hours.
        probes = math.ceil(min(self.silence_seconds + _SPARE_SECONDS, 1e6) / _ALIVE_SECONDS)
        options = [*_OPTIONS, f"ServerAliveInterval={_ALIVE_SECONDS}", f"ServerAliveCountMax={probes}"]
        options.append(f"ConnectTimeout={self.connect_seconds}")
        return [*self.client, "-T", *flags, *(word for option in options for word in ("-o", option))]

    def start_shell(
        self, script: str, argv: Sequence[str] = (), flags: Sequence[str] = ()
    ) -> subprocess.Popen[bytes]:
        """Start a script of ``sh`` there, and return its client as :func:`start_client` does.

        A restricted login has its own scripts, and chooses one by ``argv``.
        """
        if self.is_restricted:
            remote = " ".join([str(self.role.index), self.role.to_json(), *argv])
        else:
            role = shlex.quote(f"{ROLE_VARIABLE}={self.role.to_json()}")
            remote = f"exec env {role} " + shell.wrap_script(f"set -- {shlex.join(argv)}; {script}")
        return start_client([*self.make_client_command(flags), "--", self.destination, remote])

    def make_login_error(self, output: str) -> LaunchError:
        """Return the error for an ssh that has failed with this output."""
        by_hand = shlex.join([*self.client, self.destination])
        kind = LaunchError
        if "Host key verification failed" in output:
            advice = f"log in by hand once, and check and accept its host key: `{by_hand}`"
        elif "Permission denied" in output:
            kind = KeyRefusedError
            advice = (
                "install your key there with ssh-copy-id or on the provider's page; if it has a passphrase, "
                "load it with ssh-add"
            )
        else:
            advice = f"check that `{by_hand}` logs in; --ssh-command 'ssh -p PORT' names another port"
        cause = escape_control_characters(output.strip().rpartition("\n")[2].rstrip("."))
        return kind(
            f"no command could be run on {self.host!r} ({cause})",
            "expected a login without a prompt for a password, a passphrase or an unknown host",
            advice,
        )


def parse_ssh_targets(
    ssh: str, targets: Sequence[str], python: str = "", variables: Mapping[str, str] | None = None
) -> list[SshTarget]:
    """Parse each ``[USER@]HOST[:FOLDER]``. FOLDER defaults to the path of the working directory."""
    client = []
    parsed = []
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
        role = SshRole(index, token=secrets.token_hex(8))
        named = re.sub("^~/", "./", python)
        parsed.append(SshTarget(client, parts["host"], folder, role, python=named, variables=variables or {}))
    return parsed


def run_ssh(command: Sequence[str], timeout: float | None = None) -> subprocess.CompletedProcess[bytes]:
    """Run ssh to its end, without input, and out of the reach of the terminal's Ctrl-C."""
    return subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, start_new_session=True, timeout=timeout
    )


def start_client(command: Sequence[str]) -> subprocess.Popen[bytes]:
    """Start ssh or rsync, with pipes for its input and for both outputs together.

    The terminal's Ctrl-C does not reach it. Linux kills it when the calling thread ends. On macOS, the
    remote commands end when their input closes with this process.
    """
    prctl = getattr(ctypes.CDLL(None), "prctl", None)
    return subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
        preexec_fn=(lambda: prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)) if prctl else None,
    )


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
