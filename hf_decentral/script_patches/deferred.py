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

# A script's first import of a library triggers our patches, but importing these packages does not. dotenv is
# among them, since the environment variables that it sets must be in place before the patches are applied.
_NOT_LIBRARIES = sys.stdlib_module_names | {"dotenv"}
_TRAINING_LIBRARIES = {"hf_decentral", "transformers", "peft", "trl"}
# Unsloth must be imported before transformers, but it subclasses the Trainer during that import. So the
# patches are applied in the middle of it, when it first imports a training library.
_UNSLOTH = {"unsloth", "unsloth_zoo"}
_is_inside_library_import: ContextVar[bool] = ContextVar("is_inside_library_import", default=False)


class FirstLibraryImport:
    """Calls ``callback`` once, just before any code imports a package that is not the script's own.

    The callback may import transformers. If it ran later, transformers could need a library that is only
    half imported at that moment.

    Args:
        folder: where the script and its own modules are.
    """

    def __init__(self, folder: str, callback: Callable[[], object]) -> None:
        self._script_folder = folder
        self._callback = callback
        self.is_pending = True
        self._is_torch_imported = False
        call_after_import("torch", self._note_torch_imported)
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

    def _note_torch_imported(self) -> None:
        self._is_torch_imported = True

    def _import(
        self, name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0
    ) -> ModuleType:
        with self._run_callback_on_first_library_import("" if level else name):
            return self._stock_import(name, globals, locals, fromlist, level)

    def _import_module(self, name: str, package: str | None = None) -> ModuleType:
        imported = package if name.startswith(".") else name
        with self._run_callback_on_first_library_import(imported or ""):
            return self._stock_import_module(name, package)

    @contextmanager
    def _run_callback_on_first_library_import(self, name: str) -> Iterator[None]:
        """Surround one import, and run the callback first if this is the first import of a library."""
        package = name.partition(".")[0]
        is_importing_torch = "torch" in sys.modules and not self._is_torch_imported
        if (
            not self.is_pending
            or _is_inside_library_import.get()
            or is_importing_torch
            or self._should_watch_imports_of(package)
        ):
            yield
            return
        token = _is_inside_library_import.set(True)
        try:
            if _should_patch_before_importing(package):
                self.cancel()
                self._callback()
            yield
        finally:
            _is_inside_library_import.reset(token)

    def _should_watch_imports_of(self, package: str) -> bool:
        """Return whether the imports inside a package are watched, as those of the script's modules are."""
        # The name is empty for a relative import. Names such as __main__ and _sysconfigdata are Python's.
        if not package or package.startswith("_") or package in _UNSLOTH:
            return True
        if package in _TRAINING_LIBRARIES:
            return False
        spec = PathFinder.find_spec(package, [self._script_folder])
        return spec is not None and spec.origin is not None


def _should_patch_before_importing(package: str) -> bool:
    if "unsloth" in sys.modules:
        return package in _TRAINING_LIBRARIES
    return package not in _NOT_LIBRARIES and (package in sys.modules or find_spec(package) is not None)


def call_after_import(package: str, callback: Callable[[], object]) -> None:
    """Call ``callback`` as soon as a package is imported, by whatever code; at once if it already is."""
    if sys.modules.get(package) is not None:  # A script may block an import by storing None there.
        callback()
    else:
        sys.meta_path.insert(0, _ImportWatcher(package, callback))


class _ImportWatcher:
    """An import finder that lets the other finders locate a package, and runs a callback after it loads."""

    def __init__(self, package: str, callback: Callable[[], object]) -> None:
        self._package = package
        self._callback = callback

    def find_spec(self, name: str, path: Any = None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name != self._package:
            return None
        spec = None
        for later_finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec = later_finder.find_spec(name, path, target)
            if spec is not None:
                break
        if spec is None or spec.loader is None:
            return spec
        execute = spec.loader.exec_module

        def execute_and_run_callback(module: ModuleType) -> None:
            execute(module)
            if module.__name__ == name:  # One loader may serve several modules.
                self._callback()

        spec.loader.exec_module = execute_and_run_callback  # type: ignore[method-assign]
        return spec
