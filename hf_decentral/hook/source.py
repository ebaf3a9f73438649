"""Look at a script's source before it runs, since the patches must be in place at its first import."""

from __future__ import annotations

import ast
import os
import re
from contextlib import suppress
from pathlib import Path

from hf_decentral.hook.command import PythonCommand, find_optim_flag, is_source_or_module
from hf_decentral.hook.settings import read_ascii_characters

# A script that uses one of these names sets up decentralized training itself.
_SETUP_NAME_PATTERN = re.compile(r"Decentralized(?:Plugin|\w*Trainer)|decentralize|QuantizedAllReduce")
_TRAINER_LIBRARIES = {"transformers", "trl", "sentence_transformers", "unsloth"}
ACCUMADAM_NAMES = ("accumadam", "accumadamw")
_PACKAGE_OR_ACCUMADAM_PATTERN = re.compile(r"hf_decentral|AccumAdam")


def _list_script_identifiers(command: PythonCommand) -> tuple[list[str], list[str]]:
    """Return the names that a script imports, and those that it uses.

    Both lists are empty unless the script's text mentions hf_decentral or AccumAdam.
    """
    if command.is_module or not _PACKAGE_OR_ACCUMADAM_PATTERN.search(
        read_ascii_characters(command.program) or ""
    ):
        return [], []
    try:
        nodes = list(ast.walk(ast.parse(Path(command.program).read_bytes())))
    except (SyntaxError, ValueError):
        return [], []

    imported = [node.name for node in nodes if isinstance(node, ast.alias)]
    imported += [node.module or "" for node in nodes if isinstance(node, ast.ImportFrom)]
    used = [node.attr for node in nodes if isinstance(node, ast.Attribute)]
    used += [node.id for node in nodes if isinstance(node, ast.Name)]
    return imported, used


def script_already_uses_decentral(command: PythonCommand) -> bool:
    """Return whether the script imports hf_decentral and names something with which it sets up training.

    Such a script may need the stock classes beside ours, so this must be known before its first import.
    """
    imported, used = _list_script_identifiers(command)
    imports_package = any(name.partition(".")[0] == "hf_decentral" for name in imported)
    return imports_package and any(_SETUP_NAME_PATTERN.fullmatch(name) for name in imported + used)


def uses_stock_trainer(command: PythonCommand) -> bool:
    """Return whether a script, or a module that it imports from its folder, names a stock Trainer."""
    root = Path.cwd() if command.is_module else Path(command.program).resolve().parent
    if command.is_module:
        pending = _find_module_files(root, f"{command.program}.__main__")
    else:
        pending = [Path(command.program)]
    seen = set(pending)
    packages = set()
    names = set()
    while pending:
        path = pending.pop()
        nodes = []
        with suppress(OSError, SyntaxError, ValueError):
            if path.is_file():  # Reading a pipe would take its content from Python.
                nodes = list(ast.walk(ast.parse(path.read_bytes())))
        for node in nodes:
            folder = root
            modules = []
            if isinstance(node, ast.Attribute):
                names.add(node.attr)
            elif isinstance(node, ast.Import):
                modules = [alias.name for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                names.update(alias.name for alias in node.names)
                modules = [f"{node.module or ''}.{alias.name}" for alias in node.names]
                if node.level:
                    folder = path.joinpath(*[os.pardir] * node.level).resolve()
            for module in modules:
                packages.add(module.partition(".")[0])
                new_files = set(_find_module_files(folder, module)) - seen
                seen |= new_files
                pending += new_files

    if "hf_decentral" in packages and any(map(_SETUP_NAME_PATTERN.fullmatch, names)):
        return False
    return bool(packages & _TRAINER_LIBRARIES) and any(name.endswith("Trainer") for name in names)


def _find_module_files(folder: Path, module: str) -> list[Path]:
    """Return the source files inside a folder that importing a dotted name would run."""
    files = []
    for part in filter(None, module.split(".")):
        files += [folder / f"{part}.py", folder / part / "__init__.py"]
        folder /= part
    return [path for path in files if os.path.isfile(path)]


def needs_accumadam(command: PythonCommand) -> bool:
    """Return whether a training script has ``--optim accumadam``, and no such optimizer of its own."""
    # Our other optimizers' names, such as dsgd, also occur in programs that have nothing to do with us.
    if find_optim_flag(command.arguments).lower() not in ACCUMADAM_NAMES:
        return False
    # A command such as deepspeed only passes the flag on to the script or module that it starts.
    starts_program = any(word.endswith(".py") or word in ("-m", "--module") for word in command.arguments)
    if starts_program and not command.program.endswith(".py") and "LOCAL_RANK" not in os.environ:
        return False
    imported, used = _list_script_identifiers(command)
    mentions_our_optimizer = any(_PACKAGE_OR_ACCUMADAM_PATTERN.search(name) for name in imported + used)
    return is_source_or_module(command) and not mentions_our_optimizer
