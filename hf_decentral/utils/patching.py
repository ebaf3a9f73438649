"""Replace attributes of other libraries' objects for a while."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def temporarily_set_attributes(target: object, **methods: object) -> Iterator[None]:
    """Set attributes on one instance or module inside the context."""
    previous_values = {name: vars(target)[name] for name in methods if name in vars(target)}
    vars(target).update(methods)
    try:
        yield
    finally:
        for name in methods:
            del vars(target)[name]
        vars(target).update(previous_values)


class Overlay:
    """Stands for an object, with some attributes replaced; all others are read from it and written to it.

    Passed as ``self`` to a method, it changes what that method sees, but not what the methods it calls see.
    """

    def __init__(self, target: object, /, **replaced: object) -> None:
        vars(self).update(replaced, _overlaid=target)

    @property  # type: ignore[misc]
    def __class__(self) -> type:  # super() and isinstance() must see the target's class.
        return type(self._overlaid)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._overlaid, name)

    def __setattr__(self, name: str, value: object) -> None:
        if name in vars(self):
            vars(self)[name] = value
        else:
            setattr(self._overlaid, name, value)
