"""Find the machine's Pythons and GPUs, and build an environment with the first machine's packages.

Each environment of the first machine has a folder, ``environments/KEY``, which later set-ups update:

    venv/           the private environment, unless one of the machine's fits
    skipped.json    the optional packages that could not be installed, with the reasons
    ordered.json    the versions that the last set-up asked for
    additions.json  the requirements that were resolved here; null while an update is incomplete
    checked.json    the driver and GPUs on which a kernel has run
    python          starts the chosen Python. It is written last, so it marks a complete environment
"""

from __future__ import annotations

import base64
import fcntl
import json
import os
import shlex
import shutil
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from hf_decentral.launch.remote.agent.additions import Additions, Resolver
from hf_decentral.launch.remote.agent.installer import INDEX_ADVICE, Installer, read_output, run_step
from hf_decentral.launch.remote.agent.protocol import (
    NOTICE,
    SetupFailure,
    get_cache_folder,
    read_record,
    report,
    write_record,
)

DIGEST_FILE = "HF_DECENTRAL_DIGEST"
"""In the metadata of a package that came from the first machine: its version, with a checksum."""
_DESCRIBE = f"""
import json, re, sys
from contextlib import suppress
from importlib import metadata
packages = {{}}
for found in metadata.distributions():
    with suppress(Exception):
        fields = found.metadata
        version = found.read_text({DIGEST_FILE!r}) or fields["Version"].partition("+")[0]
        packages.setdefault(re.sub(r"[-_.]+", "-", fields["Name"]).lower(), version)
with suppress(Exception):
    from hf_decentral.launch.versions import PACKAGE, get_package_versions
    packages[PACKAGE] = get_package_versions()[PACKAGE]
version = "%d.%d" % sys.version_info[:2]
print()
print(json.dumps(dict(path=sys.executable, version=version, packages=packages, sites=sys.path)))
"""
# Collecting garbage, during the imports and at the exit, would take much of a check's time.
_CHECK = "import gc, os, sys; gc.disable(); {}; os._exit({})"
_KERNEL = _CHECK.format(
    "import torch; x = torch.ones(8, 8, device=sys.argv[1])", "(x @ x).sum().item() != 512"
)
_IMPORTS = _CHECK.format("import hf_decentral.cli.app; from transformers import Trainer", 0)
_HEADERS = "import os, sysconfig; print(os.path.exists(sysconfig.get_path('include') + '/Python.h'))"
_WSL_TOOLS = "/usr/lib/wsl/lib"  # not on ssh's PATH


class Package(NamedTuple):
    """A package of the first machine.

    Attributes:
        version: without the name of its build, and with a checksum if no index has its code.
        requirement: what to install; empty if the first machine sends a wheel.
        is_required: whether the set-up fails without it.
    """

    name: str
    version: str
    requirement: str
    is_required: bool


def _get_folder(key: str) -> Path:
    return get_cache_folder() / "environments" / key


def _describe_python(path: str | Path) -> dict[str, Any]:
    last = read_output(path, "-c", _DESCRIBE).strip().rpartition("\n")[2]
    return dict(json.loads(last)) if last.startswith("{") else {}


@dataclass(frozen=True)
class Survey:
    """What a machine has before a set-up.

    Attributes:
        chosen: the Python that an earlier set-up chose, or nothing.
        gpus: nvidia-smi's lines of driver and compute capability.
        checked_gpus: those on which a kernel has run.
        surplus: the packages to remove.
        additions: the requirements that were resolved; None if an update has not finished.
        folder: that of the environment.
    """

    chosen: dict[str, Any]
    others: list[dict[str, Any]]
    gpus: str
    checked_gpus: str | None
    skipped: dict[str, str]
    surplus: list[str]
    additions: list[str] | None
    folder: str


def survey_machine(key: str, pythons: list[str], versions: dict[str, str]) -> Survey:
    """Return the GPUs, the Python that an earlier set-up chose, and those of ``pythons`` that exist.

    Args:
        versions: those of the first machine's packages, by name.
    """
    folder = _get_folder(key)
    found = filter(None, (shutil.which(os.path.expanduser(name)) for name in pythons))
    paths = [str(folder / "python"), *dict.fromkeys(map(os.path.abspath, found))]
    with ThreadPoolExecutor() as pool:
        gpus = pool.submit(_list_gpus)
        chosen, *others = pool.map(_describe_python, paths)
    is_private = chosen.get("path") == str(folder / "venv/bin/python")
    return Survey(
        chosen=chosen,
        others=[python for python in others if python],
        gpus=gpus.result(),
        checked_gpus=read_record(folder / "checked.json").get("gpus"),
        skipped=_read_skipped(folder, versions) if chosen else {},
        surplus=_list_surplus(folder, versions) if is_private else [],
        additions=_read_additions(folder) if is_private else [],
        folder=str(folder),
    )


def _read_additions(folder: Path) -> list[str] | None:
    found: list[str] | None = read_record(folder / "additions.json").get("requirements", [])
    return found


