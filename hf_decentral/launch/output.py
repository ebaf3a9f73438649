"""Print the launcher's messages to standard error and the log; standard output is left to the script."""

from __future__ import annotations

import re
import shlex
import shutil
import sys
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress

from hf_decentral.launch.guard import append_to_log
from hf_decentral.utils.log import format_with_unit

_CLEAR_LINE = "\r\x1b[K"
_COLOURS = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
MOST_NAMES = 8


def write_to_log(text: str) -> None:
    """Add text to the launch's log only."""
    append_to_log(text.encode(errors="backslashreplace"))


def print_message(text: str) -> None:
    """Print a line to standard error, ignoring a closed terminal or pipe so that the workers can
    still save.
    """
    write_to_log(f"{text}\n")
    with suppress(OSError):
        # A worker's progress bar may stand on this line; it is drawn again below.
        sys.stderr.write(f"{_CLEAR_LINE * sys.stderr.isatty()}{text}\n")
        sys.stderr.flush()


def print_progress(text: str) -> None:
    """Show a passing state on a terminal, where the next line replaces it."""
    with suppress(OSError):
        if sys.stderr.isatty():
            sys.stderr.write(_CLEAR_LINE + text[: shutil.get_terminal_size().columns - 1])
            sys.stderr.flush()


def confirm(question: str) -> bool:
    """Ask on the terminal, and return whether the answer is yes. Without a terminal it is no."""
    if not (sys.stdin and sys.stdin.isatty()):
        return False
    print_message(f"{question} [y/N]")
    return sys.stdin.readline().strip().lower() in ("y", "yes")


def escape_control_characters(text: str) -> str:
    """Return text from another machine without colours, and with other control characters spelled out."""
    text = _COLOURS.sub("", text)
    return "".join(c if c.isprintable() or c in "\n\t" else ascii(c)[1:-1] for c in text)


def get_first_line(error: Exception) -> str:
    """Return what an error says has happened, as a phrase."""
    return escape_control_characters(str(error).partition("\n")[0].rstrip("."))


def format_count(number: int, noun: str) -> str:
    """Return a number with its noun in singular or plural: ``1 machine``, ``2 machines``."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def format_files(sizes: Collection[int]) -> str:
    """Return the number of some files with their size, as ``2 files (1.5 MB)``."""
    return f"{format_count(len(sizes), 'file')} ({format_with_unit(sum(sizes), 'B')})"


def format_names(names: Iterable[str], most: int = MOST_NAMES) -> str:
    """Return the first names as a shell would take them, and the number of the others."""
    distinct = list(dict.fromkeys(names))
    shown = escape_control_characters(", ".join(map(shlex.quote, distinct[:most])))
    rest = len(distinct) - most
    return shown.replace("\n", r"\n") + (f" and {rest:,} more" if rest > 0 else "")


def format_table(rows: Sequence[Sequence[str]]) -> str:
    """Return rows of cells as aligned lines."""
    cells = [[escape_control_characters(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return "\n".join("  " + "   ".join(map(str.ljust, row, widths)).rstrip() for row in cells)
