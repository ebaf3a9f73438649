"""Show the progress of weights and checkpoints that are sent outside the steps, and count them."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass

from hf_decentral.utils.log import PREFIX, format_seconds, format_with_unit, print_status

_FIRST_LINE_SECONDS = 3.0
_LINE_SECONDS = 10.0


@dataclass
class TransferTotals:
    """The size and duration of the transfers in which this process took part since its last report."""

    nbytes: int = 0
    seconds: float = 0.0


transfer_totals = TransferTotals()


class TransferProgress:
    """A context that prints a transfer's progress if it lasts a few seconds, and counts it for the report.

    Args:
        action: the start of each line, such as "sending checkpoint-9 to gamma".
        total_bytes: the size of the transfer; the attribute may be set later.
        shown: whether this process prints.
    """

    def __init__(self, action: str, total_bytes: int, shown: bool = True) -> None:
        self.total_bytes = total_bytes
        self._action = action
        self._shown = shown
        self._done_bytes = 0
        self._has_printed = False
        self._began = self._advanced = time.monotonic()
        self._ended = threading.Event()
        # A thread, since on a slow link a single message can block the caller for long.
        self._printer = threading.Thread(target=self._print_until_end, name="transfer progress", daemon=True)

    def __enter__(self) -> TransferProgress:
        if self._shown:
            self._printer.start()
        return self

    def advance(self, nbytes: int) -> None:
        """Record that ``nbytes`` more have been transferred."""
        self._advanced = time.monotonic()
        self._done_bytes += nbytes

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        self._ended.set()
        if self._shown:
            self._printer.join()
        seconds = time.monotonic() - self._began
        transfer_totals.nbytes += self._done_bytes
        transfer_totals.seconds += seconds
        if self._has_printed and error is None:
            self._print(f"{format_with_unit(self._done_bytes, 'B')} done in {format_seconds(seconds)}")

    def _print_until_end(self) -> None:
        while not self._ended.wait(_LINE_SECONDS if self._has_printed else _FIRST_LINE_SECONDS):
            text = format_with_unit(self.total_bytes, "B")
            if done := self._done_bytes:
                left = (self._advanced - self._began) * max(0, self.total_bytes - done) / done
                text = f"{format_with_unit(done, 'B')} of {text}, about {left:.0f} s left"
            self._print(text)

    def _print(self, text: str) -> None:
        self._has_printed = True
        print_status(f"{PREFIX} {self._action}: {text}.")
