"""What a command writes for people and programs: whole files, and tables as wide as their page."""

from __future__ import annotations

import json
import os
import socket
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from math import isfinite
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hf_decentral.errors import not_writable

if TYPE_CHECKING:
    from rich.console import Console


def page(width: int = 160) -> Console:
    """Where a table goes: the terminal, or at least so many characters a line in a file."""
    from rich.console import Console  # here: a training run writes files but prints no table

    console = Console(highlight=False)
    return console if console.is_terminal else Console(width=max(width, console.width), highlight=False)


def manual_page(name: str) -> Path:
    """Return the path of a page of the manual, for messages. A wheel has the pages inside the package."""
    package = Path(__file__).resolve().parent
    installed = package / "_docs"
    return (installed if installed.is_dir() else package.parent / "docs") / name


def plain(value: Any) -> Any:
    """A result as JSON has it: a number that is not finite becomes null, since JSON knows none."""
    if isinstance(value, Mapping):
        return {name: plain(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]
    return None if isinstance(value, float) and not isfinite(value) else value


def write_json(path: Path | None, content: Mapping[str, Any]) -> None:
    """Write a result as JSON, as :func:`write_text` does; without a path do nothing.

    Raises:
        SettingsError: the file cannot be written.
    """
    if path is not None:
        write_text(path, json.dumps(content, indent=2) + "\n")


def write_text(path: Path, text: str) -> None:
    """Write a text, whole or not at all, and make its folder if needed.

    Devices and pipes are written to, and links are followed; none of them is replaced.

    Raises:
        SettingsError: the file cannot be written.
    """
    aside: Path | None = None
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path = path.resolve()
        if path.exists() and not path.is_file():
            path.write_text(text, encoding="utf-8")
            return
        # Hosts that share the folder may write at the same time.
        aside = path.with_name(f"{path.name}.{socket.gethostname()}.{os.getpid()}.part")
        aside.write_text(text, encoding="utf-8")
        os.replace(aside, path)
    except OSError as error:
        raise not_writable(path, str(error)) from error
    finally:
        if aside is not None:
            with suppress(OSError):
                aside.unlink(missing_ok=True)


def check_writable(path: Path) -> None:
    """Check before a long run that its result can be written.

    Raises:
        SettingsError: it cannot.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.is_dir():
            raise not_writable(path, "it is a folder")
        if path.is_file() or not path.exists():  # a device or a pipe needs no new file
            # Permissions are not enough: some file systems accept no new files at all.
            tempfile.TemporaryFile(dir=path.resolve().parent).close()
    except OSError as error:
        raise not_writable(path, str(error)) from error
