"""Write a run's step and loss into its record, where ``hf-decentral status`` reads them."""

from __future__ import annotations

import atexit
import json
import math
import os
import threading
import time
from collections import deque
from contextlib import suppress
from pathlib import Path

from hf_decentral.utils.launched import OUTPUTS_VARIABLE

_PAUSE_SECONDS = 1.0
_TIMED_WRITES = 200


class ProgressFile:
    """The progress of one training. Only each machine's first worker writes it, at most once a second."""

    def __init__(self) -> None:
        outputs = os.environ.get(OUTPUTS_VARIABLE) if os.environ.get("LOCAL_RANK") == "0" else None
        self._path = Path(outputs).with_name("progress.json") if outputs else None
        self._writes: deque[tuple[int, float]] = deque(maxlen=_TIMED_WRITES)  # their steps and times
        self._latest: tuple[int, int | None, float | None, float] | None = None
        self._is_due = False
        self._lock = threading.Lock()
        if self._path:
            atexit.register(self._flush)

    def write(self, step: int, total_steps: int | None = None, loss: float | None = None) -> None:
        """Report a finished step. A thread writes it, so that a slow disk delays no step."""
        loss = float(loss) if isinstance(loss, int | float) and math.isfinite(loss) else None
        self._latest = step, total_steps, loss, time.monotonic()
        if step == total_steps:
            self._flush()
        elif self._path and not self._is_due:
            self._is_due = True
            timer = threading.Timer(_PAUSE_SECONDS if self._writes else 0, self._flush)
            timer.daemon = True
            timer.start()

    def _flush(self) -> None:
        with self._lock:
            latest = self._latest
            self._latest = None
            self._is_due = False
            if not (self._path and latest):
                return
            (step, total_steps, loss, now) = latest
            writes = self._writes
            if writes and step < writes[-1][0]:  # another training has begun
                writes.clear()
            writes.append((step, now))
            (first_step, first_time) = writes[0]
            seconds_left = None
            if total_steps and step > first_step:
                seconds_left = (now - first_time) / (step - first_step) * (total_steps - step)
            progress = {"step": step, "total_steps": total_steps, "loss": loss, "seconds_left": seconds_left}
            part = self._path.with_suffix(f".{os.getpid()}")
            with suppress(OSError):  # a full disk must not end the run here
                part.write_text(json.dumps(progress))
                part.replace(self._path)
