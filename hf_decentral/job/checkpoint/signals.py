"""Defer stop signals until a checkpoint can be saved, in a worker and in its data loader processes."""

from __future__ import annotations

import multiprocessing
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Collection
from contextlib import suppress
from typing import Any

import psutil
from torch.utils.data._utils import worker as loader_worker

from hf_decentral.utils.launched import FOLDER_VARIABLE

SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1)  # the last is SLURM's usual notice
_DUPLICATE_SECONDS = 0.25  # a terminal and a wrapper process may both deliver one Ctrl-C
_worker_loop = loader_worker._worker_loop


def is_save_on_signal_enabled() -> bool:
    """Return whether a stop signal saves a checkpoint; ``HF_DECENTRAL_SAVE_ON_SIGNAL=0`` turns that off."""
    return os.environ.get("HF_DECENTRAL_SAVE_ON_SIGNAL", "1").lower() not in ("0", "false", "no", "off")


def _has_default_handler(signum: int) -> bool:
    """Return whether a signal still has its default handler, and may be taken over."""
    if signum == signal.SIGINT and hasattr(sys, "ps1"):
        return False  # in a notebook or a REPL, an interrupt must never end the process
    return signal.getsignal(signum) in (signal.SIG_DFL, signal.default_int_handler)


class DeferredSignalHandler:
    """A signal handler that records the first stop signal in ``received``; a second Ctrl-C exits at once.

    Signals that the script handles or ignores are left to it, unless they are listed in ``override``.
    """

    never_raises = True  # read by engine.bucket.uninterrupted

    def __init__(self, override: Collection[int] = ()) -> None:
        self.received = 0
        self._pid = os.getpid()
        self._previous: dict[int, Any] = {}
        numbers = [
            number
            for number in SIGNALS
            if number in override or (is_save_on_signal_enabled() and _has_default_handler(number))
        ]
        if not numbers or threading.current_thread() is not threading.main_thread():
            return
        # Python runs no handler while the main thread waits in a collective, but it writes to this socket.
        self._reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        self._other_wakeup = signal.set_wakeup_fd(self._writer.fileno())
        if self._other_wakeup != -1:  # asyncio's
            signal.set_wakeup_fd(self._other_wakeup)
        self._previous = {number: signal.signal(number, self) or signal.SIG_DFL for number in numbers}
        self._thread = threading.Thread(target=self._listen_for_signals, name="signals", daemon=True)
        self._thread.start()
        os.register_at_fork(after_in_child=self.close)

    def __call__(self, number: int, frame: object) -> None:
        """Record signal ``number`` instead of exiting. Python calls this in the main thread."""
        if not self._previous:  # closed, and reinstalled by code that had replaced this handler
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
            signal.raise_signal(number)
            return
        self.received = self.received or number
        if self._other_wakeup != -1:
            self._writer.send(bytes([number]))

    def _is_installed_for(self, signum: int) -> bool:
        return signal.getsignal(signum) is self

    def _listen_for_signals(self) -> None:
        """Record signals from the wakeup socket, even while the main thread is blocked."""
        first = 0
        since = 0.0
        while number := self._reader.recv(1)[0]:
            if not self._is_installed_for(number):
                continue
            if not first:
                first = number
                since = time.monotonic()
                self.received = self.received or number
                text = f"{signal.Signals(number).name}: saving after this step; Ctrl-C now exits at once.\n"
                with suppress(OSError):  # Ctrl-C also ends a `tee` that reads this
                    if FOLDER_VARIABLE not in os.environ:  # our launcher says what a signal does
                        os.write(2, text.encode())
            # torchrun passes a second Ctrl-C on as SIGTERM. Two SIGTERMs are a scheduler's and a launcher's.
            elif signal.SIGINT in (first, number) and time.monotonic() - since > _DUPLICATE_SECONDS:
                os._exit(128 + signal.SIGINT)

    def close(self) -> None:
        """Restore the previous signal handlers, unless the script has installed others since."""
        if not self._previous:
            return
        for number, handler in self._previous.items():
            if self._is_installed_for(number):
                signal.signal(number, handler)
        self._previous = {}
        if (wakeup := signal.set_wakeup_fd(-1)) != self._writer.fileno():
            signal.set_wakeup_fd(wakeup)
        if os.getpid() == self._pid:
            self._writer.send(b"\0")
            self._thread.join()
        self._reader.close()
        self._writer.close()


def shield_loader_workers_from_signals() -> None:
    """Make new DataLoader worker processes ignore stop signals, unless their parent sends them.

    Terminals, launchers and schedulers signal every process of a job. If a loader worker died of that, torch
    would raise in the training process before it could save.
    """
    if is_save_on_signal_enabled():
        loader_worker._worker_loop = _run_loader_worker_ignoring_signals


def _run_loader_worker_ignoring_signals(*args: Any, **kwargs: Any) -> None:
    """Run a data loader worker that ignores stop signals from all but its parent."""
    if hasattr(signal, "sigwaitinfo") and psutil.Process().num_threads() == 1:
        signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
        threading.Thread(target=_exit_on_parent_signal, daemon=True).start()
    else:  # the sender cannot be identified, so at least avoid signals to the process group
        os.setpgid(0, 0)
    _worker_loop(*args, **kwargs)


def _exit_on_parent_signal() -> None:
    """Exit when the parent process sends a stop signal."""
    parent = multiprocessing.parent_process()
    while parent is not None and signal.sigwaitinfo(SIGNALS).si_pid != parent.pid:
        pass
    os._exit(0)  # as torch's own handler does
