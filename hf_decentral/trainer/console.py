"""Keep metrics off a Trainer's console, while its history, trackers and other callbacks still get them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from functools import partial

from transformers.trainer_callback import PrinterCallback, ProgressCallback
from transformers.utils.logging import disable_progress_bar

from hf_decentral.utils.launched import read_launch_info

_PRINTERS = (PrinterCallback, ProgressCallback)


def remove_printers_on_ssh_machine(callbacks: list[object]) -> None:
    """Remove the printing callbacks on an ``--ssh`` machine, since the first one shows the same."""
    if read_launch_info().attached:
        disable_progress_bar()  # Transformers also shows a bar while it saves.
        callbacks[:] = [callback for callback in callbacks if type(callback) not in _PRINTERS]


@contextmanager
def hide_from_console(callbacks: Iterable[object], keys: Collection[str]) -> Iterator[None]:
    """Make transformers' own printing callbacks leave out these keys of the log entries in this context."""
    printers = [
        callback for callback in callbacks if type(callback) in _PRINTERS and "on_log" not in vars(callback)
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
    # The printer gets the entry itself and not a copy, since later callbacks must see its edits.
    hidden = {key: logs.pop(key) for key in keys if key in logs}
    on_log(*args, logs=logs, **kwargs)
    logs.update(hidden)
