"""Print the launcher's messages to standard error; standard output is left to the script."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from contextlib import suppress

_CLEAR_LINE = "\r\x1b[K"
_COLOURS = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


def print_message(text: str) -> None:
    """Print a line to standard error, ignoring a closed terminal or pipe so that the workers can
    still save.
    """
    with suppress(OSError):
        # A worker's progress bar may stand on this line; it is drawn again below.
        sys.stderr.write(f"{_CLEAR_LINE * sys.stderr.isatty()}{text}\n")
        sys.stderr.flush()


def escape_control_characters(text: str) -> str:
    """Return text from another machine without colours, and with other control characters spelled out."""
    text = _COLOURS.sub("", text)
    return "".join(c if c.isprintable() or c in "\n\t" else ascii(c)[1:-1] for c in text)


def format_count(number: int, noun: str) -> str:
    """Return a number with its noun in singular or plural: ``1 machine``, ``2 machines``."""
    return f"{number} {noun}{'s' * (number != 1)}"


def format_table(rows: Sequence[Sequence[str]]) -> str:
    """Return rows of cells as aligned lines."""
    cells = [[escape_control_characters(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return "\n".join("  " + "   ".join(map(str.ljust, row, widths)).rstrip() for row in cells)
