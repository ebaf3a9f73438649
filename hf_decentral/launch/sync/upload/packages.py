"""List the packages that a run on this machine can import, as another machine is to install them."""

from __future__ import annotations

import platform
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from importlib import metadata

from packaging.requirements import InvalidRequirement, Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from hf_decentral.features.elastic.lighthouse import TORCHFT_PYTHON
from hf_decentral.launch.remote.agent.additions import PART_OF_TORCH, Additions
from hf_decentral.launch.remote.agent.environment import Package
from hf_decentral.launch.sync.upload import wheels
from hf_decentral.launch.sync.upload.folder import WorkingFolder
from hf_decentral.launch.versions import PACKAGE, TORCH_FAMILY, get_library_versions, get_package_versions

_TRITON = re.compile(r"(pytorch-)?triton(-rocm|-xpu)?")  # the remote torch pins its own
_APPLE_ONLY = re.compile(r"appnope|(pyobjc|mlx)(-.*)?|(jax|tensorflow)-(metal|macos)")
_LINUX = {"sys_platform": "linux", "platform_system": "Linux", "platform_machine": "x86_64"}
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
        requested: the requirements of ``--with``.

    Attributes:
        main: the names of the packages that users know a run by.
        additions: what the remote machine resolves by itself.
        mac_builds: the packages that are left out, since they are from no index and compiled for macOS.
    """

    def __init__(
        self, elastic: bool = False, folder: WorkingFolder | None = None, requested: Sequence[str] = ()
    ) -> None:
        self._remote_markers = {} if platform.system() == "Linux" else _LINUX
        self._elastic = elastic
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
        of_torch = set(filter(PART_OF_TORCH.fullmatch, self._add_dependencies(["torch"])))
        names = (self._required | self._add_dependencies(set(own) - self._find_mac_only())) - of_torch
        mac_builds = set(filter(self._is_mac_build, names))
        self.mac_builds = sorted(mac_builds - {canonicalize_name(Requirement(own).name) for own in requested})
        triton = set(filter(_TRITON.fullmatch, names))
        names -= mac_builds | triton
        self.additions = Additions(sorted(requested), self._list_remote_dependencies(names, triton))
        self.packages = [
            self._describe(name)
            for name in sorted(names, key=lambda name: (name not in self.main, name))
            if not _INSTALLERS.fullmatch(name) and not _CUDA_LIBRARY.fullmatch(name)
        ]

    def _read_requirements(
        self, name: str, markers: Mapping[str, str], extra: str = ""
    ) -> Iterator[Requirement]:
        """Yield what a package needs on a platform that differs from the local one by ``markers``."""
        for line in self._found[name].requires or ():
            if not extra and "extra ==" in line:  # most lines, and parsing is slow
                continue
            with suppress(InvalidRequirement):
                needed = Requirement(line)
                needed.name = canonicalize_name(needed.name)
                if not needed.marker or needed.marker.evaluate({**markers, "extra": extra}):
                    yield needed

    def _add_dependencies(self, names: Iterable[str]) -> set[str]:
        seen = set()
        waiting = [(name, "") for name in names]
        while waiting:
            name, extra = entry = waiting.pop()
            if entry in seen or name not in self._found:
                continue
            seen.add(entry)
            for needed in self._read_requirements(name, self._remote_markers, extra):
                waiting += [(needed.name, own) for own in ("", *needed.extras)]
        return {name for name, _ in seen}

    def _find_mac_only(self) -> set[str]:
        """Return Apple's frameworks. Others are tried, since a script may import what only macOS requires."""
        return set(filter(_APPLE_ONLY.fullmatch, self._found)) if self._remote_markers else set()

    def _is_mac_build(self, name: str) -> bool:
        found = self._found[name]
        return (
            name not in TORCH_FAMILY and wheels.is_built_for_macos(found) and bool(wheels.read_origin(found))
        )

    def _list_remote_dependencies(self, mirrored: set[str], triton: set[str]) -> list[str]:
        """Return what the mirrored packages need beyond each other: Triton, and what only Linux needs."""
        if not (self._remote_markers or triton):
            return []
        return sorted(
            {
                str(needed)
                for name in mirrored.difference(TORCH_FAMILY)
                for needed in self._read_requirements(name, self._remote_markers)
                if needed.name in triton
                or (needed.name not in self._found and needed.marker and not needed.marker.evaluate())
            }
        )

    def _describe(self, name: str) -> Package:
        found = self._found[name]
        is_required = name in self._required
        version = found.version.partition("+")[0]
        origin = wheels.read_origin(found)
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
    def held_back(self) -> dict[str, str]:
        """The files of editable packages that are not sent, each with the reason."""
        return {path: why for package in self._local.values() for path, why in package.held_back.items()}

    def supports_python(self, version: str) -> bool:
        """Return whether all required packages admit a Python such as ``3.14``."""
        if self._elastic and version != TORCHFT_PYTHON:  # torchft's metadata admits Pythons without a build
            return False
        ranges = (self._found[name].metadata.get_all("Requires-Python") or () for name in self._required)
        return all(f"{version}.99" in SpecifierSet(own) for found in ranges for own in found)

    @cached_property
    def wheels(self) -> dict[str, tuple[str, bytes]]:
        """The file name and content of a wheel for pip, and for each package that no index has."""
        local = (own for own in self.packages if not own.requirement)
        packed = {own.name: self._local[own.name].pack(own.version) for own in local}
        pip = wheels.find_pip_wheel(self._found.get("pip"))
        return packed | ({"pip": pip} if pip else {})
