"""Find the script or module that a command line names, without running any of its code."""

from __future__ import annotations

import os
import sys
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec

from hf_decentral.errors import LaunchError


def check_script_exists(path: str) -> None:
    """Raise a LaunchError unless the script exists."""
    if not os.path.isfile(path):
        raise LaunchError(
            f"there is no file {path!r} (looked for from {os.getcwd()!r})",
            "expected the script as after `python`, then its own arguments",
            "check the path, and copy the script to every machine; a module is named with -m",
        )


def find_runnable_module_spec(name: str) -> ModuleSpec:
    """Return the module that ``python -m NAME`` would run in this folder.

    Its packages are not imported, since they may derive classes from the stock Trainer.

    Raises:
        LaunchError: there is no such module, or it is a package without ``__main__``.
    """
    top, *inner = name.split(".")
    sys.path.insert(0, os.getcwd())
    try:
        spec = find_spec(top) if top else None
        for part in inner:
            spec = spec and _find_submodule(spec, part)
    finally:
        del sys.path[0]
    if spec is None:
        raise LaunchError(
            f"there is no module {name!r}",
            "expected a name as after `python -m`, with dots and without .py",
            "check the name, and install its package on every machine",
        )
    if spec.submodule_search_locations is None:
        return spec
    if main := _find_submodule(spec, "__main__"):
        return main
    raise LaunchError(
        f"{name!r} is a package without a __main__ module",
        "expected a name as after `python -m`",
        "name the module inside it that trains",
    )


def _find_submodule(package: ModuleSpec, name: str) -> ModuleSpec | None:
    return PathFinder.find_spec(name, list(package.submodule_search_locations or ()))
