"""A process that ends does not wait for long, and a forked child not at all."""

from __future__ import annotations

import os
import re
import time

import pytest
import torch
import torch.distributed as dist

from hf_decentral import topology
from hf_decentral.errors import LaunchError, PeerLost
from hf_decentral.sync.transport import ProcessTransport, Send
from tests.processes import run

pytestmark = pytest.mark.processes


def in_a_hurry(worker: int) -> list[tuple[float, str]]:
    transport = ProcessTransport(deadline_seconds=60)
    store = dist.distributed_c10d._get_default_store()
    if worker == 1:  # it lives, and sends nothing
        store.wait(["given up"])
        return []
    round, result = next(iter(topology.build("ring", 2).rounds())), []
    request = Send(round, torch.ones(1, 10))
    waits = [
        transport.start(request, 1, 0).wait_for_transfer,
        transport.run_in_background(transport.start(request, 1, 1).wait_for_transfer),
    ]
    for wait in waits[::-1]:  # the first to time out breaks the connections
        transport.shorten_deadline(0.5)
        began = time.monotonic()
        try:
            wait()
        except PeerLost as lost:
            result.append((time.monotonic() - began, str(lost)))
    store.set("given up", "")
    return result


def test_a_shortened_deadline_ends_the_waits() -> None:
    result = run(2, in_a_hurry)[0]
    assert len(result) == 2
    for seconds, text in result:
        assert seconds < 10
        assert re.search("Worker 1 .* worker 0 .*round 1", text)


def forks(worker: int) -> tuple[list[str], float]:
    transport = ProcessTransport(deadline_seconds=60)
    request = Send(next(iter(topology.build("ring", 2).rounds())), torch.full((1, 10), float(worker)))
    pending, behind = transport.start(request, 1, 0), transport.run_in_background(lambda: None)
    behind()
    here, there = os.pipe()
    if not (child := os.fork()):
        for wait in (
            pending.wait_for_transfer,
            transport.run_in_background(lambda: None),
            lambda: transport.gather(0),
        ):
            try:
                wait()
            except LaunchError as error:
                os.write(there, f"{str(error).splitlines()[0]}\n".encode())
        transport.close(7)
        os._exit(0)
    os.close(there)
    with os.fdopen(here) as output:
        lines = output.read().splitlines()
    os.waitpid(child, 0)
    return lines, float(pending.result().mean())


def test_a_forked_child_waits_for_nothing_and_leaves_its_parent_alone() -> None:
    for lines, mean in run(2, forks, timeout=30):
        assert len(lines) == 3 and all("fork" in line for line in lines)
        assert mean == 0.5
