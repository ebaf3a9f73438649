"""The parent of one worker: ``python -I -S guard.py FOLDER COMMAND...``.

It relays the worker's output, also to the log, and communicates with the launcher through files in FOLDER:

- it writes the worker's exit status and last output to ``LOCAL_RANK.json``;
- it sends the worker the signal whose number appears in ``signal``, once;
- it kills its process group when the launcher's lock on FOLDER is gone, even if the launcher was killed.
  Before that, one guard starts the command in ``successor``, if any, and waits for a line from it.

It imports only the standard library, and starts in milliseconds.
"""

from __future__ import annotations

import fcntl
import json
import os
import select
import shutil
import signal
import subprocess
import sys
import termios
import threading
import time
import tty
from contextlib import suppress

SIGNAL_FILE = "signal"
SUCCESSOR_FILE = "successor"
LOG_VARIABLE = "HF_DECENTRAL_LOG"
RUN_LOCK_VARIABLE = "HF_DECENTRAL_RUN_LOCK"
_TAIL_BYTES = 16_384
_POLL_SECONDS = 0.1


def append_to_log(data: bytes) -> None:
    """Append to the launch's log, if it has one. A full disk must not end the run."""
    with suppress(KeyError, OSError), open(os.environ[LOG_VARIABLE], "ab") as log:
        log.write(data)


class _OutputRelay:
    """Copies the worker's output to one of this process's streams, and keeps the last bytes in ``tail``."""

    def __init__(self, stream: int) -> None:
        self.tail = b""
        self._stream = stream
        self._busy = threading.Lock()
        if os.isatty(stream):  # progress bars and colours need a terminal
            self._reader, self.writer = os.openpty()
            tty.setraw(self.writer)
            fcntl.ioctl(self.writer, termios.TIOCSWINSZ, fcntl.ioctl(stream, termios.TIOCGWINSZ, bytes(8)))
        else:
            self._reader, self.writer = os.pipe()
        threading.Thread(target=self._forward_output, daemon=True).start()

    def wait_until_forwarded(self) -> None:
        """Wait briefly until the worker's output so far has been forwarded. Its children may keep writing."""
        for _ in range(20):
            time.sleep(_POLL_SECONDS / 5)
            with self._busy:
                if not select.select([self._reader], [], [], 0)[0]:
                    return

    def _forward_output(self) -> None:
        while select.select([self._reader], [], []):
            with self._busy:
                data = os.read(self._reader, 1 << 16)
                self.tail = (self.tail + data)[-_TAIL_BYTES:]
                append_to_log(data)
                with suppress(OSError):  # Ctrl-C also ends a `tee`, and the worker still has to save
                    while data:
                        data = data[os.write(self._stream, data) :]


def _kill_group_when_launcher_exits(folder: str) -> None:
    """Wait until the launcher has exited, which releases its lock on ``folder``; then kill this process
    group.
    """
    with suppress(OSError):
        fcntl.flock(os.open(folder, os.O_RDONLY), fcntl.LOCK_EX)
        with open(os.path.join(folder, SUCCESSOR_FILE)) as file:
            successor = subprocess.Popen(json.load(file), stdout=subprocess.PIPE, start_new_session=True)
        next(iter(successor.stdout or ()), None)
    shutil.rmtree(folder, ignore_errors=True)
    os.killpg(0, signal.SIGKILL)


def _forward_signal_from_file(folder: str) -> None:
    path = os.path.join(folder, SIGNAL_FILE)
    while not os.path.exists(path):
        time.sleep(_POLL_SECONDS)
    with open(path) as file:
        os.killpg(0, int(file.read()))


def write_atomically(path: str, text: str) -> None:
    """Write a file so that readers see either all of it or no file."""
    with open(f"{path}.part", "w") as file:
        file.write(text)
    os.rename(f"{path}.part", path)


def main(folder: str, *command: str) -> None:
    """Run ``command`` as a worker, and write its exit status and last output to a JSON file in ``folder``.

    This wrapper process then stays alive until the launcher kills it or exits.
    """
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1):
        signal.signal(number, lambda *_: None)  # unlike SIG_IGN, the worker does not inherit this
    with suppress(KeyError, OSError):  # the run counts as active while a worker may still save
        fcntl.flock(os.open(os.environ[RUN_LOCK_VARIABLE], os.O_RDONLY), fcntl.LOCK_SH)
    errors = _OutputRelay(2)
    # One relay keeps the order of the lines.
    output = errors if os.path.sameopenfile(1, 2) else _OutputRelay(1)
    worker = subprocess.Popen(command, stdout=output.writer, stderr=errors.writer)
    threading.Thread(target=_kill_group_when_launcher_exits, args=(folder,)).start()
    threading.Thread(target=_forward_signal_from_file, args=(folder,), daemon=True).start()
    status = worker.wait()
    errors.wait_until_forwarded()
    output.wait_until_forwarded()
    report = {"status": status, "output": errors.tail.decode(errors="replace")}
    write_atomically(os.path.join(folder, f"{os.environ['LOCAL_RANK']}.json"), json.dumps(report))


if __name__ == "__main__":
    main(*sys.argv[1:])
