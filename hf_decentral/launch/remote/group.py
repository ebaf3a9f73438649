"""Connect to the machines of one command."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

from hf_decentral.launch.remote.machine import RemoteMachine
from hf_decentral.launch.ssh.master import SharedLogins
from hf_decentral.launch.ssh.target import SshTarget


class MachineGroup:
    """Some remote machines, with one ssh login to each. Always call :meth:`close` at the end.

    Args:
        silence_seconds: the outage that the logins must outlast.
    """

    def __init__(self, targets: Sequence[SshTarget], silence_seconds: float = 0.0) -> None:
        self._given = targets
        self._silence_seconds = silence_seconds
        self.logins = SharedLogins(targets, silence_seconds)

    @cached_property
    def machines(self) -> list[RemoteMachine]:
        """The machines, in the order of ``--ssh``. They connect at the first use of this list."""
        return [RemoteMachine(target) for target in self.logins.targets]

    @property
    def first(self) -> RemoteMachine:
        """The machine that runs the launcher of a detached run."""
        return self.machines[0]

    @property
    def is_first_connected(self) -> bool:
        """Whether the first machine is connected. Unlike :attr:`first`, it starts no connection."""
        return any(machine.is_connected for machine in vars(self).get("machines", [])[:1])

    def reconnect(self) -> None:
        """Start to log in again, in place of all present connections."""
        self.close()
        self.logins = SharedLogins(self._given, self._silence_seconds)
        vars(self).pop("machines", None)

    def close(self) -> None:
        """End all connections. Detached runs continue."""
        for machine in vars(self).get("machines", ()):
            machine.close()
        self.logins.close()
