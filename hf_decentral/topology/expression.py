"""Parse topology expressions, such as ``then(complete, 500, base_graph(2))``.

The syntax is what ``Topology.name`` prints. So a schedule can be given wherever a topology's name can: on a
command line, in the environment or in a launch file.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from hf_decentral.errors import SettingsError, unknown_name_error
from hf_decentral.topology.base import Topology
from hf_decentral.topology.combinators import above, every, lazy, rounds, then
from hf_decentral.utils.names import ParsedCallExpression, parse_call_expression

Kinds = tuple[type, ...]
COMBINATORS: dict[str, tuple[Callable[..., Topology], Kinds]] = {
    "above": (above, (float, Topology)),
    "every": (every, (int, Topology)),
    "lazy": (lazy, (Topology,)),
    "rounds": (rounds, (int, Topology)),
    "then": (then, (Topology, int, Topology)),
}
"""Each combinator with the types of its arguments; ``float`` also accepts integers."""


def evaluate_expression(
    text: str,
    max_arguments_by_name: Mapping[str, int],
    build_topology: Callable[[str, tuple[int, ...]], Topology],
) -> Topology:
    """Build the topology that an expression describes.

    Args:
        text: for example ``"every(8, ring)"``.
        max_arguments_by_name: the names of topologies, and how many arguments each takes.
        build_topology: builds a topology from its name and arguments.
    """

    def evaluate_node(call: Any, kind: type) -> Any:
        if kind is not Topology and type(call) in (int, kind):
            return call
        if kind is not Topology or not isinstance(call, ParsedCallExpression):
            raise _syntax_error(text)
        name, arguments = call
        if name in max_arguments_by_name:
            if arguments is not None:
                _check_arguments(text, name, arguments, max_arguments_by_name[name])
            return build_topology(name, arguments or ())
        if arguments is None:
            raise unknown_name_error("topology", name, max_arguments_by_name)
        if name not in COMBINATORS:
            taking = [name for name, most in max_arguments_by_name.items() if most]
            raise unknown_name_error("combinator of topologies", name, [*COMBINATORS, *taking])
        make, kinds = COMBINATORS[name]
        if len(arguments) != len(kinds):
            raise _syntax_error(text)
        return make(*map(evaluate_node, arguments, kinds))

    try:
        call = parse_call_expression(text)
    except ValueError:
        raise _syntax_error(text) from None
    topology: Topology = evaluate_node(call, Topology)
    return topology


def _check_arguments(text: str, name: str, arguments: tuple[Any, ...], max_count: int) -> None:
    """Check that a topology's arguments in parentheses are 1 to ``max_count`` non-negative integers."""
    if not 0 < len(arguments) <= max_count or not all(
        type(number) is int and number >= 0 for number in arguments
    ):
        takes = f"whole numbers of 0 or more, at most {max_count} of them" if max_count else "no arguments"
        advice = f"write {name!r} alone" + (f", or for example '{name}(4)'" if max_count else "")
        raise SettingsError(f"topology {text!r} was given", f"{name!r} takes {takes}", advice)


def _syntax_error(text: str) -> SettingsError:
    """Return the error for a text that is not a valid topology expression."""
    return SettingsError(
        f"topology {text!r} was given",
        f"a name, or {' or '.join(COMBINATORS)} around names and numbers",
        "write for example 'every(8, ring)' or 'then(complete, 500, aer)', in quotes on a command line",
    )
