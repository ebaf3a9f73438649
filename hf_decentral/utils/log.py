"""Show notes and warnings to the user, without repeating them on every worker."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cache

from hf_decentral.utils.launched import read_launch_info

logger = logging.getLogger(__name__)
PREFIX = "hf-decentral:"
_SEPARATOR = "=" * 79


def clear_progress_bars() -> AbstractContextManager[None]:
    """Return a context in which a line on standard error is not appended to a progress bar."""
    tqdm = sys.modules.get("tqdm")  # If tqdm is not loaded, there is no progress bar to clear.
    return tqdm.tqdm.external_write_mode(sys.stderr, nolock=True) if tqdm else nullcontext()


def announce(line: str) -> None:
    """Print a line once in each terminal of the run."""
    if os.environ.get("LOCAL_RANK", "0") == "0" and not read_launch_info().attached:
        print_status(f"{PREFIX} {line}")


def print_status(line: str) -> None:
    """Log a status line at INFO, and print it on standard error if the log would not show it."""
    with clear_progress_bars():
        logger.info(line)
        if not _do_info_logs_reach_console():
            sys.stderr.write(f"{line}\n")


def join_lines(*lines: str) -> str:
    """Return one message in which all lines but the first are indented. Empty ones are left out."""
    return "\n  ".join(filter(None, lines))


def print_startup_message(line: str) -> None:
    """Print a run's startup message. In a script's log on the console, it stands between separator lines."""
    is_in_script_log = _do_info_logs_reach_console() and any(map(_is_console, logging.getLogger().handlers))
    print_status(f"\n{_SEPARATOR}\n{line}\n{_SEPARATOR}" if is_in_script_log else line)


def _is_console(handler: logging.Handler) -> bool:
    return getattr(handler, "stream", None) in (sys.stdout, sys.stderr)


def _do_info_logs_reach_console() -> bool:
    """Return whether our INFO messages are logged, and no level or filter keeps them off the console."""
    record = logger.makeRecord(logger.name, logging.INFO, __file__, 0, PREFIX, (), None)
    if not (logger.isEnabledFor(logging.INFO) and logger.hasHandlers() and logger.filter(record)):
        return False

    handlers = logging.getLogger().handlers
    # A console's stream may be wrapped, so any handler that writes no file may be the console.
    possible_consoles = [handler for handler in handlers if not isinstance(handler, logging.FileHandler)]
    candidates = possible_consoles or handlers
    accepting = [
        handler for handler in candidates if handler.level <= logging.INFO and handler.filter(record)
    ]
    return accepting == candidates or any(_is_console(handler) for handler in accepting)


@cache
def print_notice_once(message: str) -> None:
    """Print a status line with the package's prefix, once per process."""
    print_status(f"{PREFIX} {message}")


def print_notice_once_per_terminal(message: str) -> None:
    """Print a status line that holds on all machines alike, once in each terminal of the run."""
    if os.environ.get("LOCAL_RANK", "0") in ("0", "-1") and not read_launch_info().attached:
        print_notice_once(message)


@cache
def warn_once(message: str) -> None:
    """Log a warning once per host."""
    if os.environ.get("LOCAL_RANK", "0") in ("0", "-1"):
        logger.warning(message)


def warn_once_per_terminal(message: str) -> None:
    """Log a warning that holds on all machines alike, once in each terminal of the run."""
    if not read_launch_info().attached:
        warn_once(message)


def format_seconds(value: float) -> str:
    """Return a duration such as "250 ms" or "1.5 s"."""
    return f"{_format_number(value * 1000)} ms" if value < 0.9995 else f"{_format_number(value)} s"


def format_duration(seconds: float) -> str:
    """Return the length of a job, such as "45 s", "12 min" or "3.5 h"."""
    if seconds < 100:
        return f"{float(f'{seconds:.2g}'):g} s"
    minutes = seconds / 60
    if minutes < 10:
        return f"{minutes:.1f} min"
    return f"{minutes:.0f} min" if minutes < 180 else f"{minutes / 60:.1f} h"


def format_with_unit(value: float, unit: str) -> str:
    """Return an amount such as "1.5 MB"."""
    for scale, prefix in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if value >= scale:
            return f"{_format_number(value / scale)} {prefix}{unit}"
    return f"{_format_number(value)} {unit}"


def describe_workers(workers: int, processes: int, nodes: Sequence[Sequence[int]] = ()) -> str:
    """Return a phrase such as "4 workers of 2 processes". ``nodes`` has the ranks of each worker."""
    phrase = "1 worker" if workers == 1 else f"{workers} workers"
    node_sizes = [str(len(ranks)) for ranks in nodes]
    if len(set(node_sizes)) > 1:
        return f"{phrase} of {' + '.join(node_sizes)} processes"
    if workers and processes % workers:
        return f"{phrase} with {processes} processes in all"
    if processes > workers:
        return f"{phrase} of {processes // workers} processes"
    return phrase


def _format_number(value: float) -> str:
    return f"{value:.3g}" if value < 100 else f"{value:.0f}"
