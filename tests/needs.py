"""What a test may need besides Python, make and git. Mark such a test with ``pytest.mark.needs(NAME, ...)``.

A name is a Debian package of ``PROGRAMS``, ``"root"``, ``"user namespaces"``, or a path in ``../shared``.
The scripts in ``.ci`` run this file, before anything is installed:

    python3 -m tests.needs packages    # the packages that are missing here
    python3 -m tests.needs programs    # the names of all their programs
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Collection, Iterable
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PROGRAMS = {
    "g++": ("g++", "gcc"),
    "iproute2": ("ip", "tc", "ss"),
    "munge": ("munged",),
    "nftables": ("nft",),
    "openssh-client": ("ssh", "ssh-keygen", "scp"),
    "openssh-server": ("sshd",),
    "rsync": ("rsync",),
    "slurm-wlm": ("slurmctld", "slurmd", "sbatch"),
    "tcsh": ("tcsh",),
    "util-linux": ("unshare", "nsenter"),
}
SHARED = "../shared/"


@cache
def is_present(need: str) -> bool:
    """Return whether this machine and user meet a need."""
    if need == "root":
        return os.geteuid() == 0
    if need == "user namespaces":
        probe = "unshare --user --map-root-user --net true"
        return subprocess.run(probe, shell=True, capture_output=True).returncode == 0
    if need.startswith(SHARED):
        return (ROOT / need).exists()
    path = os.pathsep.join([*os.get_exec_path(), "/usr/sbin"])
    return all(shutil.which(program, path=path) for program in PROGRAMS[need])


def list_missing(needs: Iterable[str]) -> list[str]:
    """Return the needs that are not met, each once."""
    return [need for need in dict.fromkeys(needs) if not is_present(need)]


def list_remedies(missing: Collection[str]) -> list[str]:
    """Return what a user must do to meet these needs."""
    remedies = []
    if packages := sorted(PROGRAMS.keys() & missing):
        remedies.append(f"On Debian or Ubuntu, run: sudo apt-get install {' '.join(packages)}")
    if "root" in missing:
        remedies.append("The tests that need root emulate machines in network namespaces.")
    if "user namespaces" in missing:
        remedies.append("User namespaces are allowed if this command succeeds: unshare --user --net true")
    if any(need.startswith(SHARED) for need in missing):
        remedies.append('tests/README.md says how to get the data, under "The large test data".')
    return remedies


if __name__ == "__main__":
    programs = [program for package in PROGRAMS.values() for program in package]
    print(*{"packages": list_missing(PROGRAMS), "programs": programs}[sys.argv[1]])