def _list_gpus() -> str:
    program = shutil.which("nvidia-smi") or f"{_WSL_TOOLS}/nvidia-smi"
    # Drivers before 510 cannot report the compute capability.
    queries = "--query-gpu=driver_version,compute_cap", "--query-gpu=driver_version"
    return next(filter(None, (read_output(program, query, "--format=csv,noheader") for query in queries)), "")


def _read_skipped(folder: Path, versions: dict[str, str]) -> dict[str, str]:
    """Return the packages that have failed in their present version, with the reasons."""
    ordered = read_record(folder / "ordered.json")
    skipped = read_record(folder / "skipped.json")
    return {name: reason for name, reason in skipped.items() if ordered.get(name) == versions.get(name)}


def _list_surplus(folder: Path, versions: dict[str, str]) -> list[str]:
    """Return the packages that the first machine has removed since the last set-up."""
    return sorted(read_record(folder / "ordered.json").keys() - versions.keys())


def list_missing_build_tools(key: str) -> list[str]:
    """Return Debian's names for what Triton lacks here to compile its kernels."""
    has_compiler = any(shutil.which(name) for name in (os.environ.get("CC") or "gcc", "gcc", "clang"))
    has_headers = "True" in read_output(_get_folder(key) / "python", "-c", _HEADERS)
    missing = []
    if not has_compiler:
        missing.append("gcc")
    if not has_headers:
        missing.append("python3-dev")
    return missing


class Order(NamedTuple):
    """What the first machine asks for.

    Attributes:
        base: the machine's Python that has the right torch, if any.
        pythons: the paths or versions from which a new environment may be made, the best first.
        torch_builds: uv's arguments for each build of torch that suits the GPUs, the best first.
        gpus: as :func:`survey_machine` has found them; None if the run uses CPUs.
        wheels: the file name and the content in base64, by package.
    """

    key: str
    packages: list[Any]
    base: dict[str, Any]
    pythons: list[str]
    torch_builds: list[list[str]]
    gpus: str | None
    wheels: dict[str, list[str]]
    additions: Additions = Additions()


def prepare_environment(**fields: Any) -> dict[str, str]:
    """Carry out an :class:`Order`, and return the optional packages that failed, with the reasons."""
    order = Order(**fields)
    folder = _get_folder(order.key)
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock, tempfile.TemporaryDirectory(dir=folder) as scratch:
        report("Preparing the environment")
        fcntl.flock(lock, fcntl.LOCK_EX)  # machines may share a home folder
        builder = _Builder(order, folder, Path(scratch))
        python = builder.prepare()
        (folder / "skipped.json").write_text(json.dumps(builder.skipped))
        (folder / "ordered.json").write_text(json.dumps(builder.versions))
        (folder / "checked.json").write_text(json.dumps({"gpus": order.gpus}))
        write_record(folder / "additions.json", {"requirements": order.additions.requirements})
        program = shlex.quote(str(python))
        tools = shlex.quote(str(python.parent))
        starter = Path(scratch, "python")
        starter.write_text(f'#!/bin/sh\nPATH={tools}:$PATH exec {program} "$@"\n')
        starter.chmod(0o755)
        shutil.copy(starter, get_cache_folder() / "latest-python")  # for a launch without --setup
        starter.replace(folder / "python")
    return builder.skipped


def list_missing(packages: list[Package], python: dict[str, Any], skipped: dict[str, str]) -> list[Package]:
    """Return the packages that a Python lacks in their version, except optional ones that have failed."""
    differing = (own for own in packages if python.get("packages", {}).get(own.name) != own.version)
    return [own for own in differing if own.is_required or own.name not in skipped]


def _make_import_failure(problem: str) -> SetupFailure:
    return SetupFailure(
        f"the new environment cannot import the Trainer ({problem})",
        "expected the first machine's versions, and any packages of --with, to work together",
        "run `pip check` on the first machine",
    )


