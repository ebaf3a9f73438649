"""Give a folder one writer. The system releases these locks when their process ends, however it ends."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from hf_decentral.errors import LaunchError, not_writable_error
from hf_decentral.utils.log import warn_once

LOCK = ".lock"


@contextmanager
def lock_folder(folder: Path, wait: bool = False) -> Iterator[None]:
    """Create a folder if needed, and hold its lock.

    Raises:
        LaunchError: another process holds the lock, and ``wait`` is False.
    """
    from filelock import FileLock, Timeout  # every command imports this module, and few need a lock

    try:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / LOCK).touch()
    except OSError as error:
        raise not_writable_error(folder, str(error)) from error
    # A soft lock would outlive a killed job.
    lock = FileLock(folder / LOCK, blocking=wait, fallback_to_soft=False)
    try:
        lock.acquire()
    except Timeout:
        raise LaunchError(
            f"another job is training into {str(folder)!r}",
            "a run's folder has one writer",
            "wait for that job, or give this one other --variants, --seed or --output-dir",
        ) from None
    except OSError as error:  # as on Lustre without its flock option
        warn_once(f"This file system has no locks ({error.strerror}), so never start a run twice.")
    try:
        yield
    finally:
        lock.release()
