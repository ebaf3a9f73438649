"""Let one process read tensors of its node's other processes, whatever those are doing.

A collective cannot do that, since they may be waiting in another one or may have ended. So each process has a
thread that writes its tensors to a file in memory, once: when another process asks, or before they are freed.
The files and pipes have no names, so a killed job leaves nothing behind. They are opened through ``/proc``.
"""

from __future__ import annotations

import os
import select
import sys
import threading
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, nullcontext, suppress
from io import FileIO
from typing import Any

import torch

from hf_decentral.sync.transport.background import use_idle_stream
from hf_decentral.sync.transport.nodes import Node
from hf_decentral.utils.memory_file import HAS_MEMORY_FILES, create_memory_file

_EXIT_SECONDS = 60.0  # a failed GPU may never deliver its tensors


class _Writer(threading.Thread):
    """Writes ``value`` to ``content`` when a byte arrives in ``requests``, and then replies with one."""

    def __init__(self) -> None:
        super().__init__(name="hf_decentral moments", daemon=True)
        self.value: object = None
        self.computed: Any = None  # a CUDA event and its device
        self.pid = os.getpid()
        self.content = FileIO(create_memory_file("hf_decentral moments"), "w")
        self._requested, self.requests = map(FileIO, os.pipe(), "rw")
        self.replies, self._reply = map(FileIO, os.pipe(), "rw")

    def run(self) -> None:
        with self.content, self._requested, self._reply:
            self._requested.read(1)
            try:
                if self.value is not None:
                    with self._use_idle_stream(), open(self.content.fileno(), "wb", closefd=False) as file:
                        torch.save(self.value, file)
            finally:
                self._reply.write(b"1")

    def _use_idle_stream(self) -> Any:
        """Return a context whose copies do not queue behind a collective that waits for the reader."""
        if self.computed is None:
            return nullcontext()
        event, device = self.computed
        torch.cuda.set_device(device)
        event.synchronize()
        return use_idle_stream(device)

    def finish(self) -> None:
        """Leave the value for the processes that are still running, unless the script has failed."""
        if os.getpid() != self.pid:  # a loader's forked worker
            return
        if hasattr(sys, "last_value"):
            self.value = None
        with self.requests, self.replies, suppress(BrokenPipeError):
            self.requests.write(b"1")
            if threading.current_thread() is not self:  # garbage is collected on any thread
                self.join(_EXIT_SECONDS)


class PeerMemory:
    """Offers one value of each process of a node to all of them. Creating it is collective in the node.

    Attributes:
        is_connected: whether all processes could open each other's files.
    """

    def __init__(self, node: Node) -> None:
        writer = self._writer = _Writer()
        writer.start()
        self._files = ExitStack()
        self._files.callback(writer.finish)
        weakref.finalize(self, self._files.close)
        paths = [
            f"/proc/{writer.pid}/fd/{f.fileno()}" for f in (writer.requests, writer.replies, writer.content)
        ]
        offered = node.gather((paths, os.fstat(writer.content.fileno()).st_ino))
        self._peers: list[list[FileIO]] = []
        with suppress(OSError):
            for paths, inode in offered:
                if os.stat(paths[-1]).st_ino == inode:  # in another container, the id is another process's
                    files = map(FileIO, paths, ("r+", "r", "r"))
                    self._peers.append(list(map(self._files.enter_context, files)))
        self.is_connected = all(node.gather(len(self._peers) == len(offered)))

    def offer(self, value: object, device: torch.device) -> None:
        """Replace this process's value, whose tensors ``device`` may still be computing."""
        self._writer.value = value
        if device.type == "cuda":
            self._writer.computed = torch.cuda.current_stream(device).record_event(), device

    def read(self) -> Iterator[Any]:
        """Yield each process's value on the CPU, as it was at the node's first read; None if it is lost."""
        for requests, _, _ in self._peers:
            requests.write(b"1")
        for _, replies, content in self._peers:
            waiting = select.poll()  # leaves the byte for other readers, and also ends if the writer dies
            waiting.register(replies, select.POLLIN)
            waiting.poll()
            path = f"/proc/self/fd/{content.fileno()}"
            yield torch.load(path, "cpu", weights_only=True, mmap=True) if os.path.getsize(path) else None

    def close(self) -> None:
        """End the thread and free the files, once no process will read them."""
        self._writer.value = None
        self._files.close()


def open_peer_memory(node: Node) -> PeerMemory | None:
    """Return a node's connected memory, or None where the system has none. Collective in the node."""
    memory = PeerMemory(node) if HAS_MEMORY_FILES else None
    return memory if memory and memory.is_connected else None
