"""Show the output of the ``--ssh`` machines, but a library's warning only once for all machines."""

from __future__ import annotations

import os
import re
import threading
from contextlib import suppress

from hf_decentral.launch.guard import LOG_VARIABLE
from hf_decentral.launch.output import escape_control_characters, print_message

# Python's warnings begin with a path that differs between machines, and end with a line of source.
_PYTHON_WARNING = re.compile(r"^.+?:\d+: (\w*Warning: .+)")
_LOGGED_WARNING = re.compile(r"^(\[transformers\] .+|(?:WARNING|Warning):.+)")
_HOLD_SECONDS = 20.0  # for this machine's workers to reach the same line
_SEARCHED_BYTES = 1 << 20


class OutputRelay:
    """Prints other machines' lines under their names. Call :meth:`close` at the end."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._held: dict[str, list[str]] = {}  # the lines of each warning, by its text
        self._shown: set[str] = set()
        self._awaits_source: dict[str, list[str]] = {}  # by machine

    def show(self, machine: str, text: str) -> None:
        """Print a line, or hold it back if it is a warning that this machine may print too."""
        line = escape_control_characters(f"[{machine}] {text}")
        with self._lock:
            if (lines := self._awaits_source.pop(machine, None)) is not None and text.startswith("  "):
                lines.append(line)
            elif found := _PYTHON_WARNING.match(text):
                self._awaits_source[machine] = self._hold(found[1], line)
            elif found := _LOGGED_WARNING.match(text):
                self._hold(found[1], line)
            else:
                print_message(line)

    def _hold(self, warning: str, line: str) -> list[str]:
        if warning in self._shown or warning in self._held:
            return []
        self._held[warning] = [line]
        timer = threading.Timer(_HOLD_SECONDS, self._release, [warning])
        timer.daemon = True
        timer.start()
        return self._held[warning]

    def _release(self, warning: str) -> None:
        with self._lock:
            self._shown.add(warning)
            if (lines := self._held.pop(warning, None)) and not _is_in_log(warning):
                print_message("\n".join(lines))

    def close(self) -> None:
        """Print the warnings that are still held back."""
        for warning in list(self._held):
            self._release(warning)


def _is_in_log(text: str) -> bool:
    path = os.environ.get(LOG_VARIABLE, "/dev/stderr")  # a detached launcher prints to a file
    if not os.path.isfile(path):
        return False
    with suppress(OSError), open(path, "rb") as log:
        log.seek(max(0, os.fstat(log.fileno()).st_size - _SEARCHED_BYTES))
        return text.encode() in log.read()
    return False
