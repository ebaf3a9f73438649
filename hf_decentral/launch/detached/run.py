"""Connect to the machines of a detached run, and ask the first one for its state."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from typing import Any

from hf_decentral.launch.master import SharedLogins
from hf_decentral.launch.setup.connection import SetupConnection
from hf_decentral.launch.ssh import SshTarget


class RunConnection:
    """The connections to a detached run's machines. Always call :meth:`close` at the end.

    Attributes:
        targets: the machines, whose commands use the present connections.
    """

    def __init__(self, targets: Sequence[SshTarget]) -> None:
        self._given, self._stack = [target.forbid_agent() for target in targets], ExitStack()
        self.targets = self._given
        self._first: SetupConnection | None = None

    def connect(self) -> None:
        """Start to log in to all machines, in place of any earlier connections."""
        self.close()
        self.targets = self._stack.enter_context(closing(SharedLogins(self._given))).targets

    @property
    def first(self) -> SetupConnection:
        """The connection to the machine that runs the launcher."""
        if self._first is None:
            self._first = self._stack.enter_context(closing(SetupConnection(self.targets[0])))
        return self._first

    def is_open(self) -> bool:
        """Return whether the first machine is still connected."""
        first = self._first
        return first is not None and first.is_open()

    def call(self, function: Callable[..., object], **arguments: object) -> Any:
        """Run a function on the first machine, for its working folder."""
        return self.first.call(function, folder=self.targets[0].folder, **arguments)

    def close(self) -> None:
        """End all connections. The run continues."""
        self._first = None
        self._stack.close()
