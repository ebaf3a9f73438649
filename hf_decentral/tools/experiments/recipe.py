"""Parse a script's flags, with defaults from a YAML recipe.

``name: value`` means what ``--name value`` means. The flag's type decides, not YAML's guess: ``no`` stays
text for ``--save_strategy``, and so does ``007`` for ``--output_dir``. Values in the section ``allreduce:``
replace the others when the run uses All-Reduce, and those in ``dadam:`` when it gossips with plain Adam or
AdamW. So one recipe holds all sides of a comparison.
"""

from __future__ import annotations

import logging
import math
import re
import sys
from argparse import SUPPRESS, Action, ArgumentDefaultsHelpFormatter, ArgumentTypeError, Namespace
from collections.abc import Mapping, Sequence
from dataclasses import fields
from pathlib import Path
from typing import Any, NamedTuple, get_type_hints

from ruamel.yaml import YAML, MappingNode, Node, ScalarNode, SequenceNode

from hf_decentral.errors import SettingsError, out_of_range_error, unknown_name_error
from hf_decentral.job.config.settings import get_settings_from_flags
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.tools.experiments.catalog import drop_replaced_dataset, get_optimizer_family
from hf_decentral.utils.files import parse_yaml, read_text

logger = logging.getLogger(__name__)

_YAML_TAG_PREFIX = "tag:yaml.org,2002:"
_DADAM_SECTION = "dadam"
_SECTIONS = (ALLREDUCE, _DADAM_SECTION)
_COMMA_SEPARATED_FLAGS = ("hosts", "report_to")
# The Trainer and pretrain_gpt2.py name these settings so differently that spelling suggestions miss them.
_FLAG_SYNONYMS = (
    ("learning_rate", "lr"),
    ("max_grad_norm", "clip"),
    ("per_device_train_batch_size", "batch_size"),
    ("adam_beta1", "beta1"),
    ("adam_beta2", "beta2"),
    ("eval_steps", "eval_every"),
    ("save_steps", "save_every"),
    ("logging_steps", "log_every"),
)


class Interval(NamedTuple):
    """The values that a numeric flag accepts. No run needs a number above the default of ``highest``."""

    lowest: float
    highest: float = 10**12
    has_lowest: bool = True
    has_highest: bool = True


AT_LEAST_ZERO = Interval(0)
AT_LEAST_ONE = Interval(1)
ABOVE_ZERO = Interval(0, has_lowest=False)
BELOW_ONE = Interval(0, 1, has_highest=False)
TIMEOUT = Interval(0, 10**9, has_lowest=False)  # torch counts nanoseconds in 64 bits
SEED = Interval(0, 2**32 - 1)  # numpy takes no others


class _FlagDefinition(NamedTuple):
    action: Action
    annotation: str  # the field's type, since the action does not tell whether it takes a list or a dict


class _HelpFormatter(ArgumentDefaultsHelpFormatter):
    """An argparse help formatter that shows each flag's default, unless that is None."""

    def _get_help_string(self, action: Action) -> str | None:
        return action.help if action.default is None else super()._get_help_string(action)


def parse_flags_and_recipe[S](kind: type[S], arguments: Sequence[str], description: str = "") -> S:
    """Parse the command line into a dataclass with one field per flag; flags override ``--recipe``.

    Raises:
        SettingsError: an unknown flag, an unreadable recipe, or a recipe value that its flag would refuse.
    """
    return kind(**vars(parse_flag_values(kind, arguments, description)))


def parse_flag_values(kind: type, arguments: Sequence[str], description: str = "") -> Namespace:
    """Return the values from which :func:`parse_flags_and_recipe` builds the dataclass."""
    from transformers import HfArgumentParser  # imported late, since it loads torch

    parser: Any = HfArgumentParser(
        kind,  # type: ignore[arg-type]
        description=description, allow_abbrev=False, formatter_class=_HelpFormatter,
    )  # fmt: skip
    if hasattr(kind, "decentral_method") and not hasattr(kind, "method"):
        # This parser takes no abbreviations, and the settings' own --method is one.
        parser.add_argument("--method", dest="decentral_method", help=SUPPRESS)
    arguments = [*_read_args_file(), *arguments]
    given, unknown = parser.parse_known_args(arguments)
    if unknown:
        flag = next((word for word in unknown if word.startswith("-")), unknown[0])
        flags = [name for name in parser._option_string_actions if name.startswith("--")]
        raise _make_unknown_name_error("flag", flag.split("=")[0], flags)

    if given.recipe is not None:
        common, sections = _read_recipe(Path(given.recipe).expanduser(), _get_flag_definitions(kind, parser))
        common = drop_replaced_dataset(common, vars(given))
        # argparse keeps a namespace's values unless a flag overrides them, so they act as defaults.
        given = parser.parse_args(arguments, Namespace(**common))
        if sections:
            overrides = sections.get(_choose_recipe_section(kind, given))
            if overrides:
                given = parser.parse_args(arguments, Namespace(**common | overrides))
    return Namespace(**vars(given))


