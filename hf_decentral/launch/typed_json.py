"""Check JSON from another machine against a declared type, and build that type from it."""

from __future__ import annotations

from dataclasses import is_dataclass
from functools import cache
from types import NoneType, UnionType
from typing import Any, get_args, get_origin, get_type_hints

_get_field_types = cache(get_type_hints)


def convert_json_value(value: Any, expected_type: Any) -> Any:
    """Return a JSON value as the declared type, or raise TypeError or ValueError."""
    container = get_origin(expected_type)
    inner = get_args(expected_type)
    if expected_type is Any or (value is None and NoneType in (expected_type, *inner)):
        return value
    if container is UnionType:  # with None
        return convert_json_value(value, inner[0])
    stored_as: Any = (
        dict if is_dataclass(expected_type) else list if container is tuple else container or expected_type
    )
    if type(value) is not stored_as:
        raise TypeError(f"expected {expected_type}")
    if container is tuple:
        return tuple(convert_json_value(*pair) for pair in zip(value, inner, strict=True))
    if container is list:
        return [convert_json_value(item, inner[0]) for item in value]
    if container is dict:
        return {key: convert_json_value(item, inner[1]) for key, item in value.items()}
    if isinstance(value, dict):
        # An older launcher lacks some fields, and must still learn that it is older.
        given = {name: kind for name, kind in _get_field_types(expected_type).items() if name in value}
        return expected_type(**{name: convert_json_value(value[name], kind) for name, kind in given.items()})
    return value
