"""Workers that live and wait for different things: an error says what each waits for, and blames nobody."""

from __future__ import annotations

import os
import re
import signal

import pytest
import torch
from torch import nn

from hf_decentral.errors import PeerLost
from hf_decentral.sync.gossip import decentralize, gossip
from tests.processes import outcomes, run

pytestmark = pytest.mark.processes


def differ(worker: int, topology: str, what: str) -> str:
    """Worker 1 leaves out its last step, or freezes a layer alone, which all workers must agree on."""
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
    optimizer = decentralize(torch.optim.SGD(model.parameters(), lr=0.1), topology, comm_timeout=4)
    try:
        for step in range(5):
            if worker == 1 and step == 4:
                if what == "skips":
                    break
                model[0].requires_grad_(False)
            optimizer.zero_grad()
            model(torch.ones(2, 4)).sum().backward()
            optimizer.step()
        gossip(optimizer).distance()
    except PeerLost as lost:
        return str(lost)
    return ""


@pytest.mark.parametrize(("topology", "what"), [("ring", "freezes"), ("complete", "skips")])
def test_all_say_what_each_waits_for_and_one_says_what_to_do(topology: str, what: str) -> None:
    results = run(3, differ, topology, what)
    for text in results:
        assert re.match("Workers 0, 2 .* round 5; worker 1 .* collective", text)
        assert "did not answer" not in text and "raise the deadline" not in text
    assert sorted(len(text.splitlines()) for text in results) == [1, 1, 3]
    assert sum("take the same steps" in text for text in results) == 1


def killed_while_it_waits(worker: int) -> tuple[tuple[int, ...], str]:
    x = torch.nn.Parameter(torch.zeros(10))
    optimizer = decentralize(torch.optim.SGD([x], lr=0.1), "ring", comm_timeout=8)
    notes = gossip(optimizer).transport._notes
    post = notes.post_waiting_status

    def post_and_die(*status: object) -> None:
        post(*status)
        os.kill(os.getpid(), signal.SIGKILL)

    if worker == 1:
        notes.post_waiting_status = post_and_die
    try:
        for step in range(4):
            if worker == 0 and step == 2:
                with pytest.raises(RuntimeError):  # worker 1 never comes, so this ends with its death
                    torch.distributed.barrier()
            x.grad = torch.ones(10)
            optimizer.step()
        gossip(optimizer).distance()
    except PeerLost as lost:
        return lost.workers, str(lost)
    return (), ""


def test_the_note_of_a_worker_that_was_killed_is_not_taken_for_a_sign_of_life() -> None:
    first, second = outcomes(2, killed_while_it_waits)
    assert second.exit_code == -signal.SIGKILL
    lost, text = first.value
    assert lost == (1,)
    assert re.search("Worker 1 .* worker 0", text)
