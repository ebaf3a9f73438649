"""Declare dataclass fields that become command-line flags."""

from __future__ import annotations

from dataclasses import MISSING, field
from typing import Any


def option(text: str, default: Any = None, *, kw_only: Any = MISSING, **metadata: Any) -> Any:
    """Return a dataclass field for a command-line flag, with the help ``text`` and further ``metadata``."""
    return field(default=default, kw_only=kw_only, metadata={"help": text, **metadata})
