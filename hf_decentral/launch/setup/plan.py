"""What one machine lacks of this one's files and packages, and the lines that say so."""

from __future__ import annotations

import os
import shlex
import sys
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from hf_decentral.launch import shell
from hf_decentral.launch.output import escape_control_characters, format_count
from hf_decentral.launch.setup.connection import SetupConnection
from hf_decentral.launch.setup.packages import TORCH_FAMILY, InstalledPackages
from hf_decentral.launch.setup.remote.environment import Package, list_missing, survey_machine
from hf_decentral.launch.setup.remote.files import LARGEST_HASHED, compare_files, hash_files
from hf_decentral.utils.log import format_with_unit

PYTHON_VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"
_MOST_NAMES = 12


def format_names(names: Iterable[str]) -> str:
    """Return the first names as a shell would take them, and the number of the others."""
    distinct = list(dict.fromkeys(names))
    shown = escape_control_characters(", ".join(map(shlex.quote, distinct[:_MOST_NAMES])))
    rest = len(distinct) - _MOST_NAMES
    return shown.replace("\n", r"\n") + (f" and {rest:,} more" if rest > 0 else "")


@dataclass(frozen=True)
class SetupPlan:
    """The difference between this machine and another.

    Attributes:
        files: the size and time of each file to copy.
        disk: the result of :func:`compare_files` there.
        survey: the result of :func:`survey_machine` there.
        base: the Python there that has this machine's torch, and lacks the fewest packages; or nothing.
        missing: the packages to install.
    """

    connection: SetupConnection
    files: dict[str, list[int]]
    disk: dict[str, Any]
    survey: dict[str, Any]
    base: dict[str, Any]
    missing: list[Package]

    @property
    def copied_bytes(self) -> int:
        """The size of the files to copy."""
        return sum(size for size, _ in self.files.values())

    @property
    def needs_copy(self) -> bool:
        """Whether a file or the folder itself is missing."""
        return bool(self.files) or not self.disk["has_folder"]

    def needs_environment(self, uses_gpus: bool) -> bool:
        """Return whether an environment must be built, completed, or checked on these GPUs."""
        is_unchecked = uses_gpus and self.survey["checked"].get("gpus") != self.survey["gpus"]
        return is_unchecked or bool(self.missing) or self.base is not self.survey["chosen"]

    def drop_equal_files(self) -> SetupPlan:
        """Return the plan without small files that differ only in their time, as after ``git clone``."""
        small = [name for name, (size, _) in self.files.items() if size <= LARGEST_HASHED]
        theirs = self.connection.call(hash_files, folder=self.connection.target.folder, names=small)
        ours = hash_files(os.curdir, [name for name in small if name in theirs])
        equal = {name for name, checksum in ours.items() if checksum == theirs[name]}
        return replace(self, files={name: own for name, own in self.files.items() if name not in equal})

    def describe_largest_paths(self) -> str:
        """Return the largest of the top-level paths to copy, with their sizes."""
        sizes = Counter[str]()
        for name, (size, _) in self.files.items():
            sizes[name.partition("/")[0]] += size
        return ", ".join(
            f"{format_names([name])} ({format_with_unit(n, 'B')})" for name, n in sizes.most_common(5)
        )

    def describe(self) -> list[str]:
        """Return a line for the files to copy and one for the packages to install, if there are any."""
        lines = []
        if self.needs_copy:
            folded = ("".join(name.partition("/")[:2]) for name in self.files)
            names = format_names(folded if len(self.files) > _MOST_NAMES else self.files)
            amount = f"{format_count(len(self.files), 'file')} ({format_with_unit(self.copied_bytes, 'B')})"
            lines.append(f"copy {amount} to {self.connection.target.folder}: {names}")
        if self.missing:
            if self.base.get("path") == self.survey["private"]:
                where = "its private environment"
            else:
                where = "a private environment" + (f" on top of {self.base['path']}" if self.base else "")
            names = format_names(own.name for own in self.missing)
            lines.append(f"install {format_count(len(self.missing), 'package')} in {where}: {names}")
        return [escape_control_characters(line) for line in lines]


def make_plan(
    connection: SetupConnection, stamps: Mapping[str, list[int]], home: InstalledPackages
) -> SetupPlan:
    """Ask a machine what it has, and change nothing there."""
    target = connection.target
    usual = [f"python{PYTHON_VERSION}", "python3", sys.executable, *shell.IMAGE_PYTHONS]
    pythons = [target.python] if target.python else [os.path.join(target.folder, ".venv/bin/python"), *usual]
    survey = connection.call(survey_machine, key=target.environment_key, pythons=pythons)
    disk = connection.call(compare_files, folder=target.folder, stamps=stamps)

    def find_missing(python: dict[str, Any]) -> list[Package]:
        return list_missing(home.packages, python, survey["skipped"])

    # With another torch, the machine's packages that were compiled for it would break the imports.
    suitable = (
        python
        for python in [survey["chosen"], *sorted(survey["others"], key=lambda own: len(find_missing(own)))]
        if python
        and all(own.name not in TORCH_FAMILY for own in find_missing(python))
        and (python["version"] == PYTHON_VERSION or home.supports_python(python["version"]))
    )
    base: dict[str, Any] = next(suitable, {})
    changed = set(disk["changed"])  # the machine may ask only for what was offered
    files = {name: stamp for name, stamp in stamps.items() if name in changed}
    return SetupPlan(connection, files, disk, survey, base, find_missing(base))
