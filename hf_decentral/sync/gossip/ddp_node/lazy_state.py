"""An ``optimizer.state`` that gets its entries when a script first uses it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partialmethod
from typing import Any

from torch import Tensor

_USES = (
    "__contains__", "__delitem__", "__eq__", "__getitem__", "__ior__", "__iter__", "__len__", "__ne__",
    "__or__", "__repr__", "__reversed__", "__ror__", "__setitem__", "clear", "copy", "__copy__", "get",
    "items", "keys", "pop", "popitem", "setdefault", "update", "values",
)  # fmt: skip


class LazyState(defaultdict[Tensor, Any]):
    """A dict that calls ``fetch`` for its entries. A test of whether it is empty does not count as a use."""

    fetch: Callable[[], Mapping[Tensor, Any]] | None = None
    rows: Mapping[Tensor, Any] = {}

    def list_held_values(self) -> list[Any]:
        """Return the entries that this process holds, which are its ``rows`` until the first use."""
        return list((self.rows if self.fetch else self).values())

    def __bool__(self) -> bool:
        return self.fetch is not None or len(self) > 0

    def __reduce__(self) -> tuple[Any, ...]:
        return defaultdict, (dict,), None, None, iter(self.items())

    def _fill_and_call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        if self.fetch is not None:
            super().update(self.fetch())
            self.fetch = None
        return getattr(super(), name)(*args, **kwargs)


for _name in _USES:
    setattr(LazyState, _name, partialmethod(LazyState._fill_and_call, _name))
