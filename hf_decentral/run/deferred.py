"""Postpone patching until a script first imports a library.

Patching imports torch and transformers, which read variables such as ``HF_HOME`` and ``OMP_NUM_THREADS``
once. Many scripts set those in their first lines.
"""

from __future__ import annotations

import builtins
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

_NOT_LIBRARIES = sys.stdlib_module_names | {"dotenv"}  # scripts use dotenv to set their variables


def call_before_first_library_import(folder: str, callback: Callable[[], object]) -> None:
    """Call ``callback`` once, just before the script's code imports an installed package.

    Imports made by other libraries do not trigger it. The callback may import transformers, which could then
    need a library that is only half imported.

    Args:
        folder: where the script and its own modules are.
    """
    original, pending = builtins.__import__, True

    def is_own(name: str) -> bool:
        if name == "hf_decentral":
            return False
        spec = None if name == "__main__" else PathFinder.find_spec(name, [folder])
        return name == "__main__" or (spec is not None and spec.origin is not None)

    def watch(name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> Any:
        nonlocal pending
        package = name.partition(".")[0]
        if pending and not level and package not in _NOT_LIBRARIES:
            importer = str(sys._getframe(1).f_globals.get("__name__")).partition(".")[0]
            if not is_own(package) and is_own(importer):
                pending = False
                if builtins.__import__ is watch:
                    builtins.__import__ = original
                callback()
        return original(name, globals, locals, fromlist, level)

    builtins.__import__ = watch


def call_after_import(package: str, callback: Callable[[], object]) -> None:
    """Call ``callback`` as soon as a package is imported, by whatever code; at once if it already is."""
    if package in sys.modules:
        callback()
    else:
        sys.meta_path.insert(0, _ImportWatcher(package, callback))


class _ImportWatcher:
    """A finder that leaves the search to those after it, and adds a callback to the loader."""

    def __init__(self, package: str, callback: Callable[[], object]) -> None:
        self._package, self._callback = package, callback

    def find_spec(self, name: str, path: Any = None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name != self._package:
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in later)), None)
        if spec is None or spec.loader is None:
            return spec
        execute = spec.loader.exec_module

        def execute_and_call(module: ModuleType) -> None:
            execute(module)
            if module.__name__ == name:  # a loader may serve several modules
                self._callback()

        spec.loader.exec_module = execute_and_call  # type: ignore[method-assign]
        return spec
