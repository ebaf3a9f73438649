"""Postpone patching until a script first imports a library.

Patching imports torch and transformers, which read variables such as ``HF_HOME`` and ``OMP_NUM_THREADS``
once. Many scripts set those in their first lines.
"""

from __future__ import annotations

import builtins
import importlib
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from types import ModuleType
from typing import Any

_NOT_LIBRARIES = sys.stdlib_module_names | {"dotenv"}  # scripts use dotenv to set their variables
_TRAINING_LIBRARIES = {"hf_decentral", "transformers", "peft", "trl"}
# Unsloth must start before transformers. Its import also derives Trainers, so its end would be too late.
_UNSLOTH = {"unsloth", "unsloth_zoo"}
_is_nested: ContextVar[bool] = ContextVar("is_nested", default=False)


class FirstLibraryImport:
    """Calls ``callback`` once, just before any code imports a package that is not the script's own.

    The callback may import transformers. Any later, that could need a library that is only half imported.

    Args:
        folder: where the script and its own modules are.
    """

    def __init__(self, folder: str, callback: Callable[[], object]) -> None:
        self._folder = folder
        self._callback = callback
        self.is_pending = True
        self._has_torch = False
        call_after_import("torch", lambda: setattr(self, "_has_torch", True))
        self._stock_import = builtins.__import__
        self._stock_import_module = importlib.import_module
        builtins.__import__ = self._import
        importlib.import_module = self._import_module

    def cancel(self) -> None:
        """Stop watching, and restore the import functions unless other code has wrapped them since."""
        self.is_pending = False
        if builtins.__import__ == self._import:
            builtins.__import__ = self._stock_import
        if importlib.import_module == self._import_module:
            importlib.import_module = self._stock_import_module

    def _import(
        self, name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0
    ) -> ModuleType:
        with self._watch("" if level else name):
            return self._stock_import(name, globals, locals, fromlist, level)

    def _import_module(self, name: str, package: str | None = None) -> ModuleType:
        with self._watch((package or "") if name.startswith(".") else name):
            return self._stock_import_module(name, package)

    @contextmanager
    def _watch(self, name: str) -> Iterator[None]:
        package = name.partition(".")[0]
        is_inside_torch = "torch" in sys.modules and not self._has_torch
        if not self.is_pending or _is_nested.get() or is_inside_torch or self._is_own(package):
            yield
            return
        token = _is_nested.set(True)
        try:
            if _needs_patches_first(package):
                self.cancel()
                self._callback()
            yield
        finally:
            _is_nested.reset(token)

    def _is_own(self, package: str) -> bool:
        if not package or package.startswith("_") or package in _UNSLOTH:  # as __main__ or _sysconfigdata
            return True
        if package in _TRAINING_LIBRARIES:
            return False
        spec = PathFinder.find_spec(package, [self._folder])
        return spec is not None and spec.origin is not None


def _needs_patches_first(package: str) -> bool:
    if "unsloth" in sys.modules:
        return package in _TRAINING_LIBRARIES
    return package not in _NOT_LIBRARIES and (package in sys.modules or find_spec(package) is not None)


def call_after_import(package: str, callback: Callable[[], object]) -> None:
    """Call ``callback`` as soon as a package is imported, by whatever code; at once if it already is."""
    if sys.modules.get(package) is not None:  # a script may block an import with None
        callback()
    else:
        sys.meta_path.insert(0, _ImportWatcher(package, callback))


class _ImportWatcher:
    """A finder that leaves the search to those after it, and adds a callback to the loader."""

    def __init__(self, package: str, callback: Callable[[], object]) -> None:
        self._package = package
        self._callback = callback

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