def _get_flag_definitions(settings_class: type, parser: Any) -> dict[str, _FlagDefinition]:
    types = get_type_hints(settings_class)
    definitions = {}
    for field in fields(settings_class):
        if field.init:
            action = parser._option_string_actions[f"--{field.name}"]
            definitions[field.name] = _FlagDefinition(action, str(types[field.name]).lower())
    return definitions


def _make_unknown_name_error(kind: str, given: str, known: Sequence[str]) -> SettingsError:
    """Return the error for an unknown flag or recipe entry; suggest this script's name for the setting."""
    dashes = "--" if given.startswith("--") else ""
    name = given.removeprefix(dashes).replace("-", "_")
    synonyms = next((pair for pair in _FLAG_SYNONYMS if name in pair), ())
    for other_name in synonyms:
        synonym = dashes + other_name
        if synonym in known:
            return SettingsError(
                f"unknown {kind} {given!r}",
                "this script has another name for it",
                f"did you mean {synonym!r}?",
            )
    return unknown_name_error(kind, given, known)


def check_intervals(settings: object, intervals: Mapping[Interval, str]) -> None:
    """Raise if a flag is outside its interval, as NaN always is. A flag may be None or missing.

    Args:
        intervals: for each interval, the names of its flags, separated by spaces.
    """
    for interval, names in intervals.items():
        for name in names.split():
            value = getattr(settings, name, None)
            if value is None:
                continue
            is_too_low = value < interval.lowest if interval.has_lowest else value <= interval.lowest
            is_within = value <= interval.highest if interval.has_highest else value < interval.highest
            if is_too_low or not is_within:
                lowest = "at least" if interval.has_lowest else "more than"
                highest = "at most" if interval.has_highest else "less than"
                expected = f"{lowest} {interval.lowest:,} and {highest} {interval.highest:,}"
                raise out_of_range_error(f"--{name}", value, expected, "correct the flag or the recipe")


def _read_args_file() -> list[str]:
    """Return the flags in the ``.args`` file beside the running script, if any, as HfArgumentParser reads
    them.
    """
    path = Path(f"{sys.argv[0].removesuffix('.py')}.args")
    try:
        return read_text(path).split() if path.is_file() else []
    except ValueError as error:
        raise SettingsError(
            f"{path} cannot be used: {error}", "expected the script's flags as text", "correct or remove it"
        ) from error


def _choose_recipe_section(settings_class: type, parsed_flags: Any) -> str:
    """Return the name of the recipe's section for the run's method; empty if the method has none."""
    # TrainingArguments, which have this method, choose their default topology by the optimizer.
    if hasattr(settings_class, "set_optimizer"):
        from hf_decentral.trainer.arguments import resolve_training_settings  # loads the Trainer

        resolved = resolve_training_settings(parsed_flags)
    else:
        resolved = resolve_settings(get_settings_from_flags(parsed_flags))
    if resolved.topology == ALLREDUCE:  # by flags, recipe, environment or launch file
        return ALLREDUCE
    optim = getattr(parsed_flags, "optim", None)
    optim_name = str(getattr(optim, "value", optim)).lower()  # a Trainer's optim is an enum member
    return _DADAM_SECTION if get_optimizer_family(optim_name) == "adam" else ""


