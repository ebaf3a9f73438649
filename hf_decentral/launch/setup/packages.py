"""List the packages that a run on this machine can import, as another machine is to install them."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property
from importlib import metadata

from packaging.requirements import InvalidRequirement, Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from hf_decentral.launch.setup import wheels
from hf_decentral.launch.setup.folder import WorkingFolder
from hf_decentral.launch.setup.remote.environment import Package
from hf_decentral.launch.versions import PACKAGE, TORCH_FAMILY, get_library_versions, get_package_versions

_PART_OF_A_BUILD = re.compile(r"nvidia-.*|cuda-.*|(pytorch-)?triton(-rocm|-xpu)?")
# pip keeps those of an earlier torch, and they would overwrite the files of the present one's.
_CUDA_LIBRARY = re.compile(
    r"nvidia-(cu(blas|da-.*|dnn|fft|file|rand|solver|sparse(lt)?)|nccl|nvjitlink|nvshmem|nvtx)-cu\d+"
)
_INSTALLERS = re.compile(r"pip|uv|conda(-.*)?|libmambapy|menuinst")
_DEBIAN_PACKAGES = "/usr/lib/python3/dist-packages"


class InstalledPackages:
    """This machine's packages. All are mirrored, since libraries import many of them only on demand.

    Args:
        elastic: whether the run needs torchft, which has no wheel for some machines.
        folder: the working folder, which may hold an editable package.

    Attributes:
        main: the names of the packages that users know a run by.
    """

    def __init__(self, elastic: bool = False, folder: WorkingFolder | None = None) -> None:
        self._folder = folder
        self._local: dict[str, wheels.LocalPackage] = {}
        self._found: dict[str, metadata.Distribution] = {}
        # The metadata that setuptools leaves in a source folder says less than the installed one.
        for found in sorted(metadata.distributions(), key=lambda own: own.read_text("METADATA") is None):
            if (found.read_text("METADATA") or found.read_text("PKG-INFO")) and (name := found.name):
                self._found.setdefault(canonicalize_name(name), found)
        libraries = [name for name in get_library_versions() if elastic or name != "torchft"]
        self._versions = get_package_versions()
        self.main = [*self._versions, *libraries]
        self._required = self._add_dependencies(self.main)
        # Most of the operating system's own packages are on no index.
        own = [name for name, found in self._found.items() if str(found.locate_file("")) != _DEBIAN_PACKAGES]
        names = self._required | self._add_dependencies(own)
        names -= {name for name in self._add_dependencies(["torch"]) if _PART_OF_A_BUILD.fullmatch(name)}
        self.packages = [
            self._describe(name)
            for name in sorted(names, key=lambda name: (name not in self.main, name))
            if not _INSTALLERS.fullmatch(name) and not _CUDA_LIBRARY.fullmatch(name)
        ]

    def _add_dependencies(self, names: Iterable[str]) -> set[str]:
        seen, waiting = set(), [(name, "") for name in names]
        while waiting:
            name, extra = entry = waiting.pop()
            if entry in seen or name not in self._found:
                continue
            seen.add(entry)
            for line in self._found[name].requires or ():
                if not extra and "extra ==" in line:  # most lines, and parsing is slow
                    continue
                with suppress(InvalidRequirement):
                    needed = Requirement(line)
                    if not needed.marker or needed.marker.evaluate({"extra": extra}):
                        waiting += [(canonicalize_name(needed.name), own) for own in ("", *needed.extras)]
        return {name for name, _ in seen}

    def _describe(self, name: str) -> Package:
        found, is_required = self._found[name], name in self._required
        version, origin = found.version.partition("+")[0], wheels.read_origin(found)
        if name == PACKAGE:
            self._local[name] = wheels.LocalPackage(found, self._folder)
            return Package(name, self._versions[name], "", True)
        if not origin or name in TORCH_FAMILY:
            return Package(name, version, f"{name}=={version}", is_required)
        if "archive_info" in origin and not origin["url"].startswith("file:"):
            return Package(name, version, f"{name} @ {origin['url']}", is_required)
        # The set-up imports the required ones before it copies the working folder.
        self._local[name] = wheels.LocalPackage(found, self._folder, may_stay_in_folder=not is_required)
        return Package(name, f"{version} (code {self._local[name].compute_digest()})", "", is_required)

    @property
    def held_back(self) -> list[str]:
        """The credentials inside editable packages, which are not sent."""
        return [path for package in self._local.values() for path in package.held_back]

    def supports_python(self, version: str) -> bool:
        """Return whether all required packages admit a Python such as ``3.12``."""
        ranges = (self._found[name].metadata.get_all("Requires-Python") or () for name in self._required)
        return all(f"{version}.99" in SpecifierSet(own) for found in ranges for own in found)

    @cached_property
    def wheels(self) -> dict[str, tuple[str, bytes]]:
        """The file name and content of a wheel for pip, and for each package that no index has."""
        local = (own for own in self.packages if not own.requirement)
        packed = {own.name: self._local[own.name].pack(own.version) for own in local}
        pip = wheels.find_pip_wheel(self._found.get("pip"))
        return packed | ({"pip": pip} if pip else {})
