"""Judge whether a difference between machines spoils a run, and whether the user has allowed it."""

from __future__ import annotations

import ast
import json
import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from hf_decentral.errors import unknown_name_error
from hf_decentral.sync.replicas.configs import is_local_field
from hf_decentral.utils.launched import is_under_our_launcher, read_launch_info

Topics = dict[str, str]
_ALLOW_VARIABLE = "HF_DECENTRAL_ALLOW_DIFFERENT"
MAX_LISTED = 12  # differences in one message
ADVICE_BY_TOPIC = {
    "script": "copy the same code to all machines",
    "data": "copy the same data to all machines, and seed every shuffle and split",
    "arguments": "give all machines the same settings; a variable before the command reaches only its own",
}
_PATH_FUNCTION = re.compile(r"os\.path\.|(pathlib\.)?Path\b")
_PATH_IMPORT = re.compile(r"import (os|os\.path|pathlib)|from pathlib import Path")


class Effect(Enum):
    """What a difference between machines does to a run's result."""

    NONE = auto()
    UNKNOWN = auto()
    SPOILS = auto()


class MachineDifference(NamedTuple):
    """One way in which a machine differs from the first.

    Attributes:
        subject: the name of the module, data set or setting.
    """

    topic: str
    machine: str
    subject: str
    text: str
    effect: Effect = Effect.UNKNOWN


def list_allowed_differences() -> list[str]:
    """Return the topics in which the launcher's flag or the variable lets the machines differ."""
    named = [name.strip() for name in os.environ.get(_ALLOW_VARIABLE, "").split(",") if name.strip()]
    for name in named:
        if name not in ADVICE_BY_TOPIC:
            raise unknown_name_error(f"value of {_ALLOW_VARIABLE}", name, list(ADVICE_BY_TOPIC))
    return [*read_launch_info().allowed, *named]


def list_allowed_by_any(descriptions: Mapping[str, Topics]) -> set[str]:
    """Return the topics that any machine allows to differ, so that all workers decide alike."""
    allowed = {topic for topics in descriptions.values() for topic in json.loads(topics.get("allowed", "[]"))}
    return allowed | set(list_allowed_differences())


def describe_how_to_allow(topics: Iterable[str]) -> str:
    """Return the advice that lets the machines differ in these topics."""
    if is_under_our_launcher():
        return f"give --allow-different {','.join(topics)} to hf-decentral launch"
    return f"set {_ALLOW_VARIABLE}={','.join(topics)}"


def join_texts(differences: Sequence[MachineDifference]) -> str:
    """Return the first differences as one phrase."""
    text = "; ".join(found.text for found in differences[:MAX_LISTED])
    more = len(differences) - MAX_LISTED
    return f"{text}; and {more} more" if more > 0 else text


def need_details(differences: Iterable[MachineDifference], allowed: Collection[str]) -> bool:
    """Return whether a second exchange could settle a difference's effect."""
    undecided = {found.topic for found in differences if found.effect is Effect.UNKNOWN}
    return bool(undecided - {"arguments", *allowed})


def judge_by_details(
    differences: Iterable[MachineDifference], details: Mapping[str, Topics]
) -> list[MachineDifference]:
    """Return the differences with the effects that the machines' syntax trees and samples show."""
    from hf_decentral.features.comparison.fingerprint import LoadedSamples, are_shards

    first_details = next(iter(details.values()))
    judged = []
    for found in differences:
        if found.subject not in first_details.keys() & details[found.machine].keys():
            judged.append(found)
            continue
        first = json.loads(first_details[found.subject])
        other = json.loads(details[found.machine][found.subject])
        if found.topic == "data" and first and not LoadedSamples(*first).checksums:
            found = found._replace(effect=Effect.UNKNOWN)  # Every field is random.
        elif first is not None and first == other:  # Only comments or unused attributes differ.
            found = found._replace(effect=Effect.NONE)
        elif found.topic == "script":
            has_same_logic = first[1] == other[1]
            found = found._replace(effect=Effect.UNKNOWN if has_same_logic else Effect.SPOILS)
        elif first and other and are_shards(LoadedSamples(*first), LoadedSamples(*other)):
            text = (
                f"{found.subject} is a separate shard on {found.machine}, and the loader splits it among the "
                "workers again, so an epoch reads only a part of it"
            )
            found = found._replace(text=text)
        else:
            found = found._replace(effect=Effect.SPOILS)
        judged.append(found)
    return judged


def describe_syntax(node: object, only_logic: bool) -> object:
    """Return a syntax tree without its docstrings, in a form that all versions of Python share.

    Args:
        only_logic: whether to leave out what machines often change without harm: texts, paths, calls of
            ``print``, the environment, and the values of names such as ``output_dir`` or ``num_workers``.
    """
    if isinstance(node, list):
        items = (describe_syntax(item, only_logic) for item in node)
        return [item for item in items if item is not None]
    if not isinstance(node, ast.AST):
        return node
    match node:
        case ast.Expr(value=ast.Constant()):
            return None
        case ast.Expr(value=ast.Call(func=ast.Name(id="print"))) if only_logic:
            return None
        case ast.JoinedStr() | ast.Constant(value=str()) if only_logic:
            return "a text"
        case ast.Call(func=function) if only_logic and _PATH_FUNCTION.match(ast.unparse(function)):
            return "a text"
        case ast.Import() | ast.ImportFrom() if only_logic and _PATH_IMPORT.fullmatch(ast.unparse(node)):
            return None
        case ast.Assign() | ast.Expr() if only_logic and ast.unparse(node).startswith("os.environ"):
            return None
        case ast.keyword(arg=str(name)) | ast.Assign(targets=[ast.Name(id=name)]):
            if only_logic and is_local_field(name, None):
                return None
    fields = {name: describe_syntax(value, only_logic) for name, value in ast.iter_fields(node)}
    return type(node).__name__, {name: value for name, value in fields.items() if value not in (None, [])}
