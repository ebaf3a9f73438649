"""The messages between launchers, and their JSON form. What does not match the declared types is dropped."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, is_dataclass
from typing import Any, get_args, get_origin, get_type_hints

from hf_decentral.launch.output import make_printable


@dataclass(frozen=True)
class Program:
    """The script, arguments and package versions of one machine, for comparison with the others.

    Attributes:
        script: the script's name, as typed.
        digest: the checksum of the script, or the module's name if it has no file.
        files: digests of the configuration files that the arguments name.
        versions: the version of each package.
        settings: the settings that the user gave on this machine.
    """

    script: str
    digest: str
    arguments: list[str]
    files: dict[str, str]
    versions: dict[str, str]
    settings: dict[str, str]


@dataclass(frozen=True)
class Machine:
    """A machine of the run, as its launcher describes it to the others.

    Attributes:
        id: random; a machine that returns has a new one.
        address: the address at which gloo and NCCL will listen.
        probe_port: an arbitrary port, at which it answers the others' probes.
        gpus: the names of its GPUs; empty on a machine that trains on CPUs.
        rank: torchrun's node rank, or the slot with ``--elastic``; -1 until the first machine gives one.
    """

    id: str
    host: str
    folder: str
    address: str
    probe_port: int
    gpus: list[str]
    cores: int
    processes: int
    program: Program
    rank: int = -1

    def __str__(self) -> str:
        return make_printable(f"{self.host} ({self.address})" if self.address else self.host)


@dataclass(frozen=True)
class Link:
    """The result of testing the network connection from one machine to another.

    Attributes:
        problem: why it failed; empty if it did not.
        seen_as: the prober's address, as the target saw it.
        bits_per_second: the rate of the slower direction; 0 if it was not measured.
    """

    problem: str = ""
    seen_as: str = ""
    round_trip_seconds: float = 0.0
    bits_per_second: float = 0.0


@dataclass(frozen=True)
class Offer:
    """The first machine's announcement of the run: its size, mode and settings.

    Attributes:
        settings: the settings that the user gave on the first machine; they apply to all workers.
        allowed: what may differ between machines.
        training_port: the port of torchrun's store, or of the lighthouse.
        silence_seconds: the time without heartbeats after which a machine counts as lost.
    """

    sender: str
    machines: int
    elastic: bool
    settings: dict[str, str]
    allowed: list[str]
    training_port: int
    silence_seconds: float


@dataclass(frozen=True)
class Join:
    """A machine's request to join the run. It has reached the first machine at the address ``dialed``."""

    sender: str
    machine: Machine
    dialed: str


@dataclass(frozen=True)
class Full:
    """The reply to a join request when the run has no free slot for ``machine``."""

    sender: str
    machine: str


@dataclass(frozen=True)
class Check:
    """The first machine's message that lists the run's machines by rank and starts connection tests with
    those in ``new``.
    """

    sender: str
    id: str
    machines: list[Machine]
    new: list[str]


@dataclass(frozen=True)
class Links:
    """The message with the results of one machine's connection tests, by the id of the tested machine."""

    sender: str
    check: str
    links: dict[str, Link]


@dataclass(frozen=True)
class Stop:
    """The message that a launcher has received a stop signal; ``at_once`` (a second Ctrl-C) kills without
    saving.
    """

    sender: str
    signal: int
    at_once: bool


@dataclass(frozen=True)
class Failure:
    """The message that a worker has failed, with how it ended and its last output."""

    sender: str
    ending: str
    output: str


@dataclass(frozen=True)
class Success:
    """The message that one worker has exited with status 0. Others may still be waiting for it."""

    sender: str
    ending: str


@dataclass(frozen=True)
class Done:
    """The message that all workers of a machine have ended without a failure."""

    sender: str


@dataclass(frozen=True)
class Left:
    """The message that a launcher is exiting, with the reason."""

    sender: str
    reason: str


@dataclass(frozen=True)
class Lost:
    """The message that the first machine no longer receives heartbeats from ``machine``."""

    sender: str
    machine: str
    reason: str


Message = Offer | Join | Full | Check | Links | Stop | Failure | Success | Done | Left | Lost
_KINDS = {kind.__name__: kind for kind in get_args(Message)}


def encode(message: Message) -> str:
    """Return a message as one line of JSON."""
    return json.dumps({type(message).__name__: asdict(message)}) + "\n"


def decode(line: bytes) -> Message | None:
    """Parse a line of JSON into a message. Return None if it is malformed."""
    try:
        ((name, content),) = json.loads(line).items()
        message: Message = _convert_json_value(content, _KINDS[name])
    except (AttributeError, KeyError, RecursionError, TypeError, ValueError):
        return None
    return message


def _convert_json_value(value: Any, kind: Any) -> Any:
    """Return a JSON value as the declared type, or raise TypeError or KeyError."""
    container = get_origin(kind)
    if type(value) is not (dict if is_dataclass(kind) else container or kind):
        raise TypeError(f"expected {kind}")
    if container is list:
        return [_convert_json_value(item, get_args(kind)[0]) for item in value]
    if container is dict:
        return {key: _convert_json_value(item, get_args(kind)[1]) for key, item in value.items()}
    if isinstance(value, dict):
        return kind(
            **{name: _convert_json_value(value[name], inner) for name, inner in get_type_hints(kind).items()}
        )
    return value
