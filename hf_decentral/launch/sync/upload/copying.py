"""Copy a plan's files."""

from __future__ import annotations

import os
import secrets
import time
from collections import defaultdict
from pathlib import PurePath

from hf_decentral.errors import LaunchError
from hf_decentral.launch.output import confirm, format_names, print_message
from hf_decentral.launch.remote.agent.files import REPLACED, finish_copy, move_aside
from hf_decentral.launch.sync.rsync import describe_missing_rsync, run_rsync
from hf_decentral.launch.sync.upload.plan import SetupPlan
from hf_decentral.utils.log import format_with_unit


def check_copy(plan: SetupPlan, most_megabytes: float) -> None:
    """Raise a LaunchError if the copy cannot succeed, or is large and not confirmed."""
    target = plan.machine.target
    size = format_with_unit(plan.copied_bytes, "B")
    if problem := describe_missing_rsync(plan.machine):
        raise LaunchError(
            problem,
            "--setup needs it on both machines",
            "install it, as with `apt update && apt install rsync`",
        )
    if not plan.disk.is_writable:
        raise LaunchError(
            f"the folder {target.folder!r} cannot be written on {target}",
            "by default it has the same path as the local folder",
            f"name another one, such as --ssh {target.host}:work",
        )
    largest = f"the largest paths are {plan.describe_largest_paths()}"
    if plan.copied_bytes > (free := plan.disk.free_bytes):
        raise LaunchError(
            f"the disk of {target.folder!r} on {target} has {format_with_unit(free, 'B')} free",
            f"the files need {size}; {largest}",
            "leave some out with --exclude PATH, or name a larger disk with --ssh HOST:FOLDER",
        )
    if plan.copied_bytes > most_megabytes * 1e6 and not confirm(f"{target} gets {size}; {largest}. Copy?"):
        raise LaunchError(
            f"--setup would copy {size} to {target}; {largest}",
            f"more than {most_megabytes:g} MB needs your consent",
            f"leave some out with --exclude PATH, or give --max-copy-mb {plan.copied_bytes // 10**6 + 1}",
        )


def copy_files(plan: SetupPlan) -> None:
    """Move outdated output aside, and copy the files."""
    replaced = f"{REPLACED}/{time.strftime('%F-%H%M')}-{secrets.token_hex(2)}"
    if outdated := plan.disk.outdated:
        plan.machine.call(move_aside, folder=plan.machine.folder, names=outdated, to=replaced)
    by_root: defaultdict[str, list[str]] = defaultdict(list, {os.curdir: []})
    for name in plan.files:
        root = plan.disk.roots.get(name, os.curdir)
        by_root[root if PurePath(root) in PurePath(name).parents else os.curdir].append(name)
    for root, names in by_root.items():
        if names or not plan.disk.has_folder:
            _copy_below(plan, root, names, replaced)


def _copy_below(plan: SetupPlan, root: str, names: list[str], replaced: str) -> None:
    """Copy the files below one folder, and say which replaced ones were edited there and are kept."""
    machine = plan.machine
    target = plan.machine.target
    there = os.path.join(target.folder, root)
    relative = [str(PurePath(name).relative_to(root)) for name in names]
    # The plan has chosen the files, so their times do not count.
    flags = ["--ignore-times", "--copy-links", "--backup", f"--backup-dir={replaced}"]
    if problem := run_rsync(machine, root, there, relative, flags, is_upload=True):
        raise LaunchError(
            f"not all files could be copied to {target} ({problem})",
            f"each file there is whole, and the replaced ones are in {replaced}",
            "remove the cause and launch again, which copies the rest",
        )
    stamps = {name: plan.files[name] for name in names}
    if kept := machine.call(finish_copy, folder=target.folder, stamps=stamps, root=root, replaced=replaced):
        where = os.path.normpath(os.path.join(there, replaced))
        print_message(f"{target} had its own version of {format_names(kept)}, now in {where}.")
