"""Keep the names that programs imported from earlier versions of the two training scripts."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any


def serve_former_names(script: str, namespace: Mapping[str, Any] | None = None) -> Callable[[str], Any]:
    """Return a module's ``__getattr__`` that finds the functions and classes that a script once defined.

    Args:
        script: the script's name, without ``.py``.
        namespace: the script's globals, if its former functions are built from its present ones.
    """

    def find(name: str) -> Any:
        if not name.startswith("__"):
            former = import_module(f"hf_decentral._former.{script}")
            if namespace is not None:
                return former.find_name(namespace, name)
            if hasattr(former, name):
                return getattr(former, name)
        raise AttributeError(f"module {script!r} has no attribute {name!r}")

    return find
