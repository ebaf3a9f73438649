"""Install the packages that the local machine lacks, without changing those that mirror it.

The resolver gets each mirrored package as a wheel that holds only its version and its extras. So it also sees
those that are on no index or in the machine's own Python, and ignores conflicts among them.
"""

from __future__ import annotations

import json
import re
import zipfile
from dataclasses import dataclass, field
from pathlib import Path

from hf_decentral.launch.remote.agent.installer import Installer, read_output
from hf_decentral.launch.remote.agent.protocol import NOTICE, SetupFailure, read_record, report, write_record

PART_OF_TORCH = re.compile(r"nvidia-.*|cuda-.*|(pytorch-)?triton(-rocm|-xpu)?")
_READ_METADATA = """
import json, re
from importlib import metadata
packages = {}
for found in metadata.distributions():
    fields = found.metadata
    extras = ["Provides-Extra: " + name for name in fields.get_all("Provides-Extra", ())]
    extras += ["Requires-Dist: " + line for line in found.requires or () if re.search("extra *==", line)]
    if fields.get("Name"):
        packages.setdefault(re.sub(r"[-_.]+", "-", fields["Name"]).lower(), [fields["Version"], extras])
print()
print(json.dumps(packages))
"""


@dataclass(frozen=True)
class Additions:
    """The requirements that the remote machine resolves.

    Attributes:
        requested: those of ``--with``. The set-up fails without them.
        dependencies: those that mirrored packages have only there. A failure gives a warning.
    """

    requested: list[str] = field(default_factory=list)
    dependencies: list[str] = field(default_factory=list)

    @property
    def requirements(self) -> list[str]:
        """Both kinds together."""
        return self.requested + self.dependencies


class Resolver:
    """Adds packages to one environment, whose ``added.json`` lists them."""

    def __init__(self, installer: Installer, python: Path, mirrored: set[str], scratch: Path) -> None:
        self._installer = installer
        self._python = python
        self._scratch = scratch
        self._record = python.parents[1] / "added.json"
        self._added = set(read_record(self._record).get("names", ())) - mirrored
        self._needed: set[str] = set()
        installed = self._read_metadata()
        of_torch = set(filter(PART_OF_TORCH.fullmatch, installed)) - self._added
        self._pins = {
            name: self._write_pin(name, *installed[name]) for name in (mirrored | of_torch) & set(installed)
        }

    def apply(self, additions: Additions) -> None:
        """Install these with their dependencies, and remove what only earlier ones needed."""
        if problem := self._install(additions.requirements):
            accepted = list(additions.requested)
            if not additions.dependencies or (problem := self._install(accepted)):
                raise SetupFailure(
                    f"--with {', '.join(accepted)} could not be installed ({problem})",
                    "expected a package that fits the versions of your local ones, which are kept",
                    "correct its name or version, or install the versions that it needs locally",
                )
            for requirement in additions.dependencies:
                if problem := self._install([*accepted, requirement]):
                    report(
                        f"Warning: the dependency {requirement} could not be installed ({problem}).", NOTICE
                    )
                else:
                    accepted.append(requirement)
        self._installer.uninstall(self._python, sorted(self._added - self._needed))
        write_record(self._record, {"names": sorted(self._added & self._needed)})

    def _read_metadata(self) -> dict[str, tuple[str, list[str]]]:
        return dict(json.loads(read_output(self._python, "-c", _READ_METADATA).splitlines()[-1]))

    def _write_pin(self, name: str, version: str, extras: list[str]) -> str:
        """Write the wheel that stands for an installed package, and return the constraint that selects it."""
        stem = f"{name.replace('-', '_')}-{version.replace('-', '_')}"
        path = self._scratch / f"{stem}-0pin-py3-none-any.whl"
        lines = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}", *extras, ""]
        with zipfile.ZipFile(path, "w") as wheel:
            wheel.writestr(f"{stem}.dist-info/METADATA", "\n".join(lines))
        return f"{name} @ {path.as_uri()}"

    def _install(self, requirements: list[str]) -> str:
        """Resolve and install requirements; return the problem, or ""."""
        wanted, pins, resolved = (self._scratch / f"{name}.txt" for name in ("wanted", "pins", "resolved"))
        installed = [f"{name}=={version}" for name, (version, _) in self._read_metadata().items()]
        wanted.write_text("\n".join(requirements))
        pins.write_text("\n".join(self._pins.values()))
        resolved.write_text("\n".join(installed))  # uv prefers the versions in its output file
        # As a URL, since uv splits that value at spaces.
        arguments = [str(wanted), "-c", pins.as_uri(), "-o", str(resolved), "--no-header", "--no-annotate"]
        if problem := self._run("compile", arguments):
            return problem
        lines = {found[1]: found[0] for found in re.finditer(r"(?m)^(\w[\w-]*).*", resolved.read_text())}
        new = {name: line for name, line in lines.items() if name not in self._pins and line not in installed}
        self._added.update(new)
        write_record(self._record, {"names": sorted(self._added)})  # first, in case of an interruption
        if new:
            if problem := self._run("install", ["--no-deps", *new.values()]):
                return problem
            report(f"Added {', '.join(new.values())}.", NOTICE)
        self._needed = set(lines)
        return ""

    def _run(self, verb: str, arguments: list[str]) -> str:
        problem = self._installer.run(verb, self._python, arguments)
        if "build" in problem:  # as flash-attn's, a setup.py may import torch without declaring that
            return self._installer.run(verb, self._python, [*arguments, "--no-build-isolation"])
        return problem
