"""Find the user's script, and describe it so that machines can compare theirs."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path

from hf_decentral.errors import LaunchError
from hf_decentral.launch.messages import Program
from hf_decentral.launch.options import Options
from hf_decentral.launch.versions import checksum, find_versions

_CONFIGURATION_SUFFIXES = (".yaml", ".yml", ".json", ".toml")
_LARGEST_CONFIGURATION = 1 << 20
# Under torchrun, a command with a launcher of its own would start a whole run in every worker.
_MODULES = {"trl": "-m trl.scripts.sft ARGS", "llamafactory-cli": "-m llamafactory.launcher FILE.yaml"}


def find_script(options: Options) -> list[str]:
    """Return the words by which ``hf_decentral.run`` finds the script: a path, or ``-m`` and a module.

    Raises:
        LaunchError: there is no such script or module.
    """
    name = options.command[0]
    if options.module:
        _find_module(name)
        return ["-m", name]
    if os.path.isfile(name) and not name.endswith(".sh"):
        return [os.path.join(os.curdir, name) if name.startswith("-") else name]
    if name in _MODULES or name.endswith(".sh") or shutil.which(name):
        raise LaunchError(
            f"{name!r} was given as the script, but it is a command",
            "expected the Python script or module that each worker runs, with no launcher before it",
            f"write hf-decentral launch FLAGS {_MODULES.get(name, 'train.py ARGS')}",
        )
    raise LaunchError(
        f"there is no file {name!r} (looked for from {os.getcwd()!r})",
        "expected the script as after `python`, then its own arguments",
        "copy the script to every machine and start in its folder; a module is named with -m",
    )


def _find_module(name: str) -> str | None:
    """Return a module's file, if it has one, without importing the packages above it."""
    top, *inner = name.split(".")
    spec = top and (PathFinder.find_spec(top, [os.getcwd()]) or find_spec(top))
    for part in inner:
        spec = spec and PathFinder.find_spec(part, list(spec.submodule_search_locations or ()))
    if not spec:
        raise LaunchError(
            f"there is no module {name!r}",
            "expected the name of a module, as after `python -m`",
            "check the name, and install its package on every machine",
        )
    return spec.origin if spec.has_location else None


def describe_program(options: Options, settings: dict[str, str]) -> Program:
    """Return what this machine would run."""
    name, *arguments = options.command
    path = _find_module(name) if options.module else find_script(options)[0]
    digest = checksum(Path(path)) if path and os.path.isfile(path) else name
    return Program(name, digest, arguments, _digest_configurations(arguments), find_versions(), settings)


def _digest_configurations(arguments: list[str]) -> dict[str, str]:
    digests = {}
    for word in arguments:
        name = word.partition("=")[2] if word.startswith("-") else word
        with suppress(OSError):
            if name.endswith(_CONFIGURATION_SUFFIXES) and os.path.getsize(name) <= _LARGEST_CONFIGURATION:
                digests[name] = checksum(Path(name))
    return digests
