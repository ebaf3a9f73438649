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
