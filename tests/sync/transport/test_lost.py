"""A worker that dies, ends early or is too slow: the others say which one it was."""

from __future__ import annotations

import os
import re
import signal
import time

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh

from hf_decentral.errors import PeerLost
from hf_decentral.sync.gossip import decentralize, gossip
from hf_decentral.sync.transport import ProcessTransport
from hf_decentral.sync.transport.exchange import DeadlineWaiter
from hf_decentral.sync.transport.lost import WorkerStatusStore
from tests.processes import outcomes, run
from tests.sync.launches import run_among, shared_transport

pytestmark = pytest.mark.processes


def train(worker: int, topology: str, odd_one: int, what: str) -> tuple[tuple[int, ...], str, float]:
    x = torch.nn.Parameter(torch.zeros(1000))
    optimizer = decentralize(torch.optim.SGD([x], lr=0.1), topology, comm_timeout=20 if what != "slow" else 2)
    store = torch.distributed.distributed_c10d._get_default_store()
    began = time.monotonic()
    try:
        for step in range(50):
            if worker == odd_one and step == 5:
                if what == "kill":
                    os.kill(os.getpid(), signal.SIGKILL)
                if what == "end":
                    break
                store.wait(["ended 0", "ended 2", "ended 3"])  # until all others have given up
            x.grad = torch.ones(1000)
            optimizer.step()
    except PeerLost as lost:
        store.set(f"ended {worker}", "")
        return lost.workers, str(lost), time.monotonic() - began
    return (), "", 0.0


def test_a_killed_worker_is_named_by_all_others() -> None:
    for topology in ("ring", "complete"):
        result = outcomes(5, train, topology, 3, "kill")
        assert result[3].exit_code == -signal.SIGKILL
        for rank in (0, 1, 2, 4):
            lost, text, seconds = result[rank].value
            assert seconds < 20
            if topology == "ring":  # in a collective it is not known who of the others is missing
                assert lost == (3,), text
            assert 3 in lost, text
            assert f"worker {rank} in round" in text
        # One of them says what to do, and the others say which one.
        assert sum("resume all workers" in result[rank].value[1] for rank in (0, 1, 2, 4)) == 1
        assert sum("says what to do" in result[rank].value[1] for rank in (0, 1, 2, 4)) == 3


def test_a_worker_that_ends_early_is_told_from_one_that_died() -> None:
    results = run(4, train, "one_peer_exponential", 2, "end")
    assert results[2] == ((), "", 0.0)
    messages = [text for _, text, _ in results if text]
    assert messages
    assert all(re.search("Worker 2 .* 5 steps", text) for text in messages)
    assert sum("drop_last" in text for text in messages) == 1


def test_a_slow_worker_is_named_when_the_deadline_has_passed() -> None:
    result = outcomes(4, train, "ring", 1, "slow")
    lost, _, seconds = result[0].value
    assert lost == (1,)
    assert sum("--comm_timeout" in outcome.value[1] for outcome in result) == 1
    assert seconds < 20  # its own deadline, not the default group's


def lose_a_shard(rank: int) -> str:
    mesh = init_device_mesh("cpu", (1, 2), mesh_dim_names=("replicate", "shard"))
    wire = ProcessTransport(20, mesh["replicate"])
    if rank:
        os.kill(os.getpid(), signal.SIGKILL)
    with pytest.raises(PeerLost) as lost:
        wire.gather_in_shard_group(None)
    return str(lost.value)


def test_a_process_that_shares_the_model_is_not_taken_for_the_worker_itself() -> None:
    assert "process of worker 0" in outcomes(2, lose_a_shard)[0].value


def many_rounds(worker: int, topology: str, transport: ProcessTransport) -> float:
    x = torch.nn.Parameter(torch.full((64,), float(worker)))
    optimizer = decentralize(torch.optim.SGD([x], lr=0.0), topology, transport=transport)
    with torch.no_grad():
        x.fill_(worker)
    for _ in range(47 if topology == "ring" else 19):  # a ring mixes slowest
        x.grad = torch.zeros(64)
        optimizer.step()
    gossip(optimizer).apply_pending_exchange()
    gossip(optimizer).stop_gossip_and_forbid_steps()
    return float(x.detach().sub(3.0).abs().max())


def on_each_topology(worker: int) -> dict[str, float]:
    topologies = ("ring", "aer", "one_peer_exponential", "base_graph", "complete")
    with shared_transport() as transport:
        return {topology: many_rounds(worker, topology, transport) for topology in topologies}


def test_many_rounds_with_an_odd_and_prime_number_of_workers() -> None:
    for distances in run(7, on_each_topology):
        assert max(distances.values()) < 1e-4, distances


def half(worker: int, dtype: torch.dtype) -> torch.Tensor:
    x = torch.nn.Parameter(torch.full((64,), 1.1, dtype=dtype))
    optimizer = decentralize(torch.optim.SGD([x], lr=0.0), "ring")
    for _ in range(10):  # a round that changes no bit is followed by the same
        x.grad = torch.zeros_like(x)
        optimizer.step()
    gossip(optimizer).apply_pending_exchange()
    return x.detach()


def test_equal_workers_in_half_precision_do_not_drift() -> None:
    for dtype in (torch.bfloat16, torch.float16):
        for x in run_among([torch.bfloat16, torch.float16], 4, half, dtype):
            assert torch.equal(x, torch.full((64,), 1.1, dtype=dtype))


def _blames_both(worker: int, waits_for: dict, failed: int | None = None) -> tuple[int, ...] | None:
    store = torch.distributed.distributed_c10d._get_default_store()
    notes = WorkerStatusStore(worker, "test")
    waiter = DeadlineWaiter(notes, deadline_seconds=600, timed=True)
    if worker == failed:
        notes.make_peer_lost_error((worker,), 0, "connection reset")
    torch.distributed.barrier()
    if worker == 0:
        lost = notes.make_peer_lost_error((1, 2), 0, "connection reset").workers
        store.set("traced", "")
        return lost
    if worker in waits_for:
        with waiter.translate_errors(waits_for[worker], 0):
            while not store.check(["traced"]):
                time.sleep(0.05)
    return None


def test_a_worker_that_has_just_begun_to_wait_is_not_blamed() -> None:
    """In gloo's ring all-reduce, some survivors wait for each other and see no broken connection."""
    assert run(3, _blames_both, {2: (0, 1)})[0] == (1,)


def test_the_only_silent_neighbour_may_be_waiting_for_a_worker_further_away() -> None:
    assert run(4, _blames_both, {1: (3,)}, 2)[0] == (3,)