class _Builder:
    def __init__(self, order: Order, folder: Path, scratch: Path) -> None:
        self._order = order
        self._folder = folder
        self._venv = folder / "venv"
        self._python = self._venv / "bin/python"
        self._packages = [Package(*own) for own in order.packages]
        self._wheels = {name: scratch / file for name, (file, _) in order.wheels.items()}
        for name, path in self._wheels.items():
            path.write_bytes(base64.b64decode(order.wheels[name][1]))
        self._scratch = scratch
        self._device = "cpu" if order.gpus is None else "cuda"
        self.versions = {own.name: own.version for own in self._packages}
        self.skipped: dict[str, str] = {}

    @cached_property
    def _installer(self) -> Installer:
        return Installer(self._wheels.get("pip"))

    def prepare(self) -> Path:
        chosen = _describe_python(self._folder / "python")
        base = self._order.base
        lacks_torch = "torch" in [own.name for own in list_missing(self._packages, chosen, {})]
        if chosen.get("path") == str(self._python) and not lacks_torch and self._still_runs():
            self._update()
            return self._python
        (self._folder / "python").unlink(missing_ok=True)
        if base and (problem := run_step(base["path"], "-c", _KERNEL, self._device)):
            report(f"The torch of {base['path']} does not run ({problem}). Installing another.", NOTICE)
            base = {}
        is_complete = not (self._order.additions.requirements or list_missing(self._packages, base, {}))
        if base and is_complete and not run_step(base["path"], "-c", _IMPORTS):
            return Path(base["path"])
        try:
            if (problem := self._build(base)) and base:
                report(
                    f"The packages of {base['path']} are in the way ({problem}). Building without them.",
                    NOTICE,
                )
                problem = self._build({})
            if problem:
                raise _make_import_failure(problem)
        except BaseException:
            shutil.rmtree(self._venv, ignore_errors=True)  # uv keeps its downloads for the next attempt
            raise
        return self._python

    def _still_runs(self) -> bool:
        is_checked = self._order.gpus in (None, read_record(self._folder / "checked.json").get("gpus"))
        return is_checked or not run_step(self._python, "-c", _KERNEL, self._device)

    def _build(self, base: dict[str, Any]) -> str:
        """Build the environment, which also sees the packages of ``base``; return why it does not work."""
        self._create([base["path"]] if base else self._order.pythons)
        if base:
            (site,) = self._venv.glob("lib/*/site-packages")
            (site / "00_machine.pth").write_text("".join(f"{path}\n" for path in base["sites"]))
        else:
            self._install_torch()
        self._install_missing()
        if self._order.additions.requirements:
            self._install_additions()
        report("Checking the environment")
        return run_step(self._python, "-c", _IMPORTS)

    def _create(self, pythons: list[str]) -> None:
        problems = []
        for python in pythons:
            shutil.rmtree(self._venv, ignore_errors=True)
            problems.append(self._installer.create_environment(self._venv, python))
            if not problems[-1]:
                return
        raise SetupFailure(
            f"uv could neither find nor download Python {pythons[0]} ({problems[0]})",
            "expected one that the first machine's packages support",
            "install it there, and name it with --remote-python",
        )

    def _install_torch(self) -> None:
        report("Installing torch")
        problem = "none runs with its driver and GPUs"
        for arguments in self._order.torch_builds:
            if not (problem := self._installer.run("install", self._python, arguments)):
                break
        else:
            raise SetupFailure(
                f"no suitable build of torch could be installed ({problem})",
                "expected the first machine's version, built for that machine's driver and GPUs",
                f"{INDEX_ADVICE}; with an old driver, install an older torch on the first machine",
            )
        if problem := run_step(self._python, "-c", _KERNEL, self._device):
            raise SetupFailure(
                f"torch cannot compute on the device {self._device!r} ({problem})",
                "expected a driver and a GPU that its build supports",
                "rent another machine, or install a torch that works there and name it with --remote-python",
            )

    def _update(self) -> None:
        has_additions = self._order.additions.requirements or _read_additions(self._folder) != []
        if has_additions:  # they may not fit the new versions
            write_record(self._folder / "additions.json", {"requirements": None})
        self.skipped = _read_skipped(self._folder, self.versions)
        # Libraries use a package once they find it.
        self._installer.uninstall(self._python, _list_surplus(self._folder, self.versions))
        self._install_missing()
        if has_additions:
            self._install_additions()
            if problem := run_step(self._python, "-c", _IMPORTS):
                raise _make_import_failure(problem)

    def _install_additions(self) -> None:
        mirrored = self.versions.keys() - self.skipped.keys()
        Resolver(self._installer, self._python, mirrored, self._scratch).apply(self._order.additions)

    def _install_missing(self) -> None:
        missing = list_missing(self._packages, _describe_python(self._python), self.skipped)
        if problem := self._install([own for own in missing if own.is_required]):
            raise SetupFailure(
                f"a package could not be installed ({problem})",
                "expected a package index with the first machine's versions",
                f"{INDEX_ADVICE}; if only conda has that version, install pip's on the first machine",
            )
        self._install_what_is_available([own for own in missing if not own.is_required])

    def _install_what_is_available(self, packages: list[Package]) -> None:
        """Install optional packages. uv installs all or none, so halve a list that fails."""
        if (problem := self._install(packages)) and len(packages) == 1:
            # As flash-attn's, its setup.py may import torch without declaring that.
            if "build" not in problem or self._install(packages, "--no-build-isolation"):
                self.skipped[packages[0].name] = problem
        elif problem:
            self._install_what_is_available(packages[::2])
            self._install_what_is_available(packages[1::2])

    def _install(self, packages: list[Package], *flags: str) -> str:
        wanted = [own.requirement or str(self._wheels[own.name]) for own in packages]
        # The list is complete, and works on the first machine even if a resolver would object.
        return self._installer.run("install", self._python, ["--no-deps", *flags, *wanted]) if wanted else ""
