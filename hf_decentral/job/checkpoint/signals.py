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
from multiprocessing import forkserver
from typing import Any

import psutil
from torch.utils.data._utils import worker as loader_worker

from hf_decentral.utils.launched import FOLDER_VARIABLE

# SLURM jobs usually get SIGUSR1 as a notice before their time limit.
SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1)
# Signals within this time count as one, since a terminal and a wrapper may both deliver one Ctrl-C.
_DUPLICATE_SECONDS = 0.25
_FORK_SERVER_MODULE = "hf_decentral.job.checkpoint.fork_server"
_worker_loop = loader_worker._worker_loop


def is_save_on_signal_enabled() -> bool:
    """Return whether a stop signal saves a checkpoint; ``HF_DECENTRAL_SAVE_ON_SIGNAL=0`` turns that off."""
    return os.environ.get("HF_DECENTRAL_SAVE_ON_SIGNAL", "1").lower() not in ("0", "false", "no", "off")


def _has_default_handler(signum: int) -> bool:
    """Return whether a signal still has its default handler, and may be taken over."""
    if signum == signal.SIGINT and hasattr(sys, "ps1"):
        # In a notebook or a REPL, an interrupt must never end the process.
        return False
    return signal.getsignal(signum) in (signal.SIG_DFL, signal.default_int_handler)


class DeferredSignalHandler:
    """A signal handler that records the first stop signal in ``received``; a second Ctrl-C exits at once.

    Signals that the script handles or ignores are left to it, unless they are listed in ``override``.
    """

    # This tells gossip that it need not hold this handler back while it updates the weights.
    never_raises = True

    def __init__(self, override: Collection[int] = ()) -> None:
        self.received = 0
        self._pid = os.getpid()
        self._previous_handlers: dict[int, Any] = {}
        numbers = [
            number
            for number in SIGNALS
            if number in override or (is_save_on_signal_enabled() and _has_default_handler(number))
        ]
        if not numbers or threading.current_thread() is not threading.main_thread():
            return

        # Python runs no handler while the main thread waits in a collective, but it writes to this socket.
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        self._wakeup_writer.setblocking(False)
        self._previous_wakeup_fd = signal.set_wakeup_fd(self._wakeup_writer.fileno())
        # Another library, such as asyncio, has a wakeup file descriptor already, and keeps it.
        if self._previous_wakeup_fd != -1:
            signal.set_wakeup_fd(self._previous_wakeup_fd)
        self._previous_handlers = {
            number: signal.signal(number, self) or signal.SIG_DFL for number in numbers
        }
        self._thread = threading.Thread(target=self._listen_for_signals, name="signals", daemon=True)
        self._thread.start()
        os.register_at_fork(after_in_child=self.close)

    def __call__(self, number: int, frame: object) -> None:
        """Record signal ``number`` instead of exiting. Python calls this in the main thread."""
        # This handler is closed, but code that had replaced it has put it back. The default applies.
        if not self._previous_handlers:
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
            signal.raise_signal(number)
            return
        self.received = self.received or number
        if self._previous_wakeup_fd != -1:
            self._wakeup_writer.send(bytes([number]))

    def _is_installed_for(self, signum: int) -> bool:
        return signal.getsignal(signum) is self

    def _listen_for_signals(self) -> None:
        """Record signals from the wakeup socket, even while the main thread is blocked."""
        first_signal = 0
        first_signal_time = 0.0
        while number := self._wakeup_reader.recv(1)[0]:
            if not self._is_installed_for(number):
                continue
            if not first_signal:
                first_signal = number
                first_signal_time = time.monotonic()
                self.received = self.received or number
                text = f"{signal.Signals(number).name}: saving after this step; Ctrl-C now exits at once.\n"
                # The write may fail, since Ctrl-C also ends a `tee` that reads the output.
                with suppress(OSError):
                    # `hf-decentral launch` prints such a notice itself.
                    if FOLDER_VARIABLE not in os.environ:
                        os.write(2, text.encode())
            # A second Ctrl-C exits at once; torchrun passes it on as SIGTERM. Two SIGTERMs do not, since a
            # scheduler and a launcher may each send one.
            elif (
                signal.SIGINT in (first_signal, number)
                and time.monotonic() - first_signal_time > _DUPLICATE_SECONDS
            ):
                os._exit(128 + signal.SIGINT)

    def close(self) -> None:
        """Restore the previous signal handlers, unless the script has installed others since."""
        if not self._previous_handlers:
            return
        for number, handler in self._previous_handlers.items():
            if self._is_installed_for(number):
                signal.signal(number, handler)
        self._previous_handlers = {}
        wakeup = signal.set_wakeup_fd(-1)
        if wakeup != self._wakeup_writer.fileno():
            signal.set_wakeup_fd(wakeup)
        if os.getpid() == self._pid:
            self._wakeup_writer.send(b"\0")
            self._thread.join()
        self._wakeup_reader.close()
        self._wakeup_writer.close()


def shield_loader_workers_from_signals() -> None:
    """Make new DataLoader worker processes ignore stop signals, unless their parent sends them.

    Terminals, launchers and schedulers signal every process of a job. If a loader worker died of that, torch
    would raise in the training process before it could save.
    """
    if is_save_on_signal_enabled():
        loader_worker._worker_loop = _run_loader_worker_ignoring_signals
        preloaded = forkserver._forkserver._preload_modules  # type: ignore[attr-defined]
        if _FORK_SERVER_MODULE not in preloaded:
            preloaded.append(_FORK_SERVER_MODULE)


def _run_loader_worker_ignoring_signals(*args: Any, **kwargs: Any) -> None:
    """Run a data loader worker that ignores stop signals from all but its parent."""
    if hasattr(signal, "sigwaitinfo") and psutil.Process().num_threads() == 1:
        signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
        threading.Thread(target=_exit_on_parent_signal, daemon=True).start()
    else:
        # The sender cannot be identified here, so the loader worker at least leaves the process group.
        os.setpgid(0, 0)
    _worker_loop(*args, **kwargs)


def _exit_on_parent_signal() -> None:
    """Exit when the parent process sends a stop signal."""
    parent = multiprocessing.parent_process()
    while parent is not None and signal.sigwaitinfo(SIGNALS).si_pid != parent.pid:
        pass
    # torch's own handler also exits with status 0.
    os._exit(0)
