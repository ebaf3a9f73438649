"""Emulate latency and packet loss without netem: two tap devices, and threads that relay their frames."""

from __future__ import annotations

import os
import random
import select
import struct
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from hf_decentral.errors import LaunchError

# From linux/if_tun.h. With offloads a frame holds up to 64 KiB, so that Python keeps up.
_TUNSETIFF, _TUNSETOFFLOAD = 0x400454CA, 0x400454D0
_TAP_FLAGS = 0x0002 | 0x1000 | 0x4000  # IFF_TAP, IFF_NO_PI, IFF_VNET_HDR
_CHECKSUMS = 0x01  # TUN_F_CSUM
_OFFLOADS = _CHECKSUMS | 0x02  # TUN_F_TSO4
_FRAME_BYTES, _BATCH_FRAMES, _IDLE_SECONDS = 70_000, 256, 0.1
_TICK_SECONDS = 0.0005  # between batches of single packets; to wake up for each would take a whole core


@contextmanager
def emulate_link_latency(
    source_device: str, target_device: str, delay_seconds: float, loss: float = 0.0
) -> Iterator[None]:
    """Create two linked network devices for a ``with`` block; frames from ``source_device`` to
    ``target_device`` are delayed by ``delay_seconds``, and each is dropped with probability ``loss``.
    """
    stop = threading.Event()
    with (
        _open_tap_device(source_device, _CHECKSUMS if loss else _OFFLOADS) as near,  # a loss is one packet
        _open_tap_device(target_device, _OFFLOADS) as far,
    ):
        threads = [
            threading.Thread(target=_forward_packets_with_delay, args=(*direction, stop), daemon=True)
            for direction in ((near, far, delay_seconds, loss), (far, near, 0.0, 0.0))
        ]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            stop.set()
            for thread in threads:
                thread.join()


@contextmanager
def _open_tap_device(name: str, offloads: int) -> Iterator[int]:
    import fcntl  # POSIX only, and every command imports this module

    with ExitStack() as stack:
        try:
            file = stack.enter_context(open("/dev/net/tun", "r+b", buffering=0))
            fcntl.ioctl(file, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TAP_FLAGS))
            fcntl.ioctl(file, _TUNSETOFFLOAD, offloads)
        except OSError as error:
            raise LaunchError(
                f"--latency or packet loss was given, and this kernel offers no tap devices ({error})",
                "they are needed to drop frames, and without netem to delay them",
                "run `modprobe sch_netem`, give the container /dev/net/tun, or leave --latency out",
            ) from error
        os.set_blocking(file.fileno(), False)
        yield file.fileno()


def _forward_packets_with_delay(
    source: int, target: int, delay_seconds: float, loss: float, stop: threading.Event
) -> None:
    frames: deque[tuple[float, bytes]] = deque()  # with the time at which each is due
    draw = random.Random()
    while not stop.is_set():
        timeout = max(0.0, frames[0][0] - time.monotonic()) if frames else _IDLE_SECONDS
        if select.select([source], [], [], timeout)[0]:
            with suppress(BlockingIOError):
                for _ in range(_BATCH_FRAMES):
                    frame = os.read(source, _FRAME_BYTES)
                    if draw.random() >= loss:
                        frames.append((time.monotonic() + delay_seconds, frame))
        while frames and frames[0][0] <= time.monotonic():
            with suppress(OSError):  # the other end is not up yet
                os.write(target, frames.popleft()[1])
        if loss:
            time.sleep(_TICK_SECONDS)
