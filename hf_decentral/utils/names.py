"""Tables of things that are chosen by name, and the parser of names with arguments, such as ``top_k(0.01)``.

An entry's code is imported only when the entry is built, so listing and checking names is fast.
"""

from __future__ import annotations

import ast
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from importlib import import_module
from typing import Any, NamedTuple

from hf_decentral.errors import unknown_name_error


class NameRegistry[R](dict[str, R]):
    """A registry of the choices for one setting, such as all topologies, as a dict by name. An unknown name
    raises a SettingsError that suggests the nearest one.

    Args:
        kind: what error messages call an entry, such as ``"topology"``.
        rows: the entries, by name.
    """

    def __init__(self, kind: str, rows: Mapping[str, R]) -> None:
        super().__init__(rows)
        self._kind = kind

    def __missing__(self, name: str) -> R:
        raise unknown_name_error(self._kind, name, self)

    def names(self) -> list[str]:
        """Return all names in alphabetical order."""
        return sorted(self)


def import_object(path: str) -> Any:
    """Import and return the object at a dotted path; a leading dot means ``hf_decentral``."""
    module, _, name = path.rpartition(".")
    return getattr(import_module(module, "hf_decentral"), name)


@dataclass(frozen=True)
class RegistryEntry:
    """One choice in a :class:`NameRegistry`, such as a topology or an optimizer: how to build it, and its
    description.

    Attributes:
        home: the function or class that builds it, or its dotted path, which is imported on first use:
            ``".research.d2.d2"`` in this package, or ``"torch.optim.Adam"``.
        summary: a short description.
        defaults: the default of each argument that may follow the name in parentheses. Where a default is an
            integer, only integers are accepted.
    """

    home: Callable[..., Any] | str
    summary: str = ""
    defaults: tuple[Any, ...] = ()

    @property
    def make(self) -> Callable[..., Any]:
        """The function or class that builds this entry's object, imported on first use."""
        return import_object(self.home) if isinstance(self.home, str) else self.home


class ParsedCallExpression(NamedTuple):
    """A parsed expression such as ``top_k(0.01)``: its name and its arguments, which are constants or nested
    expressions. ``arguments`` is None if there are no parentheses.
    """

    name: str
    arguments: tuple[Any, ...] | None = None


def parse_call_expression(text: str) -> ParsedCallExpression:
    """Parse an expression such as ``"choco(top_k(0.01), 0.5)"`` into its name and arguments.

    Raises:
        ValueError: the text is not a name with optional arguments.
    """
    try:
        call = _parse_ast_node(ast.parse(text.strip(), mode="eval").body)
    except SyntaxError as error:
        raise ValueError(str(error)) from error
    if not isinstance(call, ParsedCallExpression):
        raise ValueError(f"{text!r} is not a name")
    return call


def _parse_ast_node(node: ast.expr) -> Any:
    if isinstance(node, ast.Name):
        return ParsedCallExpression(node.id)
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and not node.keywords:
        return ParsedCallExpression(node.func.id, tuple(map(_parse_ast_node, node.args)))
    return ast.literal_eval(node)


def split_outside_parentheses(text: str) -> list[str]:
    """Split a list at its commas, but not at those inside parentheses: ``ddp,every(8, ring)``."""
    parts = [""]
    depth = 0
    for letter in text:
        if letter == "(":
            depth += 1
        elif letter == ")":
            depth -= 1
        if letter == "," and depth <= 0:
            parts.append("")
        else:
            parts[-1] += letter
    return [part.strip() for part in parts if part.strip()]