def _read_recipe(path: Path, flags: Mapping[str, _FlagDefinition]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Read a recipe file; return its common settings, and each section's overrides by its name."""
    try:
        _, root = parse_yaml(read_text(path))
    except ValueError as error:
        raise _make_recipe_error(path, str(error)) from error
    common = _get_yaml_mapping_entries(root, path)
    sections = {}
    for name in _SECTIONS:
        if name in common:
            entries = _get_yaml_mapping_entries(common.pop(name), path)
            sections[name] = _convert_recipe_values(entries, flags, path)
    return _convert_recipe_values(common, flags, path), sections


def _make_recipe_error(path: Path, problem: str) -> SettingsError:
    return SettingsError(
        f"{path} (named by --recipe) cannot be used: {problem}",
        "expected a YAML or JSON file in UTF-8 with one `name: value` for each flag that it sets",
        "correct the file or name another one",
    )


def _get_yaml_mapping_entries(node: Node, path: Path) -> dict[str, Node]:
    """Return the value nodes of a YAML mapping by setting name, not yet converted to Python values."""
    if node.tag == f"{_YAML_TAG_PREFIX}null":
        return {}
    if not isinstance(node, MappingNode):
        raise _make_recipe_error(path, f"line {node.start_mark.line + 1} is not of the form `name: value`")
    return {str(key.value).lstrip("-").replace("-", "_"): value for key, value in node.value}


def _convert_recipe_values(
    nodes: Mapping[str, Node], flags: Mapping[str, _FlagDefinition], path: Path
) -> dict[str, Any]:
    """Convert a recipe's entries to the types of their flags; raise on an unknown name or a bad value."""
    values = {}
    for name, node in nodes.items():
        if name not in flags:
            raise _make_unknown_name_error(f"setting in {path}:", name, [*flags, *_SECTIONS])
        if node.tag == f"{_YAML_TAG_PREFIX}null" and not node.value:
            logger.warning("%s gives no value for %s; the default is used", path, name)
        try:
            values[name] = _convert_yaml_value(node, flags[name])
        except (ValueError, TypeError, ArgumentTypeError) as error:
            shown = repr(node.value) if isinstance(node, ScalarNode) else "a list or a mapping"
            raise SettingsError(
                f"{path}, line {node.start_mark.line + 1}: {name} is {shown}",
                f"expected {_describe_accepted_values(flags[name].action)}, as for --{name}",
                "correct the value, or delete the line for the default",
            ) from error
    return values


def _convert_yaml_value(node: Node, flag: _FlagDefinition) -> Any:
    """Convert a recipe's YAML node to the value that its flag would parse from the same text."""
    action = flag.action
    if node.tag == f"{_YAML_TAG_PREFIX}null":
        return action.default
    if isinstance(node, ScalarNode):
        # The Trainer's resume_from_checkpoint is declared as text, but takes true and false too.
        takes_boolean = action.const is True or action.dest == "resume_from_checkpoint"
        if takes_boolean and node.tag == f"{_YAML_TAG_PREFIX}bool":
            return YAML(typ="safe").constructor.construct_document(node)
        value = _parse_flag_value(node.value, action)
        return [value] if action.nargs == "+" else value
    is_list = isinstance(node, SequenceNode)
    if is_list and all(isinstance(item, ScalarNode) for item in node.value):
        if "list" in flag.annotation:
            return [_parse_flag_value(item.value, action) for item in node.value]
        if action.dest in _COMMA_SEPARATED_FLAGS:
            return ",".join(item.value for item in node.value)
    if not is_list and "dict" in flag.annotation:
        return YAML(typ="safe").constructor.construct_document(node)
    raise TypeError("the flag takes a single value")


def _parse_flag_value(text: str, action: Action) -> Any:
    if action.type is int and re.search(r"[eE]|\.0$", text) and float(text).is_integer():
        return int(float(text))  # this accepts 6e5 and 10.0, but not 10.000, which may mean ten thousand
    value = action.type(text) if callable(action.type) else text
    if (action.choices and value not in action.choices) or (isinstance(value, float) and math.isnan(value)):
        raise ValueError(text)
    return value


def _describe_accepted_values(action: Action) -> str:
    """Describe the values that a flag accepts, such as "a whole number", for an error message."""
    if action.choices:
        return f"one of {', '.join(map(str, action.choices))}"
    kinds: dict[Any, str] = {int: "a whole number", float: "a number"}
    return "true or false" if action.const is True else kinds.get(action.type, "text")
