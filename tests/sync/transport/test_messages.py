"""Values cross processes unchanged, without pickle."""

import json
import math
import pickle
import signal
import sys
from argparse import Namespace
from collections import Counter, OrderedDict, deque, namedtuple
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist

from hf_decentral.errors import MismatchError
from hf_decentral.sync.transport import ProcessTransport
from hf_decentral.sync.transport.messages import decode, encode, gather
from tests.processes import run

Point = namedtuple("Point", "x y")


@dataclass(frozen=True, slots=True)
class Record:
    point: Point
    dtype: torch.dtype


VALUES = [
    None, True, 2**80, -0.0, math.nan, -math.inf, 1 - 2j, "ü\udc80", b"\0\xff", bytearray(b"a"),
    {1, 2}, frozenset({(1, 2)}), {1: "a", "1": "b", (2, None): {}}, {"tuple": [1]}, OrderedDict(b=1, a=2),
    Counter("aab"), deque([1], 3), range(1, 9, 2), Path("a/b"), Fraction(1, 3), Decimal("0.10"),
    date(2020, 1, 2), datetime(2020, 1, 2, 3), timedelta(1, 2, 3), Namespace(a=(1,)), signal.SIGTERM,
    Record(Point(1, 2), torch.bfloat16), torch.Size([2]), torch.device("cuda", 1),
    (), [(1, [2])], np.float64(0.1), np.bool_(1),
    np.arange(6).reshape(2, 3).T, np.array(["a", "bc"]), np.array([None, 1]), np.zeros((0, 2)),
    torch.tensor(True), torch.zeros(0, 3), torch.arange(6).view(2, 3).T, [torch.ones(2).bfloat16()] * 2,
    torch.tensor([1j], dtype=torch.complex128).conj(), torch.tensor(math.nan).expand(2),
]  # fmt: skip


def test_values_keep_their_type_and_content():
    for value in VALUES:
        received = decode(encode(value))
        assert (type(received), repr(received)) == (type(value), repr(value))


def message(content):
    text = json.dumps(content).encode()
    return len(text).to_bytes(8, "little") + text


def test_malformed_messages_are_refused():
    tensor = encode(torch.ones(2))
    for bad in (
        b"",
        pickle.dumps([1, 2, 3]),
        encode(123)[:-1],
        tensor[:-1],
        tensor.replace(b"[2]", b"[3]", 1),
        message({"unknown": 1}),
        message({"tuple": {"range": [0, 9, 1]}}),
        message({"record": ["builtins", "print", []]}),
        message({"record": ["threading", "Thread", []]}),
        message({"record": [__name__, "Point", [1]]}),
        message({"record": ["this", "s", []]}),
    ):
        with pytest.raises(MismatchError, match="host 2"):
            decode(bad, "host 2")
    assert "this" not in sys.modules


def _gathers(rank):
    assert repr(gather(VALUES if rank else None)) == repr([None, VALUES, VALUES])
    with torch.inference_mode():
        for size in range(234, 240):  # around the size that needs a second collective
            assert gather("x" * (size + rank)) == ["x" * (size + other) for other in range(3)]
    with pytest.raises(MismatchError, match="worker 1: .*function"):
        gather([message] if rank == 1 else 0)
    with (
        patch("hf_decentral.sync.transport.messages.MAX_BYTES", 1500),
        pytest.raises(MismatchError, match=r"\(worker 2: 2010 bytes\)"),
    ):
        gather("x" * 1000 * rank)
    transport = ProcessTransport()
    with pytest.raises(MismatchError, match="worker 1: .*function"):  # nobody is lost
        transport.gather([message] if rank == 1 else 0)
    assert transport.gather(rank) == [0, 1, 2]
    pair = dist.new_group([0, 2])
    assert rank == 1 or gather(rank, pair) == [0, 2]
    dist.barrier()


@pytest.mark.processes
def test_gather_returns_all_values_or_fails_on_every_rank():
    run(3, _gathers)
