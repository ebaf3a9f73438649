"""Make the key with which a detached launcher logs in to the other machines, and authorize it there."""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

from hf_decentral.launch.setup.remote.installer import run_step
from hf_decentral.launch.setup.remote.protocol import SetupFailure
from hf_decentral.launch.setup.remote.runs import get_run_folder

KEY_COMMENT = "hf-decentral-run-"
_LIMITS = "no-agent-forwarding,no-X11-forwarding,no-pty"
_LOGIN_SECONDS = 30
# In place, since the file may be a link or a mount. It is cut only afterwards, since the disk may be full.
_REVOKE = """
import pathlib, re, sys
path = pathlib.Path.home() / ".ssh/authorized_keys"
lines = path.read_bytes().splitlines(keepends=True) if path.exists() else []
kept = [line for line in lines if not re.search(sys.argv[1].encode(), line)]
if kept != lines:
    with path.open("r+b") as file:
        file.writelines(kept)
        file.truncate()
"""
_OPTIONS = "IdentitiesOnly yes", "IdentityAgent none", "GlobalKnownHostsFile /dev/null", "UpdateHostKeys no"


def _get_key_folder(folder: str) -> Path:
    return get_run_folder(folder) / "ssh"


def create_key(folder: str) -> dict[str, str]:
    """Make a new key for a working folder's run; return its public half, its comment and ssh's file."""
    if not (shutil.which("ssh") and shutil.which("ssh-keygen")):
        raise SetupFailure(
            "ssh and ssh-keygen were not found",
            "the first machine of --ssh starts the others",
            "install them there, as with `apt update && apt install openssh-client`",
        )
    delete_key(folder)
    keys = _get_key_folder(folder)
    keys.mkdir(0o700, parents=True)
    # The same for each run, so that a later one also revokes what an interrupted launch has left.
    comment = KEY_COMMENT + hashlib.sha256(f"{socket.gethostname()}{keys!r}".encode()).hexdigest()[:16]
    if problem := run_step("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", comment, "-f", keys / "key"):
        raise SetupFailure(f"no key could be made ({problem})", "expected OpenSSH's ssh-keygen", "install it")
    return {"public": (keys / "key.pub").read_text().strip(), "comment": comment, "config": f"{keys}/config"}


def delete_key(folder: str) -> None:
    """Delete the key of a working folder's run."""
    shutil.rmtree(_get_key_folder(folder), ignore_errors=True)


def add_peer(folder: str, name: str, peer: dict[str, Any]) -> list[str]:
    """Configure the first of a machine's addresses at which the key logs in; else return each one's problem.

    Args:
        peer: its ``user``, its ``addresses`` with ports, and the ``host_keys`` that the first machine knows,
            each as the words before and after the name in known_hosts.
    """
    keys, problems = _get_key_folder(folder), []
    with (keys / "known_hosts").open("a") as known:
        known.writelines(f"{marker} {name} {key}".strip() + "\n" for marker, key in peer["host_keys"])
    earlier = (keys / "config").read_text() if (keys / "config").exists() else ""
    for address, port in peer["addresses"]:
        lines = [f"Host {name}", f"HostName {_quote(address)}", f"Port {int(port)}", f"HostKeyAlias {name}"]
        lines += [f"User {_quote(peer['user'])}", f"IdentityFile {_quote(keys / 'key')}", *_OPTIONS]
        lines += [f"UserKnownHostsFile {_quote(keys / 'known_hosts')}", "LogLevel ERROR"]
        lines += [f"StrictHostKeyChecking {'yes' if peer['host_keys'] else 'accept-new'}"]
        (keys / "config").write_text(earlier + "\n".join(lines) + "\n")
        if not (problem := _try_login(keys / "config", name)):
            return []
        problems.append(f"{address} port {port} ({problem})")
    return problems


def _quote(value: str | Path) -> str:
    return '"' + str(value).replace("%", "%%") + '"'


def _try_login(config: Path, name: str) -> str:
    command = ["ssh", "-F", str(config), "-oBatchMode=yes", "-oConnectTimeout=10", "--", name, "true"]
    try:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=_LOGIN_SECONDS)
    except subprocess.TimeoutExpired:
        return "no answer"
    last_line = done.stderr.decode(errors="replace").strip().rpartition("\n")[2].rstrip(".")
    return (last_line or f"status {done.returncode}") if done.returncode else ""


def authorize_key(public: str, comment: str) -> dict[str, Any]:
    """Let a key log in to this machine; return a Python here, and the address and port of its sshd."""
    # The other machine has made these, and must not add lines or options of its own.
    if not re.fullmatch(rf"ssh-ed25519 [\w+/=]+ (?={KEY_COMMENT}[0-9a-f]+\Z){re.escape(comment)}", public):
        raise SetupFailure(
            "a malformed key has arrived", "expected one of ssh-keygen", "do not trust its machine"
        )
    path = Path.home() / ".ssh/authorized_keys"
    path.parent.mkdir(0o700, exist_ok=True)
    if not path.exists():
        path.touch(0o600)
    is_open_line = path.read_bytes()[-1:] not in (b"", b"\n")
    with path.open("a") as file:
        file.write("\n" * is_open_line + f"{_LIMITS} {public}\n")
    return {"python": sys.executable, "address": os.environ.get("SSH_CONNECTION", "").split()[2:]}


def make_revoke_command(python: str, comment: str) -> list[str]:
    """Return the command that removes a run's key, or for ``KEY_COMMENT`` those of all runs."""
    digits = re.sub("[^0-9a-f]", "", comment[len(KEY_COMMENT) :])  # another machine may have stored it
    return [python, "-I", "-c", _REVOKE, f" {KEY_COMMENT}{digits}[0-9a-f]*$"]


def revoke_key(comment: str) -> None:
    """Remove the keys of a comment from those that may log in to this machine."""
    if problem := run_step(*make_revoke_command(sys.executable, comment)):
        raise SetupFailure(
            f"the run's key could not be removed ({problem})",
            "expected a writable ~/.ssh/authorized_keys",
            f"delete the line with {comment} from it",
        )
