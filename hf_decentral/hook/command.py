"""Read the command line of a Python interpreter."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple


class PythonCommand(NamedTuple):
    """The parsed command line of a Python interpreter that runs a script or a module."""

    flags: list[str]
    is_module: bool
    program: str
    arguments: list[str]

    @property
    def program_words(self) -> list[str]:
        """The words that name the program on a command line: ``SCRIPT``, or ``-m MODULE``."""
        return ["-m", self.program] if self.is_module else [self.program]


def parse_python_command(argv: Sequence[str]) -> PythonCommand | None:
    """Split ``python``'s arguments into interpreter flags, the script or module, and its arguments.

    Return None for ``-c`` and for standard input.
    """
    flags = []
    remaining = list(argv)
    while remaining and remaining[0].startswith("-") and remaining[0] != "-":
        word = remaining.pop(0)
        # Only -c, -m, -W and -X take a value. Other letters may come before them, as in `-um package`.
        option = re.fullmatch(r"(-[a-zA-Z]*?)([cmWX])(.*)", word, re.S)
        if option is None:
            if word != "--":
                flags.append(word)
            if word == "--check-hash-based-pycs" and remaining:
                flags.append(remaining.pop(0))
            continue

        leading_flags, letter, value = option.groups()
        if letter == "c" or not (value or remaining):
            return None
        if not value:
            value = remaining.pop(0)
        if letter == "m":
            if leading_flags != "-":
                flags.append(leading_flags)
            return PythonCommand(flags, is_module=True, program=value, arguments=remaining)
        flags += [leading_flags + letter, value]

    if not remaining or remaining[0] == "-":
        return None
    return PythonCommand(flags, is_module=False, program=remaining[0], arguments=remaining[1:])


def find_optim_flag(arguments: Sequence[str]) -> str:
    """Return the value of the last ``--optim`` among a script's arguments, or an empty string."""
    words = []
    for argument in arguments:
        if argument.startswith("--optim="):
            words += argument.split("=", 1)
        else:
            words.append(argument)
    values = [value for flag, value in pairwise(words) if flag == "--optim"]
    return values[-1] if values else ""


def is_source_or_module(command: PythonCommand) -> bool:
    """Return False for a folder, an archive or bytecode, which only Python itself can run."""
    from zipfile import is_zipfile

    path = Path(command.program)
    return command.is_module or (path.is_file() and path.suffix != ".pyc" and not is_zipfile(path))
