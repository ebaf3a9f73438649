"""Write the ``rsync`` and ``pip`` lines that give an ``--ssh`` machine what this one has."""

from __future__ import annotations

import json
import os
import shlex
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import TypeVar
from urllib.parse import unquote, urlsplit

from hf_decentral.launch.messages import MachineInfo, ScriptDescription
from hf_decentral.launch.output import escape_control_characters
from hf_decentral.launch.script import FOLDER
from hf_decentral.launch.ssh import SshTarget
from hf_decentral.launch.versions import PACKAGE

E = TypeVar("E", bound=Exception)
_SOURCE_FOLDER = ".hf-decentral"  # inside the machine's folder
_BUILD_INPUTS = (
    "pyproject.toml",
    "README.md",
    "LICENSE",
    "hf_decentral",
    "scripts",
    "accelerate_configs",
    "docs",
    "startup",
)


def format_commands(lines: Sequence[str]) -> str:
    """Return commands as an indented block that follows a sentence; "" if there are none."""
    block = "".join(f"\n    {escape_control_characters(line)}" for line in lines)
    return f"\n{block}\n" if lines else ""


def append_commands(error: E, lines: Sequence[str]) -> E:
    """Return the error, with commands to paste after its message."""
    error.args = (f"{error}{format_commands(lines)}",)
    return error


def find_package_source() -> str | Path:
    """Return what pip has installed this package from (PEP 610): a URL, or a local wheel or clone."""
    records = (found.read_text("direct_url.json") for found in metadata.distributions(name=PACKAGE))
    record = json.loads(next(filter(None, records), "{}"))
    url = str(record.get("url") or Path(__file__).resolve().parents[2].as_uri())
    if url.startswith("file:"):
        return Path(unquote(urlsplit(url).path))
    return f"{vcs['vcs']}+{url}@{vcs['commit_id']}" if (vcs := record.get("vcs_info")) else url


@dataclass(frozen=True)
class RemoteCures:
    """The commands, all for this machine's shell, that bring ``target`` up to this machine's ``program``."""

    target: SshTarget
    program: ScriptDescription

    def copy_program(self) -> list[str]:
        """Return the lines that copy the script and the files and folders among its arguments."""
        lines = self.copy([self.program.script, *self.program.files, *self.program.data])
        return lines or [self._ssh(f"mkdir -p {shlex.quote(self.target.folder)}")]

    def copy(self, paths: Iterable[str]) -> list[str]:
        """Return the lines that copy paths, relative to the working directory, to the same places there."""
        by_folder = defaultdict(list)
        for path in dict.fromkeys(map(os.path.normpath, filter(os.path.exists, paths))):
            by_folder[os.path.dirname(path)].append(path)
        return [self._rsync(sources, folder) for folder, sources in by_folder.items()]

    def install_from_scratch(self) -> list[str]:
        """Return the lines that create a .venv there, which reuses the system's packages where they fit."""
        create = self._ssh_in_folder("python3 -m venv --system-site-packages .venv")
        return [create, *self._install(".venv/bin/python", [*self.program.versions, *self.program.libraries])]

    def fix_differences(
        self, machine: MachineInfo, allowed: Sequence[str], needed: Sequence[str] = ()
    ) -> list[str]:
        """Return the lines for all files and versions that differ there, and are not ``allowed`` to.

        Args:
            needed: libraries that are also installed if they are missing.
        """
        ours, theirs = self.program, machine.program
        paths = {
            "script": [ours.script] * (ours.digest != theirs.digest),
            "arguments": [name for name, digest in ours.files.items() if theirs.files.get(name) != digest],
            "data": [
                name for name, digest in ours.data.items() if digest not in (FOLDER, theirs.data.get(name))
            ],
        }
        lines = self.copy(
            path for subject, found in paths.items() if subject not in allowed for path in found
        )
        there = dict.fromkeys(needed, "") | theirs.versions | theirs.libraries
        packages = [name for name, v in (ours.versions | ours.libraries).items() if there.get(name, v) != v]
        return lines + self._install(machine.python, [] if "versions" in allowed else packages)

    def fix_failure(self, machine: MachineInfo, output: str) -> list[str]:
        """Return the lines for the modules and paths that a worker's error names and this machine has."""
        error = output.rpartition("\n  ")[2].partition("\n")[2] or output  # after the traceback's frames
        words = [word.strip("'\"`[](),:;").rstrip(".") for word in error.split()]
        if "ModuleNotFoundError" in words:
            module = words[-1].partition(".")[0]
            owners = metadata.packages_distributions().get(module, [])
            return self.copy([f"{module}.py", module]) or self._install(machine.python, owners[:1])
        if not {"FileNotFoundError", "OSError"} & {*words}:
            return []
        # The other machine wrote that text, so it may name only what the command or its folder holds.
        paths = (os.path.normpath(word.removeprefix(f"{machine.folder}/")) for word in words)
        return self.copy(p for p in paths if p in self.program.data or not p.startswith(("/", ".")))

    def _install(self, python: str, packages: Sequence[str]) -> list[str]:
        pip = f"{shlex.quote(python)} -m pip"
        pins = [f"{name}=={metadata.version(name).partition('+')[0]}" for name in packages if name != PACKAGE]
        if PACKAGE not in packages:
            return [self._ssh_in_folder(f"{pip} install {shlex.join(pins)}")] if pins else []
        source, extra = find_package_source(), "[elastic]" * ("torchft" in self.program.libraries)
        if isinstance(source, str):
            files, requirement = [], f"{PACKAGE}{extra} @ {source}"
        elif source.suffix in (".whl", ".gz", ".zip"):
            files, requirement = [str(source)], f"./{_SOURCE_FOLDER}/{source.name}{extra}"
        else:
            files, requirement = [str(source / name) for name in _BUILD_INPUTS], f"./{_SOURCE_FOLDER}{extra}"
        copies = [self._rsync(files, _SOURCE_FOLDER, "--delete", "--exclude=__pycache__")] if files else []
        # Commits share a version number, so pip would keep the one that is there.
        install = f"{pip} uninstall -qy {PACKAGE} && {pip} install {shlex.join([requirement, *pins])}"
        return [*copies, self._ssh_in_folder(install)]

    def _rsync(self, sources: Sequence[str], folder: str, *flags: str) -> str:
        there = shlex.quote(os.path.normpath(os.path.join(self.target.folder, folder)))
        # Older versions of rsync neither create nor quote the folder.
        remote = ["--rsync-path", f"mkdir -p {there} && cd {there} && rsync"]
        client = ["-e", shlex.join(self.target.client)] * (self.target.client != ["ssh"])
        local = [os.path.join(os.curdir, source) for source in sources]  # neither a flag nor HOST:PATH
        return shlex.join(["rsync", "-rLc", *flags, *client, *remote, *local, f"{self.target.host}:."])

    def _ssh_in_folder(self, line: str) -> str:
        return self._ssh(f"cd {shlex.quote(self.target.folder)} && {line}")

    def _ssh(self, line: str) -> str:
        quoted = shlex.quote(line) if set(line) & set('"$`\\!') else f'"{line}"'  # the second reads better
        return f"{shlex.join([*self.target.client, self.target.destination])} {quoted}"
