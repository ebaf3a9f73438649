"""The launcher's options, validated before anything is started."""

from __future__ import annotations

import ipaddress
import math
import os
import re
import shlex
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field

from packaging.requirements import InvalidRequirement, Requirement

from hf_decentral.errors import SettingsError, out_of_range_error, unknown_name_error
from hf_decentral.launch.addresses import PORT, is_valid_address
from hf_decentral.launch.credentials import list_secret_words
from hf_decentral.launch.ssh.target import SshTarget, parse_ssh_targets
from hf_decentral.utils.launched import find_output_dir, is_in_detached_run

COMPARED = ("versions", "script", "arguments", "data")
MAX_MACHINES = 256
SHORTEST_KEY = 16
MAX_CONNECTIONS = 64
MAX_COPY_MB = 500.0
JOIN_SECONDS = 1800.0
SAVE_SECONDS = 600.0
RESTARTS = 3
_IDLE_SECONDS = 600.0
_UNIT_SECONDS = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}


@dataclass(frozen=True)
class LaunchOptions:
    """The flags of ``hf-decentral launch``; its help explains each.

    Attributes:
        command: the script and its arguments.
        settings: the settings given as flags, by name.
        attached: whether the first machine has started this launcher through ssh.
    """

    command: list[str]
    module: bool = False
    machines: int | None = None
    join: str = ""
    key: str = field(default="", repr=False)
    ssh: list[str] = field(default_factory=list)
    ssh_command: str = "ssh"
    address: str = ""
    port: int | None = None
    processes: int | None = None
    settings: dict[str, str] = field(default_factory=dict)
    allow_different: list[str] = field(default_factory=list)
    elastic: bool = False
    max_restarts: int = RESTARTS
    join_timeout: float = JOIN_SECONDS
    save_timeout: float = SAVE_SECONDS
    dry_run: bool = False
    attached: bool = False
    tunnel: bool = False
    no_tunnel: bool = False
    config_file: str = ""
    connections: int | None = None
    setup: bool = False
    include: list[str] = field(default_factory=list)
    exclude: list[str] = field(default_factory=list)
    max_copy_mb: float = MAX_COPY_MB
    remote_python: str = ""
    secret: list[str] = field(default_factory=list)
    env: list[str] = field(default_factory=list)
    on_finish: str = ""
    on_idle: str = ""
    idle_time: float = 0.0
    detach: bool = False
    peer_address: list[str] = field(default_factory=list)
    time_limit: float = 0.0
    with_packages: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._check_flags_match_machine_role()
        self._check_tunnel()
        self._check_ssh_flags()
        self._check_detached()
        self._check_peer_addresses()
        self._check_secrets()
        self._check_packages()
        if self.address and not _is_ip_address(self.address):
            raise out_of_range_error(
                "--address", self.address, "an IP address of this machine", "`ip addr` lists them"
            )
        for name, (least, most) in _RANGES.items():
            value = getattr(self, name)
            if value is not None and not least <= value <= most:
                expected = f"{least} or more" if most == math.inf else f"{least} to {most}"
                raise out_of_range_error(format_flag(name), value, expected, "give another number")
        if self.num_machines <= len(self.ssh):
            expected = f"at least {len(self.ssh) + 1}: this machine and those of --ssh"
            raise out_of_range_error("--machines", self.machines, expected, "leave it out")
        for name in self.allow_different:
            if name not in COMPARED:
                raise unknown_name_error("value of --allow-different", name, COMPARED)
        self._check_key()

    @property
    def num_machines(self) -> int:
        """The number of machines in the run, including this one: ``--machines``, or the ``--ssh`` targets
        plus one.
        """
        return self.machines or len(self.ssh) + 1

    @property
    def starts_all_machines(self) -> bool:
        """Whether there are other machines, and ``--ssh`` names them all."""
        return bool(self.ssh) and self.num_machines == len(self.ssh) + 1

    @property
    def is_detached(self) -> bool:
        """Whether only the ``--ssh`` machines train."""
        return self.processes == 0

    @property
    def output_dir(self) -> str:
        """The script's argument of that name, or ""."""
        return find_output_dir(self.command[1:])

    @property
    def env_names(self) -> list[str]:
        """The names of the variables of ``--env``."""
        return [entry.partition("=")[0] for entry in self.env]

    @property
    def idle_seconds(self) -> float:
        """How long a machine is idle before the command of ``--on-idle``."""
        return self.idle_time or _IDLE_SECONDS

    @property
    def is_typed_by_user(self) -> bool:
        """Whether no other launcher has started this one, which would keep the log and fetch the results."""
        return not (self.attached or is_in_detached_run())

    @property
    def listen_port(self) -> int:
        """The first machine's port; 0 takes a free one."""
        return PORT if self.port is None else self.port

    @property
    def misplaced_launcher_flags(self) -> list[str]:
        """The launcher's flags that were given after the script's name, where they go to the script
        instead.
        """
        given = {word.partition("=")[0] for word in self.command[1:]}
        return [flag for flag in map(format_flag, _LAUNCHER_ONLY_FLAGS) if flag in given]

    def parse_ssh_targets(self, variables: Mapping[str, str]) -> list[SshTarget]:
        """Return the machines of ``--ssh``, which get these variables and those that the flags name."""
        named = {name: os.environ[name] for name in (*self.secret, *self.env_names)}
        return parse_ssh_targets(self.ssh_command, self.ssh, self.remote_python, {**variables, **named})

    def _check_detached(self) -> None:
        if self.detach and not self.is_detached:
            raise SettingsError(
                "--detach was given without --processes 0",
                "a run in which this machine trains needs its launcher",
                "add --processes 0, or start the command with nohup",
            )
        if self.is_detached and not (self.setup and self.starts_all_machines):
            raise SettingsError(
                "--processes 0 was given without " + ("all machines in --ssh" if self.setup else "--setup"),
                "this machine then sets the others up, and only they train",
                "write `hf-decentral launch --setup --processes 0 --ssh HOST SCRIPT`, or give 1 or more",
            )

    def _check_packages(self) -> None:
        for text in self.with_packages:
            try:
                Requirement(text)
            except InvalidRequirement:
                expected = "one package, as in vllm, 'vllm>=0.11' or 'NAME @ URL'"
                raise out_of_range_error("--with", text, expected, "repeat the flag for each") from None

    def _check_peer_addresses(self) -> None:
        given = self.peer_address
        count = len(self.ssh) - 1
        if given and not (self.is_detached and len(given) == count and all(map(is_valid_address, given))):
            raise SettingsError(
                f"--peer-address is {','.join(given)!r}",
                "expected HOST[:PORT] for each machine of --ssh after the first, with --processes 0",
                "write `--processes 0 --ssh first,second --peer-address 10.0.0.2`, or leave it out",
            )

    def _check_ssh_flags(self) -> None:
        for name, needed in _NEEDED_FLAGS.items():
            if getattr(self, name) and not getattr(self, needed):
                raise SettingsError(
                    f"{format_flag(name)} was given without {format_flag(needed)}",
                    "alone it has no effect",
                    f"add {format_flag(needed)} before the script's name, or leave it out",
                )
        for number, name in enumerate(self.secret, 1):  # a wrong name is not shown: it may be the value
            if not (name.isascii() and name.isidentifier() and os.environ.get(name)):
                raise SettingsError(
                    f"--secret number {number} is not the name of a variable that is set",
                    "expected only a name, such as HF_TOKEN, without $ or =",
                    "set it first, as with `export HF_TOKEN=$(hf auth token)`",
                )
        for entry, name in zip(self.env, self.env_names, strict=True):
            if not (name.isascii() and name.isidentifier() and (entry != name or name in os.environ)):
                raise SettingsError(
                    f"--env {name!r} is not the name of a variable that is set",
                    "expected NAME, or NAME=VALUE",
                    "set it first, or give its value",
                )

    def _check_secrets(self) -> None:
        """Refuse a token or password in whatever the machines of ``--ssh`` get as plain text."""
        if not self.ssh:
            return
        found = []
        for name, entry in zip(self.env_names, self.env, strict=True):
            if list_secret_words([entry if "=" in entry else f"{name}={os.environ[name]}"]):
                found.append((f"--env {name}", f"export it, and give --secret {name} instead"))
        for index, flag in list_secret_words(self.command).items():
            advice = (
                "export it, and give --secret NAME before the script's name. The argument may then stay, "
                "and is stored without its value"
            )
            found.append((f"the script's argument {flag or index}", advice))
        if list_secret_words(split_command(self.on_idle)):
            advice = "use a variable of that machine in single quotes, or send a script with --include"
            found.append(("--on-idle", advice))
        if list_secret_words(self.with_packages):
            found.append(("--with", "install the package locally, or configure its index on that machine"))
        if found:
            place, advice = found[0]
            raise SettingsError(
                f"{place} holds what looks like a token or a password",
                "it would stand in the log and on the other machines' disks, whose owners could read it",
                advice,
            )

    def _check_key(self) -> None:
        if self.join and not self.key:
            raise SettingsError(
                "--join was given without --key",
                "only a machine that has the run's key may join",
                "copy the line that the first machine prints, or give all machines one --key of your own",
            )
        if self.key and not re.fullmatch(rf"\w[\w+/=-]{{{SHORTEST_KEY - 1},}}", self.key):
            raise SettingsError(
                "--key is too short, or has special characters",
                f"expected at least {SHORTEST_KEY} random letters and digits",
                "copy the line that the first machine prints, or make a key with `openssl rand -hex 16`",
            )

    def _check_tunnel(self) -> None:
        conflicts = [
            f"with {format_flag(n)}" for n in ("no_tunnel", "address", "dry_run") if getattr(self, n)
        ]
        if not self.starts_all_machines:
            conflicts.append("without all other machines in --ssh")
        if self.tunnel and conflicts:
            raise SettingsError(
                f"--tunnel was given {conflicts[0]}",
                "the tunnel joins the machines that this launcher starts, on their loopback addresses",
                "write `hf-decentral launch --tunnel --ssh HOST,... SCRIPT`, or leave --tunnel out",
            )

    def _check_flags_match_machine_role(self) -> None:
        if not self.join and self.machines is None and not self.ssh:
            raise SettingsError(
                "neither --machines nor --join was given before the script's name",
                "the first machine says how many there are, and the others join it",
                "start with `hf-decentral launch --machines 2 SCRIPT`, which prints the line for the others",
            )
        first_only = ("machines", "ssh", "address", "port", "allow_different", "elastic", "dry_run")
        given = [name for name in (*first_only, "tunnel", "no_tunnel", "connections") if getattr(self, name)]
        if self.join and given:
            raise SettingsError(
                f"{format_flag(given[0])} was given with --join",
                "it is a flag of the first machine, and holds for the whole run",
                "give it there, with --machines",
            )


