"""Check and identify the edited copy of a training script that ``reproduce --script`` runs."""

from __future__ import annotations

import ast
import hashlib
import os
from pathlib import Path

from hf_decentral.errors import SettingsError

_NEEDED_NAMES = ("Settings", "main")  # the check of flags and the preparation of data use them


def make_script_error(path: Path, problem: str, original: str) -> SettingsError:
    """Return the error for a ``--script`` that cannot stand in for the bundled script ``original``."""
    return SettingsError(
        f"--script {str(path)!r} {problem}",
        f"expected an edited copy of {original} that keeps its flags, `Settings` and `main`",
        f"correct it, or start from scripts/{original}, which `hf-decentral init --all` writes",
    )


def check_script_file(path: Path, original: str) -> None:
    """Raise unless ``path`` has the parts of a training script. None of its code is run."""
    if os.path.isdir(path):
        raise make_script_error(path, "is a folder", original)
    if not os.path.isfile(path):
        raise make_script_error(path, "does not exist", original)
    try:
        tree = ast.parse(path.read_bytes(), str(path))
    except (OSError, SyntaxError, ValueError) as error:
        raise make_script_error(path, f"cannot be read as Python: {error}", original) from error

    names = _list_bound_names(tree)
    for name in _NEEDED_NAMES:
        if name not in names:
            raise make_script_error(path, f"has no `{name}`", original)
    if not any(isinstance(node, ast.Constant) and node.value == "__main__" for node in ast.walk(tree)):
        raise make_script_error(path, 'has no `if __name__ == "__main__":`', original)


def _list_bound_names(tree: ast.Module) -> set[str]:
    """Return the names that a module defines, assigns or imports."""
    names = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef | ast.FunctionDef):
            names.add(node.name)
        elif isinstance(node, ast.alias):
            names.add(node.asname or node.name)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            names.add(node.id)
    return names


def describe_script(path: Path) -> str:
    """Return a script's name with a hash that changes with every edit.

    The hash also covers the script's ``.args`` file, and the modules that it imports from its own folder.
    """
    digest = hashlib.sha256()
    for file in [*_list_source_files(path), path.with_suffix(".args")]:
        if file.is_file():
            digest.update(hashlib.sha256(file.read_bytes()).digest())
    return f"{path.name} with hash {digest.hexdigest()[:12]}"


def _list_source_files(script: Path) -> list[Path]:
    """Return the script, and the files of its folder that it imports, directly or through each other."""
    folder = script.resolve().parent
    found = [script.resolve()]
    for file in found:  # the list grows during the loop
        for name in _list_imported_packages(file):
            candidates = [folder / f"{name}.py"]
            if any((folder / name).glob("*.py")):  # a folder of data, such as datasets/, is not searched
                candidates += sorted((folder / name).rglob("*.py"))
            found += [path for path in candidates if path.is_file() and path not in found]
    return found


def _list_imported_packages(file: Path) -> list[str]:
    """Return the first part of each absolute name that a file imports, other than this package."""
    try:
        tree = ast.parse(file.read_bytes())
    except (OSError, SyntaxError, ValueError):
        return []  # the run reports it, if it does import this file
    modules = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            modules += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            modules.append(node.module)
    return sorted({module.partition(".")[0] for module in modules} - {"hf_decentral"})
