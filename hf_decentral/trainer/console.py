"""Keep metrics off a Trainer's console, while its history, trackers and other callbacks still get them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from functools import partial

from transformers.trainer_callback import PrinterCallback, ProgressCallback
from transformers.utils.logging import disable_progress_bar

from hf_decentral.utils.launched import read_launch_info


def remove_printers_on_ssh_machine(callbacks: list[object]) -> None:
    """Remove the printing callbacks on an ``--ssh`` machine, since the first one shows the same."""
    if read_launch_info().attached:
        disable_progress_bar()  # such as that of saving
        callbacks[:] = [
            found for found in callbacks if type(found) not in (PrinterCallback, ProgressCallback)
        ]


@contextmanager
def hide_from_console(callbacks: Iterable[object], keys: Collection[str]) -> Iterator[None]:
    """Make transformers' own printing callbacks leave out these keys of the log entries in this context."""
    printers = [
        callback
        for callback in callbacks
        if type(callback) in (PrinterCallback, ProgressCallback) and "on_log" not in vars(callback)
    ]
    for printer in printers:
        vars(printer)["on_log"] = partial(_print_without, keys, vars(type(printer))["on_log"], printer)
    try:
        yield
    finally:
        for printer in printers:
            vars(printer).pop("on_log", None)


def _print_without(
    keys: Collection[str],
    on_log: Callable[..., None],
    *args: object,
    logs: dict[str, object],
    **kwargs: object,
) -> None:
    # Not a copy, since a printer edits the entry.
    hidden = {key: logs.pop(key) for key in keys if key in logs}
    on_log(*args, logs=logs, **kwargs)
    logs.update(hidden)
