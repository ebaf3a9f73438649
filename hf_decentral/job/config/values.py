"""Convert the value of one setting to its type, or raise a SettingsError that names the setting."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from hf_decentral import topology
from hf_decentral.errors import out_of_range_error, unknown_name_error
from hf_decentral.job.config.strategy import ALLREDUCE, AUTO, split_topology_and_switch_step
from hf_decentral.sync.codecs.gradients.formats import (
    AUTO_FORMAT,
    GRADIENT_ONLY,
    check_gossip_averaging,
    is_gradient_only,
    normalize_format_name,
)
from hf_decentral.sync.gossip import averaging
from hf_decentral.sync.gossip.averaging.rules import parse_per_parameter_rules

EQUAL = "equal"
SPEED = "speed"
Parser = Callable[[str, Any], Any]
"""A parser takes a setting's name and a value that is not None, and returns the converted value."""


def make_integer_parser(unit: str, minimum: int = 1) -> Parser:
    """Return a parser for a setting that is an integer of at least ``minimum``; errors name ``unit``."""
    noun = f"a whole number of {unit}" if unit else "a whole number"
    expected = f"{noun}, {minimum} or more"
    return _make_number_parser(int, lambda number: number >= minimum, expected)


def make_positive_float_parser(unit: str) -> Parser:
    """Return a parser of finite numbers above 0."""
    return _make_number_parser(float, lambda number: 0 < number < float("inf"), f"{unit}, more than 0")


def _make_number_parser(
    number_type: type[float], is_in_range: Callable[[float], bool], expected: str
) -> Parser:
    def parse_number(name: str, value: Any) -> float:
        try:
            number = number_type(value)
            # The comparison rejects a value that int() would round, such as 2.5.
            if is_in_range(number) and number == float(value) and not isinstance(value, bool):
                return number
        except (TypeError, ValueError, OverflowError):
            pass
        raise out_of_range_error(name, value, expected, "correct it, or leave it out")

    return parse_number


parse_share = _make_number_parser(float, lambda number: 0 <= number <= 1, "a number from 0 to 1")


def make_choice_parser(list_names: Callable[[], Iterable[str]]) -> Parser:
    """Return a parser that accepts only the names that ``list_names()`` returns, ignoring case."""

    def parse_choice(name: str, value: Any) -> str:
        text = str(value).strip().lower()
        known = list(list_names())
        if text not in known:
            raise unknown_name_error(name, value, known)
        return text

    return parse_choice


def parse_seed(name: str, value: Any) -> int:
    """Convert a seed to an integer that NumPy and PYTHONHASHSEED accept."""
    parse = _make_number_parser(int, lambda seed: 0 <= seed < 2**32, f"a whole number from 0 to {2**32 - 1}")
    return int(parse(name, value))


def parse_switch(name: str, value: Any) -> bool:
    """Convert a truth value, or its spelling in the environment or a file, to a bool."""
    text = str(value).strip().lower()
    if text not in ("true", "yes", "1", "false", "no", "0"):
        raise out_of_range_error(name, value, "true or false", "correct it, or leave it out")
    return text in ("true", "yes", "1")


def parse_string_setting(name: str, value: Any) -> str:
    """Convert the value of a free-text setting to a string."""
    return str(value)


def parse_batch_balance_setting(name: str, value: Any) -> str:
    """Return ``"equal"``, ``"speed"``, or fixed relative speeds in the form ``"3,1"``."""
    text = str(value).strip().lower()
    if text in (EQUAL, SPEED):
        return text
    from hf_decentral.job.config.speeds import format_speeds, parse_speeds

    return format_speeds(parse_speeds(name, value, f"{SPEED!r}, {EQUAL!r}, or relative speeds"))


def parse_topology(name: str, value: Any) -> str:
    """Return a topology, or a schedule of topologies, in its canonical spelling."""
    text = str(value).strip().lower()
    if "(" not in text:
        parse_name = make_choice_parser(lambda: [ALLREDUCE, AUTO, *topology.names()])
        return str(parse_name(name, value))
    gossip_topology, switch_step = split_topology_and_switch_step(text)
    canonical = topology.build(gossip_topology, 1).name
    return canonical if switch_step is None else f"then({canonical}, {switch_step}, {ALLREDUCE})"


def parse_averaging(name: str, value: Any) -> str:
    """Validate and normalize the ``averaging`` setting: a method, then optional per-parameter rules.

    Parameter names in the rules keep their case.
    """
    method, rules = parse_per_parameter_rules(str(value))
    if is_gradient_only(method) and not rules:
        return normalize_format_name(method)

    known = [*averaging.TABLE, *GRADIENT_ONLY, AUTO_FORMAT]
    method_name = method.partition("(")[0].strip()
    if method_name not in known:
        raise unknown_name_error("averaging", method_name, known)
    for expression in [method] + [rule.averaging for rule in rules]:
        check_gossip_averaging(expression, "with rules for some parameters")
        averaging.build(expression)  # Building the method checks its arguments.

    rule_texts = [text.strip() for text in str(value).split(";")[1:] if text.strip()]
    return "; ".join([method, *rule_texts])
