"""Replace a method of another library's class."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from types import ModuleType
from typing import Any

Method = Callable[..., Any]


def wrap_method(owner: type | ModuleType, name: str, wrapper: Method) -> None:
    """Replace the method ``name`` of the class ``owner`` by one that calls ``wrapper(original, self,
    ...)``.
    """
    original = getattr(owner, name)

    @wraps(original)
    def method(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    setattr(owner, name, method)


def wrap_function(module: ModuleType, name: str, wrapper: Method) -> None:
    """Replace a module's function as :func:`wrap_method` does, so that pickle still finds it by its name."""
    wrap_method(module, name, wrapper)
    getattr(module, name).__module__ = module.__name__
