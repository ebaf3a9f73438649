"""Slot 2 tries to join in many bad ways, while two hosts train on."""

from __future__ import annotations

import socket
import time
from unittest.mock import Mock, patch

import pytest
import torch

from hf_decentral.errors import CheckpointError, LaunchError, MismatchError
from hf_decentral.features.elastic import transfer
from hf_decentral.features.elastic.group import GroupBrokenError
from tests.features.elastic import hosts
from tests.features.elastic.loops import Model, prepared, take_step, weights

pytestmark = [pytest.mark.processes, pytest.mark.python313]
STEPS = 100_000  # the hosts agree on an earlier end


def train(host, store, before_step=lambda step: None):
    plugin, model, optimizer, loader = host
    taken = []
    for step, batches in plugin.batches(loader, STEPS):
        before_step(step)
        take_step(plugin, model, optimizer, batches)
        taken.append(step)
        if plugin.mean(store.check(["end"])):
            return taken
    raise AssertionError("the run did not end")


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def set_deadline(plugin, seconds):
    object.__setattr__(plugin.elastic.elastic, "comm_timeout", seconds)
    if membership := getattr(plugin.elastic, "_membership", None):
        membership.group._timeout = seconds


def _member(host, store):
    plugin, sizes = host[0], []

    def follow_orders(step):
        sizes.append(len(plugin.elastic.slots))
        if store.check(["forgive"]):
            plugin.elastic._membership._monitor.joins._refusal_seconds = 0
        set_deadline(plugin, float(store.get("deadline")))
        time.sleep(0.1)

    taken = train(host, store, follow_orders)
    assert taken == list(range(len(taken))) and set(sizes) == {2, 3}


def _fail_to_join(host, store):
    """Return the host of a second launch."""
    plugin, model, optimizer, loader = host
    next(iter(plugin.batches(loader, STEPS)))
    (membership := plugin.elastic._membership).leave_and_mark_state_outdated()
    with socket.socket() as closed:  # as behind a firewall
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        with patch.object(membership.status, "store", address), pytest.raises(LaunchError, match=address):
            train(host, store)
    unloadable = patch.object(optimizer.optimizer, "load_state_dict", side_effect=KeyError("betas"))
    with unloadable, pytest.raises(MismatchError, match="betas"):
        train(host, store)
    step = max(other.step for other in membership._monitor.last_seen)
    wait_until(lambda: any(other.step > step + 1 for other in membership._monitor.hosts))
    plugin.elastic.leave()
    with pytest.raises(CheckpointError):
        model.state_dict()
    host = prepared(Model(2), "allreduce")
    fill = Mock(side_effect=GroupBrokenError("connection reset"))
    with (
        patch.object(transfer._ChunkReceiver, "receive_into", fill),
        pytest.raises(LaunchError, match="3 times"),
    ):
        train(host, store)
    assert 1 <= fill.call_count <= 2, "the failure of the slot's earlier launch counts too"
    store.set("forgive", "")
    monitor = host[0].elastic._membership._monitor
    wait_until(lambda: any(other.slot == 2 for other in monitor.hosts))
    return host


def _join_and_fail_to_exchange(host, store):
    membership, fail = host[0].elastic._membership, Mock(side_effect=GroupBrokenError("no large packets"))
    failing = patch.object(
        membership,
        "run_collective_with_retry",
        lambda _: type(membership).run_collective_with_retry(membership, fail),
    )
    with failing, pytest.raises(LaunchError, match="no large packets"):
        train(host, store)


def _stall_and_compile(host, store):
    plugin = host[0]
    fill, stalls = transfer._ChunkReceiver.receive_into, []

    def others():
        return [other for other in plugin.elastic._membership._monitor.hosts if other.slot != 2]

    def stall_once(receiver, tensors, total):
        if not stalls:
            stalls.append(plugin.elastic._membership.status.step)
            step = max(other.step for other in plugin.elastic._membership._monitor.last_seen)
            wait_until(lambda: any(other.step > step + 1 for other in others()))
        fill(receiver, tensors, total)

    def compile_once(step):
        if not store.check(["end"]):
            with plugin.elastic._membership.extend_stall_deadline():
                wait_until(lambda: sum(bool(other.request) and other.overdue for other in others()) == 2)
                time.sleep(3.5)  # beyond this host's own deadline too
            store.set("deadline", "120")
            store.set("end", "")

    store.set("deadline", "3")
    set_deadline(plugin, 3)
    with patch.object(transfer._ChunkReceiver, "receive_into", stall_once):
        assert train(host, store, compile_once) and stalls


def _newcomers(rank, store):
    store.set("deadline", "120")
    host = prepared(Model(rank), "allreduce")
    if rank < 2:
        _member(host, store)
    else:
        try:
            host = _fail_to_join(host, store)
            _join_and_fail_to_exchange(host, store)
            _stall_and_compile(host, store)
        finally:
            store.set("end", "")
    return weights(host[1])


def test_a_host_that_cannot_join_is_refused_while_the_others_take_every_step():
    first, second, returned = hosts.run(3, _newcomers)
    assert torch.equal(first, second) and torch.equal(first, returned)
