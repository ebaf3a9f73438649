"""The messages between launchers, and their JSON form. What does not match the declared types is dropped."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field

from hf_decentral.launch.output import escape_control_characters

LAUNCHER_ENDED = "its launcher has ended"
SSH_ENDED = "its ssh connection has ended"
"""The reasons for which a machine is gone without any timeout."""


@dataclass(frozen=True)
class ScriptDescription:
    """The script, arguments and package versions of one machine, for comparison with the others.

    Attributes:
        script: the script's name, as typed.
        digest: the checksum of the script, or the module's name if it has no file.
        arguments: the names of the flags, and a checksum in place of each value, which may be a secret.
        files: digests of the configuration files that the arguments name.
        versions: the version of each package.
        settings: the settings that the user gave on this machine.
        data: digests of the other files and folders that the arguments name.
        libraries: the versions of the installed packages that only some runs need.
    """

    script: str
    digest: str
    arguments: list[str]
    files: dict[str, str]
    versions: dict[str, str]
    settings: dict[str, str]
    data: dict[str, str] = field(default_factory=dict)
    libraries: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class MachineInfo:
    """A machine of the run, as its launcher describes it to the others.

    Attributes:
        id: a random identifier; a machine that rejoins gets a new one.
        address: the address at which gloo and NCCL will listen.
        probe_port: the port at which it answers other machines' connection tests.
        gpus: the names of its GPUs; empty on a machine that trains on CPUs.
        rank: its node rank (its host index with ``--elastic``); -1 until the first machine assigns one.
        ssh_index: its position in ``--ssh``, from 1; 0 if it was not started that way.
        tunnelled: whether its traffic goes through ssh.
        nccl: NCCL's version, if it trains on GPUs.
        nccl_address: where the user's ``NCCL_SOCKET_IFNAME`` makes NCCL listen, if that is set.
        rdma: whether NCCL's address is on an InfiniBand or RoCE device.
        mapped_from: the address at which the first machine was joined, if that is not one of its own.
    """

    id: str
    host: str
    folder: str
    address: str
    probe_port: int
    gpus: list[str]
    cores: int
    processes: int
    program: ScriptDescription
    rank: int = -1
    python: str = "python3"
    ssh_index: int = 0
    tunnelled: bool = False
    nccl: str = ""
    nccl_address: str = ""
    rdma: bool = False
    mapped_from: str = ""

    def __str__(self) -> str:
        shows_address = self.address and not self.tunnelled
        return escape_control_characters(f"{self.host} ({self.address})" if shows_address else self.host)


@dataclass(frozen=True)
class ConnectionTestResult:
    """The result of testing the network connection from one machine to another.

    Attributes:
        problem: the reason why the connection failed; empty on success.
        seen_as: the testing machine's address, as the tested machine saw it.
        bits_per_second: the rate of the slower direction; 0 if it was not measured.
        is_nccl: whether the problem is that of the address which the user has set for NCCL.
        loss: the fraction of packets that the bandwidth test lost.
        connections: the number of TCP connections that the link gets for large messages.
        upload, download: the bits per second to the tested machine, and from it.
        one_connection: those of the slower direction over a single connection.
    """

    problem: str = ""
    seen_as: str = ""
    round_trip_seconds: float = 0.0
    bits_per_second: float = 0.0
    is_nccl: bool = False
    loss: float = 0.0
    connections: int = 1
    upload: float = 0.0
    download: float = 0.0
    one_connection: float = 0.0


@dataclass(frozen=True)
class Message:
    """An entry of the launchers' log. ``sender`` is the id of the machine that has posted it."""

    sender: str


@dataclass(frozen=True)
class RunAnnouncement(Message):
    """The first machine's announcement of the run: its size, mode and settings.

    Attributes:
        settings: the settings that the user gave on the first machine; they apply to all workers.
        allowed: the ``--allow-different`` values, which name what may differ between machines, such as
            versions.
        training_port: the port of the workers' store, or with ``--elastic`` of the torchft lighthouse server.
        silence_seconds: the time without heartbeats after which a machine counts as lost.
        random_seed: see ``workers/random_seed.py``.
    """

    machines: int
    elastic: bool
    settings: dict[str, str]
    allowed: list[str]
    training_port: int
    silence_seconds: float
    random_seed: str = ""

    def joins_by_nccl(self, machine: MachineInfo) -> bool:
        """Return whether NCCL connects a machine to the others; otherwise gloo does."""
        return bool(machine.gpus) and not self.elastic and not machine.tunnelled


