"""Run uv, with the package indexes that the machine has configured for pip."""

from __future__ import annotations

import ast
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import urlsplit

from hf_decentral.launch.remote.agent.protocol import NOTICE, SetupFailure, get_cache_folder, report

_OLDEST_UV = (0, 10)  # its --torch-backend knows CUDA 13
_VARIABLES = {  # uv's variable for each of pip's settings, and its separator
    "index-url": ("UV_INDEX_URL", " "),
    "extra-index-url": ("UV_EXTRA_INDEX_URL", " "),
    "find-links": ("UV_FIND_LINKS", ","),
    "trusted-host": ("UV_INSECURE_HOST", " "),
    "cert": ("SSL_CERT_FILE", " "),
}
_SHOWN = ("Downloading ", "Building ", "Installed ")
INDEX_ADVICE = "check that machine's network, or set PIP_INDEX_URL or PIP_FIND_LINKS in its ~/.bashrc"


def run_step(*command: str | Path) -> str:
    """Run a command with its progress shown, and return why it has failed, or "".

    Raises:
        SetupFailure: the disk is full, so no other way needs to be tried.
    """
    lines = []
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, cwd="/"
    ) as process:
        try:
            for line in process.stdout or ():
                lines.append(line.decode(errors="replace").strip())
                if lines[-1].startswith(_SHOWN):
                    report(lines[-1])
            process.wait()
        finally:
            process.kill()
    if not process.returncode:
        return ""
    if re.search("No space left on device|quota exceeded", " ".join(lines), re.IGNORECASE):
        raise SetupFailure(
            f"the disk of {get_cache_folder()} is full",
            "an environment with torch for CUDA needs about 7 GB",
            "make room, or set XDG_CACHE_HOME to a larger disk in that machine's ~/.bashrc",
        )
    # uv's error is followed by its causes.
    start = next((k for k, line in enumerate(lines) if line.startswith(("error: ", "\u00d7 "))), None)
    return (
        " ".join(lines[start:][:8] if start is not None else [own for own in lines if own][-4:])
        or f"status {process.returncode}"
    )


def read_output(*command: str | Path) -> str:
    """Return what a short command prints, or "" if it fails."""
    try:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=120, cwd="/")
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return "" if done.returncode else done.stdout.decode(errors="replace")


class Installer:
    """The machine's uv, or a private one that pip downloads.

    Args:
        pip_wheel: the first machine's pip, for a Python that has none.
    """

    def __init__(self, pip_wheel: Path | None) -> None:
        self._pip = [sys.executable, "-m", "pip"]
        if pip_wheel and not read_output(*self._pip, "--version"):
            self._pip = [sys.executable, str(pip_wheel / "pip")]
        self._flags = self._adopt_pip_settings()
        os.environ.setdefault("UV_PYTHON_INSTALL_DIR", str(get_cache_folder() / "pythons"))
        if not (get_cache_folder().parent / "uv").exists():  # then `hf-decentral clean` may remove them
            os.environ.setdefault("UV_CACHE_DIR", str(get_cache_folder() / "downloads"))
        for name in ("UV_SYSTEM_PYTHON", "UV_TORCH_BACKEND", "UV_CONSTRAINT"):  # meant for the image's Python
            os.environ.pop(name, None)
        self._uv = self._find_uv()

    def _adopt_pip_settings(self) -> list[str]:
        found = re.findall(
            r"(?m)^(:env:|global|install)\.([\w-]+)=(.*)", read_output(*self._pip, "config", "list")
        )
        found.sort(key=lambda entry: entry[0] == ":env:")  # variables override files
        settings = {name: ast.literal_eval(value) for _, name, value in found}
        for name, (variable, separator) in _VARIABLES.items():
            if settings.get(name):
                os.environ.setdefault(variable, separator.join(settings[name].split()))
        if "extra-index-url" in settings:  # as pip does, look for a version in all of them
            os.environ.setdefault("UV_INDEX_STRATEGY", "unsafe-first-match")
        ignores_index = settings.get("no-index", "").lower() in ("1", "true", "yes", "on")
        return ["--no-index"] if ignores_index else []

    def _find_uv(self) -> str:
        private = get_cache_folder() / "uv"
        for uv in ("uv", str(private)):
            if tuple(map(int, re.findall(r"\d+", read_output(uv, "--version"))[:2])) >= _OLDEST_UV:
                return uv
        report("Downloading uv")
        with tempfile.TemporaryDirectory(dir=private.parent) as folder:
            wanted = "uv>=" + ".".join(map(str, _OLDEST_UV))
            flags = ["--quiet", "--no-user", "--no-cache-dir", "--retries=2", "--only-binary=:all:"]
            if problem := run_step(*self._pip, "install", *flags, "--target", folder, wanted):
                raise SetupFailure(f"pip found no uv ({problem})", "expected a package index", INDEX_ADVICE)
            shutil.move(f"{folder}/bin/uv", private)
        return str(private)

    def create_environment(self, folder: Path, python: str) -> str:
        """Create a virtual environment from a Python's path or version; return the problem, or ""."""
        return run_step(self._uv, "venv", "--no-project", "--python", python, folder)

    def run(self, verb: str, python: Path, arguments: Sequence[str]) -> str:
        """Run a command of ``uv pip`` that reads the indexes; return the problem, or ""."""
        problem = run_step(self._uv, "pip", verb, "--python", python, *self._flags, *arguments)
        extra = os.environ.get("UV_EXTRA_INDEX_URL", "").split()
        failed = set(map(_get_host, re.findall(r"Failed to fetch: `?([^`\s]+)", problem)))
        if dead := [url for url in extra if _get_host(url) in failed]:  # pip passes over these too
            report(f"The extra index {_get_host(dead[0])} does not answer. Installing without it.", NOTICE)
            os.environ["UV_EXTRA_INDEX_URL"] = " ".join(url for url in extra if url not in dead)
            return self.run(verb, python, arguments)
        return problem

    def uninstall(self, python: Path, names: Sequence[str]) -> None:
        """Remove packages from a Python's environment, or raise a SetupFailure."""
        if names and (problem := run_step(self._uv, "pip", "uninstall", "--python", python, *names)):
            raise SetupFailure(
                f"a package could not be removed ({problem})",
                "expected the first machine's packages",
                f"delete {python.parents[1]}, and launch again",
            )


def _get_host(url: str) -> str:
    return urlsplit(url).netloc.rpartition("@")[2]
