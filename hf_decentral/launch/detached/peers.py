"""Let the first machine of a detached run log in to the others, by a key that is made for this run.

The private half is made on that machine, and the user's own key and agent stay here.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from typing import Any

from hf_decentral.errors import LaunchError
from hf_decentral.launch import shell
from hf_decentral.launch.detached.run import RunConnection
from hf_decentral.launch.output import escape_control_characters, print_message
from hf_decentral.launch.setup.connection import SetupConnection
from hf_decentral.launch.setup.remote import keys
from hf_decentral.launch.ssh import SshTarget

_DEFAULT_PORT = "22"
_CLEAN_UP_OPTIONS = "-oBatchMode=yes", "-oConnectTimeout=10", "-oServerAliveInterval=10"


def name_peers(peers: Sequence[SshTarget]) -> list[str]:
    """Return the distinct names by which the first machine's ssh knows the others."""
    names = [peer.plain_name for peer in peers]
    return [name if names.count(name) == 1 else f"{name}-{k}" for k, name in enumerate(names, 2)]


class RunKey:
    """The key of one run. Unless :meth:`hand_over` is called, :meth:`close` removes it again.

    Attributes:
        comment: what marks the key in the other machines' authorized_keys.
    """

    def __init__(self, run: RunConnection) -> None:
        self._run, self._peers = run, run.targets[1:]
        self._stack = ExitStack()
        self._revocations: dict[str, list[str]] = {}  # the command for each of the other machines
        self.comment = self._config = ""

    def install(self) -> None:
        """Make the key, authorize it, and log in with it.

        Raises:
            LaunchError: the first machine cannot log in to another.
        """
        if not self._peers:
            return
        key = self._run.call(keys.create_key)
        self.comment, self._config = key["comment"], key["config"]
        self._stack.callback(remove_key, self._run, self.comment)
        for peer, name in zip(self._peers, name_peers(self._peers), strict=True):
            with closing(SetupConnection(peer)) as connection:
                connection.call(keys.revoke_key, comment=self.comment)
                found = connection.call(keys.authorize_key, public=key["public"], comment=self.comment)
            self._revocations[name] = keys.make_revoke_command(found["python"], self.comment)
            if problems := self._run.call(
                keys.add_peer, name=name, peer=_describe_peer(peer, found["address"])
            ):
                first = self._run.targets[0]
                raise LaunchError(
                    escape_control_characters(f"{first} cannot log in to {peer} at {' or '.join(problems)}"),
                    "with --processes 0 the first machine of --ssh starts the others, by a key that is "
                    "added to their ~/.ssh/authorized_keys",
                    f"put a machine first that reaches the others, or use {peer}'s own ssh port, no proxy",
                )

    def make_flags(self) -> list[str]:
        """Return the flags with which the first machine's launcher starts the others."""
        if not self._peers:
            return ["--machines", "1", "--port", "0"]
        named = zip(name_peers(self._peers), self._peers, strict=True)
        targets = ",".join(f"{name}:{peer.folder}" for name, peer in named)
        return ["--ssh", targets, "--ssh-command", shlex.join(["ssh", "-F", self._config])]

    def make_clean_up_script(self) -> str:
        """Return the lines of ``sh`` with which the first machine removes the key when the run ends."""
        if not self._peers:
            return ""
        ssh = ["ssh", "-F", self._config, *_CLEAN_UP_OPTIONS, "--"]
        lines = [
            f"{shlex.join([*ssh, name, shell.wrap_script(shlex.join(command))])} >/dev/null 2>&1"
            for name, command in self._revocations.items()
        ]
        return "\n".join([*lines, shlex.join(["rm", "-f", "--", f"{os.path.dirname(self._config)}/key"])])

    def hand_over(self) -> None:
        """Leave the key's removal to the run."""
        self._stack.pop_all()

    def close(self) -> None:
        """Remove the key, unless it was handed over."""
        self._stack.close()


def remove_key(run: RunConnection, comment: str) -> None:
    """Remove a run's key from all machines, and name those on which that fails."""
    for target in run.targets if comment else ():
        try:
            # A new connection, since an interruption may have left a call unanswered.
            with closing(SetupConnection(target)) as connection:
                if target is run.targets[0]:
                    connection.call(keys.delete_key, folder=target.folder)
                else:
                    connection.call(keys.revoke_key, comment=comment)
        except LaunchError:
            print_message(f"Warning: the run's key may remain on {target}. `hf-decentral clean` removes it.")


def _describe_peer(peer: SshTarget, own_address: list[str]) -> dict[str, Any]:
    """Return how this machine reaches another, and the address that that one has in its own network."""
    lines = peer.run_client("-G").stdout.decode(errors="replace").splitlines()
    settings = {name: value for name, _, value in (line.partition(" ") for line in lines)}
    host, port = settings.get("hostname", str(peer)), settings.get("port", _DEFAULT_PORT)
    name = settings.get("hostkeyalias") or (host if port == _DEFAULT_PORT else f"[{host}]:{port}")
    # ssh prints these without quotes, so a space may be part of a path.
    lists = [settings.get(f"{kind}knownhostsfile", "") for kind in ("user", "global")]
    files = {os.path.expanduser(path) for paths in lists for path in (paths, *paths.split())}
    return {
        "user": settings.get("user", "root"),
        "addresses": list(dict.fromkeys(filter(None, [(host, port), tuple(own_address)]))),
        "host_keys": [key for path in filter(os.path.isfile, files) for key in _find_host_keys(name, path)],
    }


def _find_host_keys(name: str, path: str) -> list[tuple[str, str]]:
    """Return a host's entries in known_hosts, each as the words before and after its name."""
    entries = []
    with suppress(OSError):
        found = subprocess.run(["ssh-keygen", "-F", name, "-f", path], capture_output=True, text=True)
        for line in found.stdout.splitlines():
            if parts := re.match(r"(@\S+ )?[^#\s]\S*\s+(\S+\s+\S+)", line):
                entries.append(((parts[1] or "").strip(), parts[2]))
    return entries
