"""Replace attributes of other libraries' objects for a while."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def temporarily_set_attributes(target: object, **methods: object) -> Iterator[None]:
    """Set attributes on one instance or module inside the context."""
    before = {name: vars(target)[name] for name in methods if name in vars(target)}
    vars(target).update(methods)
    try:
        yield
    finally:
        for name in methods:
            del vars(target)[name]
        vars(target).update(before)