@dataclass(frozen=True)
class JoinRequest(Message):
    """A machine's request to join the run. ``dialed`` is the first machine's address that it connected to."""

    machine: MachineInfo
    dialed: str


@dataclass(frozen=True)
class RunFullNotice(Message):
    """The message that rejects ``machine``'s join request: for a ``mismatch``, or since the run is full."""

    machine: str
    mismatch: str = ""


@dataclass(frozen=True)
class ConnectionTestRequest(Message):
    """The first machine's request to test the connections to newly admitted machines.

    ``machines`` lists all machines of the run by rank, and ``new`` holds the ids of the new ones.
    """

    id: str
    machines: list[MachineInfo]
    new: list[str]


@dataclass(frozen=True)
class ConnectionTestReport(Message):
    """The message with the results of one machine's connection tests, by the id of the tested machine."""

    check: str
    links: dict[str, ConnectionTestResult]


@dataclass(frozen=True)
class StopSignalNotice(Message):
    """The message that a launcher has received a stop signal.

    ``at_once`` is set after a second Ctrl-C: the workers are then killed without saving a checkpoint.
    """

    signal: int
    at_once: bool


@dataclass(frozen=True)
class WorkerFailureNotice(Message):
    """The message that a worker has failed, with how it ended and its last output."""

    ending: str
    output: str
    is_consequence: bool = False  # of another worker's failure
    is_after_training: bool = False


@dataclass(frozen=True)
class WorkerSuccessNotice(Message):
    """The message that one worker has exited with status 0, even if other workers are still running."""

    ending: str


@dataclass(frozen=True)
class CheckpointNotice(Message):
    """The message that names a machine's latest checkpoint, or the problem that kept it from saving.

    Attributes:
        earlier, repeat_seconds, send_seconds: see ``WorkerSaveStatus``.
        token: identifies the save. Survivors with the same token hold the same weights.
    """

    path: str
    step: int
    call: int
    rescued: bool
    problem: str
    earlier: str = ""
    repeat_seconds: float = 0.0
    send_seconds: float = 0.0
    token: str = ""


@dataclass(frozen=True)
class MachineDoneNotice(Message):
    """The message that all workers of a machine have ended without a failure."""


@dataclass(frozen=True)
class MachineLeftNotice(Message):
    """The message that a launcher is exiting, with the reason."""

    reason: str


@dataclass(frozen=True)
class MachineLostNotice(Message):
    """The message that the first machine no longer receives heartbeats from ``machine``."""

    machine: str
    reason: str


# The key under which each message is sent; launchers of other versions read it too.
_KINDS: dict[str, type[Message]] = {
    "Offer": RunAnnouncement,
    "Join": JoinRequest,
    "Full": RunFullNotice,
    "Check": ConnectionTestRequest,
    "Links": ConnectionTestReport,
    "Stop": StopSignalNotice,
    "Failure": WorkerFailureNotice,
    "Success": WorkerSuccessNotice,
    "Checkpoint": CheckpointNotice,
    "Done": MachineDoneNotice,
    "Left": MachineLeftNotice,
    "Lost": MachineLostNotice,
}
_KEYS = {kind: key for key, kind in _KINDS.items()}


def encode(message: Message) -> str:
    """Return a message as one line of JSON."""
    return json.dumps({_KEYS[type(message)]: asdict(message)}) + "\n"


def decode(line: bytes) -> Message | None:
    """Parse a line of JSON into a message. Return None if it is malformed."""
    from pydantic import TypeAdapter  # slow to import, and every command imports this module

    try:
        ((name, content),) = json.loads(line).items()
        message: Message = TypeAdapter(_KINDS[name]).validate_python(content)
    except (AttributeError, KeyError, RecursionError, TypeError, ValueError):
        return None
    return message
