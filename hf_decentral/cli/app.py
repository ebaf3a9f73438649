"""Build the typer application. Each verb is a dataclass, in the module of its name or in runs.py.

The dataclass's docstring is the ``--help`` text, and ``run`` does the work. Slow imports belong inside
``run``, so that help and errors about typos appear at once.

Its fields are declared with :func:`hf_decentral.job.config.options.option`. In its metadata,
``positional=True`` makes an argument, ``short="-n"`` adds a short flag, and the rest goes to typer (such as
``metavar``).
"""

from __future__ import annotations

import inspect
from dataclasses import MISSING, Field, fields
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any, get_type_hints

import typer
from typer.core import TyperCommand, TyperGroup

from hf_decentral.launch.versions import get_library_versions, get_package_versions
from hf_decentral.utils.files import make_console

console = make_console(width=0)
"""Prints results to stdout."""

errors = make_console(width=0, stderr=True)
"""Prints errors, warnings and progress to stderr."""

RUN_VERBS = ("status", "logs", "attach", "stop", "fetch", "clean")
HELP_PANELS = {
    "Everyday commands": ("init", "demo", "compare", "doctor", "plan", "export"),
    "Train on rented machines, through ssh": ("launch", *RUN_VERBS),
    "Survive machine failures without `launch --elastic`": ("lighthouse",),
    "Research tools": ("reproduce", "report", "bench", "calibrate", "simulate", "algorithms", "topology"),
}
VERBS = tuple(verb for verbs in HELP_PANELS.values() for verb in verbs)
_HELP = """Speed up Accelerate and Transformers jobs that wait for their network.

Add one setting to your Accelerate config file, on every node:

  mpirun_config:
    decentral_method: auto

Then start your unchanged script with `accelerate launch`, as before. The job
measures its network, chooses a method, and prints what it gains.

Training needs none of the commands below. To measure the gain on your own
script first, run `hf-decentral compare`.
"""
_METAVARS = {Path: "FOLDER", Path | None: "FILE", bool: ""}


def _field_to_typer_parameter(field: Field[Any], field_type: Any) -> inspect.Parameter:
    """Convert a dataclass field to the annotated parameter from which typer builds a flag."""
    settings = dict(field.metadata)
    short = settings.pop("short", "")
    if settings.pop("positional", False):
        option = typer.Argument(show_default=False, **settings)
    else:
        settings.setdefault("metavar", _METAVARS.get(field_type))
        flag = settings.pop("flag", f"--{field.name.replace('_', '-')}")
        option = typer.Option(*filter(None, [short, flag]), **settings)
    default = inspect.Parameter.empty if field.default is MISSING else field.default
    annotation = Annotated[field_type, option]
    return inspect.Parameter(
        field.name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation
    )


class _HelpWithoutMetavarMixin:
    """A mixin that lists ``--help`` without typer's ``<bool>``, and suggests no hidden flag for a typo.

    A command's dataclass may define ``advise_on_unknown_flag(flag)``, whose text is added to that error.
    """

    def get_help_option(self, context: Any) -> Any:
        option = super().get_help_option(context)  # type: ignore[misc]
        if option is not None:
            option.metavar = ""
        return option

    def parse_args(self, context: Any, words: list[str]) -> Any:
        try:
            return super().parse_args(context, words)  # type: ignore[misc]
        except Exception as error:  # its class is click's or typer's own, by version
            if suggested := getattr(error, "possibilities", None):
                hidden = {o for p in context.command.params if getattr(p, "hidden", False) for o in p.opts}
                suggested[:] = [flag for flag in suggested if flag not in hidden]
            command_class = getattr(context.command.callback, "command_class", None)
            if hasattr(error, "possibilities") and hasattr(command_class, "advise_on_unknown_flag"):
                _add_advice(error, command_class)
            raise


def _add_advice(error: Any, command_class: Any) -> None:
    """Add a command's advice to click's error for an unknown flag."""
    advice = command_class.advise_on_unknown_flag(error.option_name, error.possibilities or ())
    error.message = f"{error.message.rstrip('.')}. {advice}"
    error.possibilities = None  # the advice names those that are plausible


def _subclass_without_help_metavar(command_class: type[Any]) -> Any:
    return type(command_class.__name__, (_HelpWithoutMetavarMixin, command_class), {})


def add_command(app: typer.Typer, name: str, command: type[Any], **settings: Any) -> None:
    """Register the dataclass ``command`` as the subcommand ``name``.

    Fields without metadata get no flag. The class's ``usage``, if it has one, replaces typer's summary of
    the arguments. ``settings`` are passed to ``typer.Typer.command``.
    """

    def invoke(**values: Any) -> None:
        from hf_decentral.job.config.flag_values import check_flag_limit

        for field_name, value in values.items():
            if isinstance(value, int):
                check_flag_limit(f"--{field_name.replace('_', '-')}", value)
        command(**values).run()

    hints = get_type_hints(command)
    parameters = [
        _field_to_typer_parameter(field, hints[field.name]) for field in fields(command) if field.metadata
    ]
    usage = getattr(command, "usage", "")
    vars(invoke).update(command_class=command, usage=usage)  # for the manual's generated page of commands
    invoke.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    # Unwrap each paragraph: typer wraps it to the terminal's width.
    paragraphs = (" ".join(paragraph.split()) for paragraph in (command.__doc__ or "").split("\n\n"))
    settings["cls"] = _subclass_without_help_metavar(settings.get("cls", TyperCommand))
    if usage:
        settings["cls"].collect_usage_pieces = lambda *_: [usage]
    app.command(name, help="\n\n".join(paragraphs), **settings)(invoke)


def _print_version(requested: bool) -> None:
    if requested:
        from hf_decentral.launch.cluster.nccl import find_nccl_version

        versions = get_package_versions() | get_library_versions()
        lines = [*(f"{name} {version}" for name, version in versions.items()), find_nccl_version()]
        console.out("\n".join(filter(None, lines)), highlight=False)
        raise typer.Exit


def _declare_global_flags(
    version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_print_version, is_eager=True, metavar="", help="Show the versions."
        ),
    ] = False,
) -> None:
    """Declare the flags that come before a subcommand, such as ``--version``."""


def build_app(subcommand: str = "") -> typer.Typer:
    """Build the typer application. If ``subcommand`` names a subcommand, import only that one, which is
    faster.
    """
    app = typer.Typer(
        name="hf-decentral",
        help=_HELP,
        cls=_subclass_without_help_metavar(TyperGroup),
        no_args_is_help=True,
        context_settings={"token_normalize_func": lambda flag: flag.replace("_", "-")},
        add_completion=False,
        pretty_exceptions_enable=False,
    )
    app.callback()(_declare_global_flags)  # without a callback, a single verb would need no name
    needed_verbs = [subcommand] if subcommand in VERBS else VERBS
    for verb in needed_verbs:
        module = import_module("hf_decentral.cli.runs" if verb in RUN_VERBS else f"hf_decentral.cli.{verb}")
        if hasattr(module, "register_command"):  # it has subcommands, or a parser of its own
            module.register_command(app)
        else:
            add_command(app, verb, getattr(module, f"{verb.capitalize()}Command"))
    panels = {verb: title for title, verbs in HELP_PANELS.items() for verb in verbs}
    for command in app.registered_commands:
        command.rich_help_panel = panels[str(command.name)]
    for group in app.registered_groups:
        group.rich_help_panel = panels[str(group.name)]
        group.cls = _subclass_without_help_metavar(TyperGroup)
    return app
