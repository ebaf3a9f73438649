"""Lazy imports for a package's ``__init__``, since importing torch or transformers takes seconds."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any


def make_lazy_getattr(package: str, submodules: Mapping[str, str]) -> Callable[[str], Any]:
    """Return a module-level ``__getattr__`` that imports each name on first access.

    Args:
        package: the package's ``__name__``.
        submodules: the submodule that defines each name, or "" if the name is a submodule itself. A module
            outside the package has its full name, which starts with ``hf_decentral.``. If that ends with the
            name, the name stands for the module.
    """

    def import_name(name: str) -> Any:
        if name not in submodules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        if not submodules[name]:
            return import_module(f"{package}.{name}")
        if submodules[name].startswith("hf_decentral."):
            module = import_module(submodules[name])
            return module if module.__name__.endswith(f".{name}") else getattr(module, name)
        return getattr(import_module(f"{package}.{submodules[name]}"), name)

    return import_name
