"""Keep programs written against earlier releases working. Nothing here expires.

``moved`` lists the modules and names that moved, and ``renamed`` the names that changed in place.
``signatures`` and ``timing_signatures`` adapt the calls that changed, and ``handler`` the members that left
``SyncHandler``. The other modules hold released code without a successor. The import hook below applies
them, so the rest of the package carries no aliases.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from pkgutil import resolve_name
from types import CodeType, ModuleType
from typing import Any

from hf_decentral._former import handler as handler  # adds to PATCHES
from hf_decentral._former.moved import MODULES, NAMES, PATHS, SILENT_MODULES
from hf_decentral._former.signatures import PATCHES

_PACKAGE = "hf_decentral."
_FORMER_PATHS = {new: old for old, new in PATHS.items()}
# These are computed once, since the hook sees every import of the package.
_PARENTS_OF_OLD_MODULES = {old.rpartition(".")[0] for old in MODULES | PATHS}
_PARENTS_OF_OLD_NAMES = _PARENTS_OF_OLD_MODULES | {old.rpartition(".")[0] for old in NAMES}


def _replace_prefix(module: str, prefixes: dict[str, str]) -> str:
    """Return a dotted path with its longest start that is in ``prefixes`` replaced; unchanged if none is."""
    start = module
    while start and start not in prefixes:
        start = start.rpartition(".")[0]
    return prefixes[start] + module.removeprefix(start) if start else module


def _get_former_path(module: str) -> str:
    """Return the path that a module had before a row of ``PATHS`` moved it; else its present one."""
    return _replace_prefix(module, _FORMER_PATHS)


def _list_names_moved_from(module: str) -> list[str]:
    paths = (module, _get_former_path(module))
    return [old.rpartition(".")[2] for old in NAMES if old.rpartition(".")[0] in paths]


def _warn_name_moved(old_name: str, new_locations: Sequence[str]) -> None:
    if successors := [_PACKAGE + home for home in new_locations if not home.startswith("_former")]:
        warnings.warn(f"{_PACKAGE}{old_name} moved to {', '.join(successors)}", FutureWarning, stacklevel=3)


def _add_getattr_for_moved_names(module: ModuleType, successor_modules: Sequence[ModuleType] = ()) -> None:
    """Give a module a ``__getattr__`` that keeps names importable from it after they have moved elsewhere.

    A name is looked up in the tables of ``moved``, then in ``successor_modules``.
    """
    short = module.__name__.partition(".")[2]  # empty for the package itself
    fallback = vars(module).get("__getattr__")

    def find(name: str) -> Any:
        for parent in (short, _get_former_path(short)):
            old = f"{parent}.{name}" if parent else name
            if old in NAMES:
                _warn_name_moved(old, [NAMES[old]])
                return resolve_name(_PACKAGE + NAMES[old])
            if old in MODULES or old in PATHS:
                return import_module(_PACKAGE + old)
        if name == "__all__" and successor_modules:
            exported = (item for home in successor_modules for item in getattr(home, name, dir(home)))
            return [
                *(item for item in exported if not item.startswith("_")),
                *_list_names_moved_from(short),
            ]
        for home in successor_modules:
            if not name.startswith("__") and hasattr(home, name):
                return getattr(home, name)
        if fallback is not None:
            return fallback(name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    vars(module)["__getattr__"] = find
    if {short, _get_former_path(short)} & _PARENTS_OF_OLD_MODULES:
        vars(module).setdefault("__path__", [])  # only packages have submodules


class _MovedModuleLoader(Loader):
    """An import loader for a module that was moved: it creates a stand-in that forwards to the new
    modules.
    """

    def exec_module(self, module: ModuleType) -> None:
        old = module.__name__.removeprefix(_PACKAGE)
        if old not in SILENT_MODULES:
            _warn_name_moved(old, MODULES[old])
        _add_getattr_for_moved_names(module, [import_module(_PACKAGE + home) for home in MODULES[old]])


class _AliasLoader(Loader):
    """An import loader for an old path of ``moved.PATHS``: the import gives the module at the new path."""

    def __init__(self, target: ModuleSpec) -> None:
        self._target = target

    def create_module(self, spec: ModuleSpec) -> None:
        # Before the placeholder is in sys.modules, where another thread could find it meanwhile.
        import_module(self._target.name)

    def exec_module(self, module: ModuleType) -> None:
        # Returning the target from create_module() would overwrite its __spec__.
        sys.modules[module.__name__] = sys.modules[self._target.name]

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the module's code, for ``python -m``."""
        loader: Any = self._target.loader
        code: CodeType | None = loader.get_code(self._target.name)
        return code


def _make_alias_spec(old_name: str, new_name: str) -> ModuleSpec | None:
    target = find_spec(new_name)
    if target is None:
        return None
    spec = ModuleSpec(old_name, _AliasLoader(target), origin=target.origin)
    spec.submodule_search_locations = target.submodule_search_locations
    return spec


class _BackwardCompatLoader(Loader):
    """An import loader that loads a module as usual, then adds the names and signatures of earlier
    releases.
    """

    def __init__(self, loader: Loader) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        _add_getattr_for_moved_names(module)
        for patch in PATCHES.get(module.__name__.removeprefix(_PACKAGE), ()):
            patch(module)


class _LegacyImportFinder(MetaPathFinder):
    """The import hook that keeps old imports working; it handles only modules that were moved or need
    aliases.
    """

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not fullname.startswith(_PACKAGE):
            return None
        short = fullname.removeprefix(_PACKAGE)
        if short in MODULES:
            return ModuleSpec(fullname, _MovedModuleLoader())
        if short == "run":  # a real file, since users start it
            return None
        if (new := _replace_prefix(short, PATHS)) != short:
            return _make_alias_spec(fullname, _PACKAGE + new)
        if short in ("job.planner", "tools.simulator"):
            import_module(f"{__name__}.timing_signatures")  # adds to PATCHES
        if not (short in PATCHES or {short, _get_former_path(short)} & _PARENTS_OF_OLD_NAMES):
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is not None and spec.loader is not None:
            spec.loader = _BackwardCompatLoader(spec.loader)
        return spec


def install_legacy_import_hook() -> None:
    """Install the import hook that keeps names of earlier releases working.

    Call it before any other module of the package is imported.
    """
    # Ahead of the path finder, to which a removed folder with a leftover __pycache__ is an empty package.
    sys.meta_path.insert(0, _LegacyImportFinder())
    _add_getattr_for_moved_names(sys.modules["hf_decentral"])
