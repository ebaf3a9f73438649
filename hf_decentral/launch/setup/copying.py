"""Copy a plan's files with rsync."""

from __future__ import annotations

import os
import secrets
import shlex
import shutil
import subprocess
import sys
import time

from hf_decentral.errors import LaunchError
from hf_decentral.launch import shell
from hf_decentral.launch.output import escape_control_characters, print_message
from hf_decentral.launch.setup.plan import SetupPlan, format_names
from hf_decentral.launch.setup.remote.files import finish_copy
from hf_decentral.utils.log import format_with_unit

_REPLACED = ".hf-decentral-replaced"
_FLAGS = (
    *("--files-from=-", "--from0", "--ignore-times"),  # the plan has chosen the files
    *("--times", "--executability", "--copy-links", "--compress", "--backup"),
    "--no-implied-dirs",  # keeps a link to a larger disk there
    "--partial-dir=.hf-decentral-partial",
)


def check_copy(plan: SetupPlan, most_megabytes: float) -> None:
    """Raise a LaunchError if the copy cannot succeed, or is large and not confirmed."""
    target, size = plan.connection.target, format_with_unit(plan.copied_bytes, "B")
    if not plan.disk["rsync"] or not shutil.which("rsync"):
        raise LaunchError(
            f"the program rsync is not installed on {'this machine' if plan.disk['rsync'] else target}",
            "--setup needs it on both machines",
            "install it, as with `apt update && apt install rsync`",
        )
    if not plan.disk["is_writable"]:
        raise LaunchError(
            f"the folder {target.folder!r} cannot be written on {target}",
            "by default it has the same path as here",
            f"name another one, such as --ssh {target.host}:work",
        )
    largest = f"the largest paths are {plan.describe_largest_paths()}"
    if plan.copied_bytes > (free := plan.disk["free_bytes"]):
        raise LaunchError(
            f"the disk of {target.folder!r} on {target} has {format_with_unit(free, 'B')} free",
            f"the files need {size}; {largest}",
            "leave some out with --exclude PATH, or name a larger disk with --ssh HOST:FOLDER",
        )
    if plan.copied_bytes > most_megabytes * 1e6 and not _confirm(f"{target} gets {size}; {largest}. Copy?"):
        raise LaunchError(
            f"--setup would copy {size} to {target}; {largest}",
            f"more than {most_megabytes:g} MB needs your consent",
            f"leave some out with --exclude PATH, or give --max-copy-mb {plan.copied_bytes // 10**6 + 1}",
        )


def _confirm(question: str) -> bool:
    if not (sys.stdin and sys.stdin.isatty()):
        return False
    print_message(f"{question} [y/N]")
    return sys.stdin.readline().strip().lower() in ("y", "yes")


def copy_files(plan: SetupPlan) -> None:
    """Copy the files, and say which replaced ones were edited there and are kept."""
    target = plan.connection.target
    folder = shlex.quote(target.folder)
    replaced = f"{_REPLACED}/{time.strftime('%F-%H%M')}-{secrets.token_hex(2)}"
    # Older versions of rsync neither create nor quote the folder.
    server = f'mkdir -p -- {folder} && cd -- {folder} && exec {shlex.quote(plan.disk["rsync"])} "$@"'
    client = " ".join("'" + word.replace("'", "''") + "'" for word in target.make_client_command())
    flags = [*_FLAGS, f"--backup-dir={replaced}", *["--info=progress2"] * sys.stdout.isatty()]
    done = subprocess.run(
        ["rsync", *flags, "-e", client, "--rsync-path", shell.wrap_script(server), ".", f"{target.host}:."],
        input=b"".join(b"./%b\0" % os.fsencode(name) for name in plan.files),  # or "#a" would be a comment
        stderr=subprocess.PIPE,
    )
    if done.returncode:
        cause = escape_control_characters(" ".join(done.stderr.decode(errors="replace").splitlines()[-4:]))
        raise LaunchError(
            f"not all files could be copied to {target} ({cause})",
            f"each file there is whole, and the replaced ones are in {replaced}",
            "remove the cause and launch again, which copies the rest",
        )
    if kept := plan.connection.call(finish_copy, folder=target.folder, stamps=plan.files, replaced=replaced):
        print_message(
            f"{target} had its own version of {format_names(kept)}, now in {target.folder}/{replaced}."
        )
