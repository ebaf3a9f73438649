"""A group's waits end at the right deadline, at a stop signal, and when the group is closed."""

import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import torch

from hf_decentral.features.elastic import group as module
from hf_decentral.features.elastic.group import (
    GroupBrokenError,
    HostGroup,
    MessageTag,
    iter_scatter_gather_for_mean,
)
from hf_decentral.job.checkpoint.preemption import Preempted
from hf_decentral.sync.transport import collectives
from hf_decentral.sync.transport.link import core


@contextmanager
def two_hosts(timeout=60):
    _store, address = module.start_tcp_store_server("127.0.0.1")
    groups = [HostGroup(rank, 2, timeout) for rank in range(2)]
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(lambda group: group.connect(address, "test", "127.0.0.1"), groups))
    try:
        yield groups
    finally:
        for group in groups:
            group.close()


def test_a_staged_exchange_outlasts_the_deadline_for_connecting(monkeypatch):
    monkeypatch.setattr(module, "_CONNECT_SECONDS", 2.0)
    with two_hosts() as groups:
        first, second = (group._channels[MessageTag.GRADIENTS] for group in groups)
        sent, received = torch.tensor([1.0, 2.0]), torch.zeros(2)
        submit = first._stager.submit
        first._stager.submit = lambda start, _, outputs: submit(start, [sent], outputs)
        work = first.start_all_to_all(received, SimpleNamespace(is_cuda=True))
        time.sleep(3)
        second.start_all_to_all(torch.zeros(2), torch.tensor([3.0, 4.0])).wait()
        work.wait()
    assert received.tolist() == [1.0, 3.0]


def test_a_stop_signal_during_backward_is_raised_where_the_run_can_save(monkeypatch):
    monkeypatch.setattr(collectives, "_MAX_BYTES_IN_FLIGHT", 1)
    waits = []

    def stop(jobs):
        waits.append(jobs)
        raise Preempted(143)

    with two_hosts() as (group, _):
        pipeline = group.open_pipeline(MessageTag.GRADIENTS, stop)
        for chunk in torch.ones(6, 4):
            pipeline.submit(iter_scatter_gather_for_mean(chunk, 2), chunk, chunk.nbytes)
        with pytest.raises(Preempted) as raised:
            pipeline.wait()
    assert raised.value.code == 143 and len(waits) == 1


@pytest.mark.parametrize("closes", [True, False])
def test_the_wait_for_stripes_that_never_connect_ends(closes, monkeypatch):
    with two_hosts() as (group, _):
        group._link._striping = Future()
        if closes:
            threading.Timer(0.2, group.close).start()
        else:
            monkeypatch.setattr(core, "_MIN_CONNECT_SECONDS", 0.2)
            group._link.timeout *= 0
        with pytest.raises(GroupBrokenError, match="not connected|closed" if closes else "timed out"):
            group.post_sends_and_receives(MessageTag.ROUND, outbox=[(1, torch.ones(50_000))])
