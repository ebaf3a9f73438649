"""Convert a cluster file's parsed values to the types of their fields, or name the key that does not fit."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import MISSING, fields, is_dataclass
from types import NoneType, UnionType
from typing import Any, get_args, get_origin, get_type_hints

from hf_decentral.errors import SettingsError

_SCALARS = {int: "a whole number", float: "a number", bool: "true or false", str: "text in quotes"}
_SHOWN_CHARACTERS = 60


def convert_value(value: Any, kind: Any, key: str = "") -> Any:
    """Return ``value`` as the annotated type ``kind``: a scalar, tuple, mapping, dataclass or optional one.

    Args:
        key: the value's place in the file, such as ``cluster.hosts[1]``.

    Raises:
        ValueError: it has another type, lacks a key, or is out of range. The text names the key.
    """
    origin = get_origin(kind)
    arguments = get_args(kind)
    if origin is UnionType:
        (present,) = set(arguments) - {NoneType}
        return None if value is None else convert_value(value, present, key)
    if origin in (tuple, Sequence):
        return _convert_list(value, arguments, origin is Sequence or arguments[-1] is ..., key)
    if origin is not Mapping and not is_dataclass(kind):
        return value if kind is Any else _convert_scalar(value, kind, key)
    if not isinstance(value, dict):
        raise _make_type_error(key, value, "an object in braces")
    if origin is not Mapping:
        return _build_dataclass(value, kind, f"{key}." if key else "")
    return {
        _convert_scalar(name, arguments[0], f"a key of {key}"): convert_value(
            own, arguments[1], f"{key}.{name}"
        )
        for name, own in value.items()
    }


def _convert_scalar(value: object, kind: type, key: str) -> object:
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    if type(value) is kind or (kind is float and is_number):
        return value
    if kind is int and isinstance(value, float) and value.is_integer():
        return int(value)
    if kind is int and isinstance(value, str) and value.isdecimal():  # JSON's keys are text
        return int(value)
    if (kind is str and is_number) or (kind is bool and value in (0, 1, None)):
        return kind(value)
    raise _make_type_error(key, value, _SCALARS[kind])


def _convert_list(value: object, kinds: Sequence[Any], has_any_length: bool, key: str) -> tuple[Any, ...]:
    if not isinstance(value, list | tuple) or not (has_any_length or len(value) == len(kinds)):
        raise _make_type_error(key, value, "a list" if has_any_length else f"a list of {len(kinds)} values")
    return tuple(
        convert_value(own, kinds[0 if has_any_length else k], f"{key}[{k}]") for k, own in enumerate(value)
    )


def _build_dataclass(values: Mapping[str, object], kind: Any, prefix: str) -> object:
    kinds = get_type_hints(kind)
    if unknown := [name for name in values if name not in kinds]:
        raise ValueError(f"{prefix}{unknown[0]} is not one of the keys {', '.join(kinds)}")
    for part in fields(kind):
        if part.name not in values and part.default is MISSING and part.default_factory is MISSING:
            raise ValueError(f"{prefix}{part.name} is missing")
    converted = {name: convert_value(own, kinds[name], f"{prefix}{name}") for name, own in values.items()}
    try:
        return kind(**converted)
    except SettingsError as error:
        raise ValueError(f"in {prefix[:-1]}, {error}" if prefix else str(error)) from error


def _make_type_error(key: str, value: object, expected: str) -> ValueError:
    given = json.dumps(value, ensure_ascii=False, default=str, skipkeys=True)
    given = given if len(given) <= _SHOWN_CHARACTERS else f"{given[:_SHOWN_CHARACTERS]}..."
    return ValueError(f"{key} is {given}, but must be {expected}")