# Without --port, --address and the like, which many scripts have too.
_LAUNCHER_ONLY_FLAGS = (
    "machines",
    "join",
    "ssh",
    "elastic",
    "processes",
    "allow_different",
    "dry_run",
    "tunnel",
    "no_tunnel",
    "ssh_command",
    "setup",
    "remote_python",
    "secret",
    "on_finish",
    "on_idle",
    "detach",
    "with_packages",
)
_NEEDED_FLAGS = {
    "setup": "ssh",
    "remote_python": "ssh",
    "secret": "ssh",
    "env": "ssh",
    "on_finish": "ssh",
    "on_idle": "setup",
    "idle_time": "on_idle",
    "include": "setup",
    "exclude": "setup",
    "with_packages": "setup",
}
_RANGES = {
    "machines": (1, MAX_MACHINES),
    "connections": (1, MAX_CONNECTIONS),
    "max_copy_mb": (0, math.inf),
    "port": (0, 65535),
    "processes": (0, math.inf),
    "max_restarts": (0, math.inf),
    "join_timeout": (1, math.inf),
    "save_timeout": (0, 86_400),
}


def _is_ip_address(text: str) -> bool:
    try:
        return not ipaddress.ip_address(text).is_unspecified
    except ValueError:
        return False


def parse_duration(name: str, text: str) -> float:
    """Return the seconds of an option such as ``90m`` or ``1h30m``."""
    part = r"(\d+(?:\.\d+)?)\s*(min|[smhd])\s*"
    parts = re.findall(part, text.lower()) if re.fullmatch(f"({part})+", text.strip().lower()) else []
    if not (seconds := sum(float(number) * _UNIT_SECONDS[unit] for number, unit in parts)):
        raise out_of_range_error(
            format_flag(name), text, "a time above 0, with its unit", "write 45s, 90m, 8h or 2d"
        )
    return seconds


def split_command(command: str) -> list[str]:
    """Return the words of a command as a shell splits them; none if its quotes are not closed."""
    with suppress(ValueError):
        lexer = shlex.shlex(command, posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        return list(lexer)
    return []


def format_flag(name: str) -> str:
    """Return the flag of an option, such as ``--dry-run`` for ``dry_run``."""
    return "--with" if name == "with_packages" else f"--{name.replace('_', '-')}"
