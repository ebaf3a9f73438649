"""Emulate latency and packet loss without netem: two tap devices, and a thread that relays their frames."""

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
_TUNSETIFF = 0x400454CA
_TUNSETOFFLOAD = 0x400454D0
_TAP_FLAGS = 0x0002 | 0x1000 | 0x4000  # IFF_TAP, IFF_NO_PI, IFF_VNET_HDR
_CHECKSUMS = 0x01  # TUN_F_CSUM
_OFFLOADS = _CHECKSUMS | 0x02  # TUN_F_TSO4
_FRAME_BYTES = 70_000
_BATCH_FRAMES = 256
_IDLE_SECONDS = 0.1
_TICK_SHARE = 0.04  # of the delay, between batches of frames; to wake up for each would take a whole core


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
        thread = threading.Thread(target=_relay, args=(near, far, delay_seconds, loss, stop), daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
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


def _relay(near: int, far: int, delay_seconds: float, loss: float, stop: threading.Event) -> None:
    delayed: deque[tuple[float, bytes]] = deque()  # with the time at which each is due
    draw = random.Random()
    while not stop.is_set():
        timeout = max(0.0, delayed[0][0] - time.monotonic()) if delayed else _IDLE_SECONDS
        ready = select.select([near, far], [], [], timeout)[0]
        now = time.monotonic()
        if near in ready:
            delayed.extend((now + delay_seconds, x) for x in _read_frames(near) if draw.random() >= loss)
        with suppress(OSError):  # one end is not up yet
            if far in ready:
                for frame in _read_frames(far):
                    os.write(near, frame)
            while delayed and delayed[0][0] <= now:
                os.write(far, delayed.popleft()[1])
        time.sleep(delay_seconds * _TICK_SHARE)


def _read_frames(device: int) -> Iterator[bytes]:
    with suppress(BlockingIOError):
        for _ in range(_BATCH_FRAMES):
            yield os.read(device, _FRAME_BYTES)
