"""Configure an sshd for an emulated host, with keys that are valid for nothing else."""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

SSHD = "/usr/sbin/sshd"
PORT = 41022  # as a rented container's
FIREWALL = ("iif lo accept", "ct state established accept")
"""Rules of nftables that, before a ``drop``, leave a host only the connections that it opens itself."""


def make_client_command(folder: Path) -> str:
    """Create the keys in ``folder`` unless they exist, and return the ssh command that logs in with them."""
    if not (folder / "ssh_config").exists():
        for key in ("host", "user"):
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / key], check=True)
        (folder / "known_hosts").write_text(f"* {(folder / 'host.pub').read_text()}")
        (folder / "ssh_config").write_text(
            f'UserKnownHostsFile "{folder}/known_hosts"\nIdentityFile "{folder}/user"\n'
            "IdentitiesOnly yes\nIdentityAgent none\nUpdateHostKeys no\nKexAlgorithms curve25519-sha256\n"
        )
    return shlex.join(["ssh", "-F", f"{folder}/ssh_config", "-p", str(PORT)])


def make_server_command(
    folder: Path, address: str, variables: Mapping[str, str], options: Sequence[str] = ()
) -> list[str]:
    """Return the command of an sshd that accepts :func:`make_client_command`. Run it inside a namespace.

    Args:
        variables: the environment of logins.
        options: further lines of sshd_config.
    """
    environment = " ".join(f'"{name}={value}"' for name, value in {"HOME": folder, **variables}.items())
    lines = [*options, f"ListenAddress {address}:{PORT}", f"SetEnv {environment}"]
    lines += [f'HostKey "{folder}/host"', f'AuthorizedKeysFile "{folder}/user.pub"', "PidFile none"]
    lines += ["StrictModes no", "UsePAM no", "PasswordAuthentication no", "PermitUserRC no"]
    # sshd wants an empty /run/sshd; this /run exists only in its mount namespace.
    setup = 'mount -t tmpfs -o mode=755 tmpfs /run && mkdir /run/sshd && exec "$@"'
    server = [SSHD, "-D", "-e", "-f", "/dev/null", *(f"-o{line}" for line in lines)]
    return ["unshare", "--mount", "sh", "-c", setup, "sh", *server]
