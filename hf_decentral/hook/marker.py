"""Tell the processes of one worker apart, through a variable that they inherit."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

_MARKER_VARIABLE = "HF_DECENTRAL_RUNNING"


class WorkerMarker(NamedTuple):
    """What a worker tells the programs that it starts, or becomes by ``exec``, through the environment.

    Attributes:
        worker: identifies the rank and its launch.
        pid: the process that wrote the marker.
        first_pid: the process that the launcher started.
        options: the flags of ``hf_decentral.run``; None if the script runs as written.
        receipt: a file that a subprocess creates when it trains in place of the first process.
        holds_rank: whether the process is the one that trains, so that its subprocesses run unpatched.
    """

    worker: str
    pid: int
    first_pid: int
    options: dict[str, str] | None
    receipt: str
    holds_rank: bool = False

    @property
    def is_subprocess(self) -> bool:
        """Whether another script of this worker started the process."""
        return self.pid != self.first_pid


def _get_worker_id() -> str:
    return f"{os.environ.get('LOCAL_RANK', '0')}:{os.environ.get('TORCHELASTIC_ERROR_FILE', '')}"


def read_marker() -> WorkerMarker | None:
    """Return the marker in the environment; None if there is none, or if another worker wrote it."""
    with suppress(KeyError, ValueError, TypeError):
        marker = WorkerMarker(*json.loads(os.environ[_MARKER_VARIABLE]))
        if marker.worker == _get_worker_id():
            return marker
    return None


def mark_worker(options: Mapping[str, str] | None) -> WorkerMarker:
    """Record in the environment that this process runs a worker's script, and with which options."""
    receipt = os.path.join(os.environ.get("TMPDIR") or "/tmp", f"hf-decentral-{os.urandom(16).hex()}")
    marker = WorkerMarker(
        worker=_get_worker_id(),
        pid=os.getpid(),
        first_pid=os.getpid(),
        options=None if options is None else dict(options),
        receipt=os.path.abspath(receipt),
    )
    parent_marker = read_marker()
    if parent_marker is not None and parent_marker.options is not None:
        marker = marker._replace(first_pid=parent_marker.first_pid, receipt=parent_marker.receipt)
    os.environ[_MARKER_VARIABLE] = json.dumps(marker)
    return marker


def is_script_patched() -> bool:
    """Return whether this worker's script runs through ``hf_decentral.run``."""
    marker = read_marker()
    return marker is not None and marker.options is not None


def mark_as_training_process(holds_rank: bool) -> None:
    """Record whether this process is the one of its worker that trains."""
    marker = read_marker()
    if marker is None:
        return
    os.environ[_MARKER_VARIABLE] = json.dumps(marker._replace(holds_rank=holds_rank))
    if holds_rank and marker.is_subprocess:
        with suppress(OSError):
            Path(marker.receipt).touch(exist_ok=False)
