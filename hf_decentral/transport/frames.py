"""Exchange a short message of any length with every rank in half a round trip, or agree not to.

As in mailbox.py, each receive is posted one exchange ahead. Gloo lets a message be shorter than its buffer.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch._C._autograd import _enable_record_function
from torch._C._distributed_c10d import Work

from hf_decentral.transport.lost import is_connection_error

_HEADER = struct.Struct("<16sqq")  # the kind of call, its size, and the bytes that follow
_DECLINED = -1
_TAG = 0x68650000  # far from a script's own tags
_BYTES_TO_ALL = 1 << 17  # up to which latency matters more than a copy for each rank
_MAX_UNREAD = 256
_Receives = dict[int, tuple[Tensor, Work]]


class FrameExchange:
    """Sends one frame to each peer for each call. One thread uses it at a time.

    Any rank may decline a call, for reasons that only it knows, and all then use another way. Calls of
    different kinds close the exchange for good, since the ranks may no longer count calls alike.
    """

    def __init__(self, gloo: Any) -> None:
        self._gloo, self.rank, self.ranks = gloo, gloo.rank(), gloo.size()
        self.max_bytes, self._is_closed = _BYTES_TO_ALL // self.ranks, False
        self._posted: _Receives = {}
        # Kept after closing too: a message for a freed buffer would block its connection.
        self._unread: deque[tuple[bytes, _Receives, list[Work]]] = deque()

    def exchange(self, kind: str, size: int, payloads: Sequence[bytes] | None) -> list[bytes] | None:
        """Send each rank its payload and return theirs, or None if any declined or gave another ``size``.

        Without payloads, or with too long ones, decline the call and do not wait for the others.
        """
        if payloads is None or max(map(len, payloads)) > self.max_bytes:
            size, payloads = _DECLINED, [b""] * self.ranks
        if not self._is_closed:
            self._start(kind.encode(), size, payloads)
        frames = {}
        try:
            while not self._is_closed and len(self._unread) > (_MAX_UNREAD if size == _DECLINED else 0):
                frames = self._read_oldest()
        except BaseException:  # also Ctrl-C, after which a script may save; gloo's handles wait only once
            self.close()
            raise
        if self._is_closed or size == _DECLINED or any(other != size for other, _ in frames.values()):
            return None
        return [payloads[k] if k == self.rank else frames[k][1] for k in range(self.ranks)]

    def close(self) -> None:
        """Decline all further calls. The other ranks need not call this."""
        if not self._is_closed:
            self._start(b"close", _DECLINED, [b""] * self.ranks)
        self._is_closed = True

    def _start(self, kind: bytes, size: int, payloads: Sequence[bytes]) -> None:
        receives, sends = {}, []
        for peer in (k for k in range(self.ranks) if k != self.rank):
            frame = bytearray(_HEADER.pack(kind, size, len(payloads[peer])) + payloads[peer])
            _enable_record_function(False)  # a profiler's event must not outlive the profile
            try:
                receives[peer] = self._posted.get(peer) or self._post_receive(peer)
                self._posted[peer] = self._post_receive(peer)  # before the peer can finish and exit
                sends.append(self._gloo.send([torch.frombuffer(frame, dtype=torch.uint8)], peer, _TAG))
            except RuntimeError as error:
                self._is_closed = True
                if not is_connection_error(error):  # which the other way raises, if it needs that peer
                    raise
            finally:
                _enable_record_function(True)
        self._unread.append((kind, receives, sends))

    def _post_receive(self, peer: int) -> tuple[Tensor, Work]:
        buffer = torch.empty(_HEADER.size + self.max_bytes, dtype=torch.uint8, device="cpu")
        return buffer, self._gloo.recv([buffer], peer, _TAG)

    def _read_oldest(self) -> dict[int, tuple[int, bytes]]:
        (own_kind, receives, sends), frames, kinds = self._unread[0], {}, set()
        for peer, (buffer, work) in receives.items():
            work.wait()
            frame = buffer.numpy().data
            kind, size, length = _HEADER.unpack_from(frame)
            frames[peer] = size, bytes(frame[_HEADER.size :][:length])
            kinds.add(kind.rstrip(b"\0"))
        for work in sends:
            work.wait()
        self._unread.popleft()
        self._is_closed = kinds != {own_kind}
        return frames
