"""Replace a method of another library's class."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import wraps
from types import ModuleType
from typing import Any

Method = Callable[..., Any]


def replace_method(owner: type | ModuleType, name: str, wrapper: Method) -> None:
    """Replace a class's method by one that calls ``wrapper(original, self, ...)``."""
    original = getattr(owner, name)

    @wraps(original)
    def call_wrapper(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    setattr(owner, name, call_wrapper)


def replace_function(module: ModuleType, names: str, wrapper: Method) -> None:
    """Replace a module's functions, named with spaces between, as :func:`replace_method` does.

    Pickle still finds each by its name, and the standard library's other references to it follow.
    """
    for name in names.split():
        original = getattr(module, name)
        replace_method(module, name, wrapper)
        function = getattr(module, name)
        function.__module__ = module.__name__
        function.__qualname__ = name
        for supporting_functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if original in supporting_functions:
                supporting_functions.add(function)
