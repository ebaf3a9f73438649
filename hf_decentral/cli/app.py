"""The application: a verb is a module, and in it a command of the same name, a dataclass.

Its docstring is what ``--help`` says, its fields are the flags, and ``run`` does the work. What is slow to
import is imported there, so that help and the answer to a typo come at once.
"""

from __future__ import annotations

import inspect
from dataclasses import MISSING, Field, field, fields
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any, get_type_hints

import typer
from rich.console import Console
from typer.core import TyperCommand, TyperGroup

from hf_decentral.launch.versions import find_versions

console = Console()
"""For results."""

errors = Console(stderr=True, highlight=False)
"""For everything else."""

_GROUPS = {
    "Start here": ("demo", "launch", "doctor", "init"),
    "Choose a method for your machines": ("plan", "calibrate", "bench"),
    "Compare methods": ("reproduce", "report", "simulate", "algorithms", "topology"),
    "Survive lost machines without `launch --elastic`": ("lighthouse",),
}
VERBS = tuple(verb for verbs in _GROUPS.values() for verb in verbs)
_HELP = """Train on machines with a slow network between them, by quantized All-Reduce or by gossip.

See the gain on this machine:  hf-decentral demo
Train your script on two:      hf-decentral launch --machines 2 train.py
"""
_FORMER = {"bandwidth": "link", "batch": "batch-size", "out": "output-dir", "plot": "png"}
_METAVARS = {Path: "FOLDER", Path | None: "FILE", bool: ""}


def flag(default: Any, help: str, *, short: str = "", **look: Any) -> Any:
    """A field that is typed as ``--name``, with - or _ in it.

    Args:
        short: one letter that stands for it, as ``-n``.
        look: more of :func:`typer.Option`: ``metavar``, ``rich_help_panel``, ``hidden``.
    """
    return field(default=default, metadata={"help": help, "short": short, **look})


def argument(help: str, default: Any = MISSING, **look: Any) -> Any:
    """A field that is typed without a name; without a default it must be there."""
    return field(default=default, metadata={"help": help, **look})


def _parameter(one: Field[Any], kind: Any) -> inspect.Parameter:
    """A field as typer reads it."""
    look = dict(one.metadata)
    short = look.pop("short", None)
    if short is None:
        option = typer.Argument(show_default=False, **look)
    else:
        look.setdefault("metavar", _METAVARS.get(kind))
        option = typer.Option(*filter(None, [short, f"--{one.name.replace('_', '-')}"]), **look)
    default = inspect.Parameter.empty if one.default is MISSING else one.default
    annotation = Annotated[kind, option]
    return inspect.Parameter(one.name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)


class _PlainHelpFlag:
    """Shows ``--help`` without the ``<bool>`` that typer puts behind every switch."""

    def get_help_option(self, context: Any) -> Any:
        option = super().get_help_option(context)  # type: ignore[misc]
        if option is not None:
            option.metavar = ""
        return option


def _with_plain_help(kind: type[Any]) -> Any:
    return type(kind.__name__, (_PlainHelpFlag, kind), {})


def add(app: typer.Typer, name: str, command: type[Any], **look: Any) -> None:
    """Add a command under a name: a dataclass whose fields are made by :func:`flag` and :func:`argument`.

    Other fields cannot be typed. ``look`` is more of ``typer.Typer.command``.
    """

    def typed(**values: Any) -> None:
        command(**values).run()

    hints = get_type_hints(command)
    parameters = [_parameter(one, hints[one.name]) for one in fields(command) if one.metadata]
    typed.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    # A paragraph is one line, since the terminal breaks it.
    paragraphs = (" ".join(paragraph.split()) for paragraph in (command.__doc__ or "").split("\n\n"))
    look["cls"] = _with_plain_help(look.get("cls", TyperCommand))
    app.command(name, help="\n\n".join(paragraphs), **look)(typed)


def _spelled(word: str) -> str:
    """A flag as it is looked for: with - or with _, under its name of today or its former one."""
    word = word.replace("_", "-")
    return _FORMER.get(word, word)


def _print_version(asked: bool) -> None:
    if asked:
        console.out(
            "\n".join(f"{name} {version}" for name, version in find_versions().items()), highlight=False
        )
        raise typer.Exit


def _read_own_flags(
    version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_print_version, is_eager=True, metavar="", help="Show the versions."
        ),
    ] = False,
) -> None:
    """Declare the flags that come before a verb."""


def build_app(typed: str = "") -> typer.Typer:
    """The application; where a verb was ``typed``, with its module alone, which is quicker."""
    app = typer.Typer(
        name="hf-decentral",
        help=_HELP,
        cls=_with_plain_help(TyperGroup),
        no_args_is_help=True,
        context_settings={"token_normalize_func": _spelled},
        add_completion=False,
        pretty_exceptions_enable=False,
    )
    app.callback()(_read_own_flags)  # without a callback, a single verb would need no name
    for verb in [typed] if typed in VERBS else VERBS:
        module = import_module(f"hf_decentral.cli.{verb}")
        if hasattr(module, "register"):  # more than one command, or flags of its own
            module.register(app)
        else:
            add(app, verb, getattr(module, verb.capitalize()))
    panels = {verb: title for title, verbs in _GROUPS.items() for verb in verbs}
    for command in app.registered_commands:
        command.rich_help_panel = panels[str(command.name)]
    for group in app.registered_groups:
        group.rich_help_panel, group.cls = panels[str(group.name)], _with_plain_help(TyperGroup)
    return app
