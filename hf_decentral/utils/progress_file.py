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

from hf_decentral.utils.files import write_atomically
from hf_decentral.utils.launched import OUTPUTS_VARIABLE

_SECONDS_BETWEEN_WRITES = 1.0
_WRITES_PER_ESTIMATE = 200


class ProgressFile:
    """The progress of one training. Only each machine's first worker writes it, at most once a second."""

    def __init__(self) -> None:
        outputs = os.environ.get(OUTPUTS_VARIABLE) if os.environ.get("LOCAL_RANK") == "0" else None
        self.path = Path(outputs).with_name("progress.json") if outputs else None
        # The steps and times of the recent writes give the estimate of the time left.
        self._recent_writes: deque[tuple[int, float]] = deque(maxlen=_WRITES_PER_ESTIMATE)
        self._unwritten_progress: tuple[int, int | None, float | None, float] | None = None
        self._is_write_scheduled = False
        self._lock = threading.Lock()
        if self.path:
            atexit.register(self._flush)

    def write(self, step: int, total_steps: int | None = None, loss: float | None = None) -> None:
        """Report a finished step. A thread writes it, so that a slow disk delays no step."""
        loss = float(loss) if isinstance(loss, int | float) and math.isfinite(loss) else None
        self._unwritten_progress = step, total_steps, loss, time.monotonic()
        if step == total_steps:
            self._flush()
        elif self.path and not self._is_write_scheduled:
            self._is_write_scheduled = True
            timer = threading.Timer(_SECONDS_BETWEEN_WRITES if self._recent_writes else 0, self._flush)
            timer.daemon = True
            timer.start()

    def _flush(self) -> None:
        with self._lock:
            latest = self._unwritten_progress
            self._unwritten_progress = None
            self._is_write_scheduled = False
            if not (self.path and latest):
                return
            step, total_steps, loss, now = latest
            writes = self._recent_writes
            if writes and step < writes[-1][0]:  # A smaller step means that a new training has begun.
                writes.clear()
            writes.append((step, now))
            first_step, first_time = writes[0]
            seconds_left = None
            if total_steps and step > first_step:
                seconds_left = (now - first_time) / (step - first_step) * (total_steps - step)
            progress = {"step": step, "total_steps": total_steps, "loss": loss, "seconds_left": seconds_left}
            # A full disk must not end the run here.
            with suppress(OSError), write_atomically(self.path) as temporary:
                temporary.write_text(json.dumps(progress))
