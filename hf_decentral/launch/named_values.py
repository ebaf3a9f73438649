"""Read the texts in a file by its syntax, each with the name that it is given to."""

from __future__ import annotations

import ast
import json
import re
import tomllib
import warnings
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

type NamedValue = tuple[str, str]
"""A name and a text. Each text also comes once with an empty name."""
DOCSTRING = "#"
"""The name of a docstring."""

SUFFIXES = (".py", ".json", ".yaml", ".yml", ".toml")
_ACCESSOR = re.compile(r"get|set|put|pop")  # as in os.getenv(name, default)
LOGIN = re.compile(r"(?i)(.*_)?login|auth|.*(basic|digest)_?auth")  # which take a user and a password


def list_named_values(text: str, suffix: str) -> list[NamedValue] | None:
    """Return the texts of a Python, JSON, YAML or TOML file; None for another kind, or broken syntax."""
    try:
        if suffix == ".py":
            with warnings.catch_warnings(action="ignore"):  # of invalid escapes
                return list(_iterate_python(ast.parse(text)))
        if suffix == ".json":
            return list(_iterate_data(json.loads(text)))
        if suffix == ".toml":
            return list(_iterate_data(tomllib.loads(text)))
        if suffix in (".yaml", ".yml"):
            # This loader keeps all values as text, and accepts any library's tags.
            return list(_iterate_data(list(YAML(typ="base", pure=True).load_all(text))))
    except (SyntaxError, ValueError, TypeError, AssertionError, RecursionError, MemoryError, YAMLError):
        pass
    return None


def _iterate_data(document: Any) -> Iterator[NamedValue]:
    pending = [("", document)]
    seen = set()  # YAML's aliases can repeat a part a billion times
    while pending:
        name, value = pending.pop()
        if isinstance(value, str):
            yield from dict.fromkeys([("", value), (name, value)])
        elif type(value) is int and _is_password_name(name):
            yield name, str(value)
        elif isinstance(value, dict | list) and id(value) not in seen:
            seen.add(id(value))
            if isinstance(value, list):
                pending += [(name, item) for item in value]
                pending += [(flag, item) for flag, item in pairwise(value) if _is_flag(flag)]
            else:
                pending += [(str(key), item) for key, item in value.items()]
                if name.lower().endswith("s"):  # such as api_keys, with one for each service
                    pending += [(name, item) for item in value.values() if isinstance(item, str)]
                # As Kubernetes lists variables, and as wandb and Hydra wrap a setting.
                own_name = value["name"] if isinstance(value.get("name"), str) else name
                pending += [(own_name, value[key]) for key in ("value", "default") if key in value]


def _iterate_python(tree: ast.AST) -> Iterator[NamedValue]:
    docstrings = set()
    for node in ast.walk(tree):  # which yields a statement before its parts
        if isinstance(node, ast.Expr):
            docstrings.add(node.value)
        elif isinstance(node, ast.Constant):
            yield from ((DOCSTRING if node in docstrings else "", text) for text in _list_texts(node))
        for name, value in _list_bindings(node):
            if isinstance(value, ast.Tuple) and len(value.elts) == 2 and LOGIN.fullmatch(name):
                yield from (("password", text) for text in _list_texts(value.elts[1]))
            if isinstance(value, ast.Constant) and type(value.value) is int and _is_password_name(name):
                yield name, str(value.value)
            items = value.values if isinstance(value, ast.Dict) and name.lower().endswith("s") else [value]
            yield from ((name, text) for item in items for text in _list_texts(item))


def _list_bindings(node: ast.AST) -> list[tuple[str, ast.expr | None]]:
    """Return the expressions to which a node gives a name."""
    match node:
        case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)) | ast.Dict(targets, values):
            return list(zip(map(_get_name, targets), values, strict=False))
        case ast.Assign(targets, value):
            return [(_get_name(target), value) for target in targets]
        case ast.AnnAssign(target=target, value=value) | ast.NamedExpr(target, value):
            return [(_get_name(target), value)]
        case ast.keyword(str(name), value):
            return [(name, value)]
        case ast.arguments():
            positional = zip(reversed(node.posonlyargs + node.args), reversed(node.defaults), strict=False)
            defaults = [*positional, *zip(node.kwonlyargs, node.kw_defaults, strict=True)]
            return [(argument.arg, value) for argument, value in defaults]
        case ast.List(items) | ast.Tuple(items):
            return [(_get_name(flag), item) for flag, item in pairwise(items) if _is_flag(_get_name(flag))]
        case ast.Call(function, [_, password]) if LOGIN.fullmatch(_get_name(function)):
            return [("password", password)]
        case ast.Call():
            default = _find_default(node)
            return [(name, default) for own in node.args if own is not default for name in _list_texts(own)]
    return []


def _find_default(call: ast.Call) -> ast.expr | None:
    """Return the default of a call such as ``getenv``, ``add_argument`` or a dataclass's ``field``."""
    if len(call.args) > 1 and _ACCESSOR.match(_get_name(call.func)):
        return call.args[-1]
    return next((keyword.value for keyword in call.keywords if keyword.arg == "default"), None)


def _list_texts(node: ast.expr | None) -> list[str]:
    """Return the literal texts to which an expression can evaluate."""
    match node:
        case ast.Constant(str(text)):
            return [text]
        case ast.Constant(bytes(content)):
            return [content.decode("latin-1")]
        case ast.BoolOp(values=values) | ast.List(values) | ast.JoinedStr([_] as values):
            return [text for value in values for text in _list_texts(value)]
        case ast.IfExp():
            return _list_texts(node.body) + _list_texts(node.orelse)
        case ast.Call(ast.Attribute(value, "encode" | "strip")) | ast.Call(ast.Name("SecretStr"), [value]):
            return _list_texts(value)
        case ast.Call():
            return _list_texts(_find_default(node))
    return []


def _get_name(node: ast.expr | None) -> str:
    match node:
        case ast.Name(name) | ast.Attribute(attr=name) | ast.Constant(str(name)):
            return name
        case ast.Subscript(slice=key):
            return _get_name(key)
    return ""


def _is_password_name(name: str) -> bool:
    return name.lower().endswith(("password", "passwd"))  # the only secrets that people write as numbers


def _is_flag(word: object) -> bool:
    return isinstance(word, str) and word.startswith("--")
