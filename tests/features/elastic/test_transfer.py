"""The training state crosses real gloo connections, between threads that stand for hosts."""

from __future__ import annotations

import pickle
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from transformers.optimization import Adafactor

from hf_decentral.errors import CheckpointError, MismatchError
from hf_decentral.features.elastic import transfer
from hf_decentral.features.elastic.group import GroupBrokenError, HostGroup, start_tcp_store_server
from hf_decentral.features.elastic.state import TrainingState
from hf_decentral.sync.transport import messages
from hf_decentral.sync.transport.link import chunks


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 1024)


def carry(donor, *joiners, num_idle=0, timeout=60, around=lambda rank, work: work()):
    """Return the bytes that the donor sent; raise a joiner's error before the donor's."""
    _store, address = start_tcp_store_server("127.0.0.1")
    ranks, size = range(1, 1 + len(joiners)), 1 + len(joiners) + num_idle
    groups = [HostGroup(rank, size, 60) for rank in range(size)]

    def run(rank):
        (group := groups[rank]).connect(address, "test", "127.0.0.1")
        group.barrier()
        group._timeout = timeout
        channel = transfer.InterHostChannel(
            group, lambda job: job(), timeout, range(ranks.stop, size) if not rank else ()
        )
        try:
            if rank == 0:
                around(rank, partial(transfer.send_state, channel, ranks, donor))
                channel.send_progress_to_waiting_hosts(is_done=True)
            elif rank in ranks:
                with joiners[rank - 1].forbid_saving_if_load_fails():
                    around(rank, partial(transfer.receive_state, channel, 0, joiners[rank - 1]))
            else:
                channel.wait_for_transfer_end(0)
            group.barrier()
        finally:
            group.close()

    with ThreadPoolExecutor(size) as threads:
        for outcome in [threads.submit(run, rank) for rank in range(size)][::-1]:
            outcome.result()
    return groups[0].count_sent_bytes()


def host_of(width=3, steps=0):
    model = nn.Sequential(nn.Linear(2, width), nn.BatchNorm1d(width))
    optimizer, scaler = torch.optim.Adam(model.parameters()), torch.GradScaler("cpu", 4.0, growth_interval=2)
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [1, 4])

    def train(steps):
        for _ in range(steps):
            optimizer.zero_grad()
            scaler.scale(model(torch.eye(2)).exp().sum()).backward()
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
        return scaler.get_scale()

    train(steps)
    state = TrainingState(model, [optimizer], {"scheduler": scheduler, "scaler": scaler})
    return SimpleNamespace(state=state, train=train, model=model, optimizer=optimizer)


def assert_same(first, second):
    torch.testing.assert_close(first.model.state_dict(), second.model.state_dict(), rtol=0, atol=0)
    moments = (host.optimizer.state_dict()["state"] for host in (first, second))
    torch.testing.assert_close(*moments, rtol=0, atol=0)


def test_a_received_state_trains_on_like_the_donors():
    donor, new, stale = host_of(700, steps=3), host_of(700), host_of(700, steps=1)
    carry(donor.state, new.state, stale.state)
    assert donor.train(3) == new.train(3) == stale.train(3) == 32
    assert_same(donor, new)
    assert_same(donor, stale)


def test_only_the_moments_that_differ_are_sent():
    donor, joiner = host_of(7000, steps=2), host_of(7000)
    whole = carry(donor.state, joiner.state)
    assert carry(donor.state, joiner.state) < whole / 50
    joiner.optimizer.state[bias := joiner.model[1].bias]["exp_avg"] += 1
    assert 2 * bias.nbytes < carry(donor.state, joiner.state) < 2 * bias.nbytes + whole / 50
    assert donor.train(2) == joiner.train(2)
    assert_same(donor, joiner)


def test_any_layout_and_dtype_arrives_and_equal_weights_are_not_sent():
    def model(seed):
        held = nn.Module()
        held.frozen = nn.Parameter(torch.arange(100_000.0), requires_grad=False)
        torch.manual_seed(seed)
        image, matrix = torch.randn(3, 8, 9, 9), torch.randn(30, 50)
        held.image = nn.Parameter(image.to(memory_format=torch.channels_last))
        held.matrix = nn.Parameter(matrix.t().contiguous().t() if seed else matrix)
        for k, buffer in enumerate(
            (torch.rand(7) > 0.5, torch.tensor(seed), torch.zeros(0, 3), matrix.half())
        ):
            held.register_buffer(f"buffer{k}", buffer)
        return held

    donor, joiner = model(0), model(1)
    assert carry(TrainingState(donor, [], {}), TrainingState(joiner, [], {})) < donor.frozen.nbytes / 10
    torch.testing.assert_close(joiner.state_dict(), donor.state_dict(), rtol=0, atol=0)


def test_a_state_that_does_not_fit_changes_nothing():
    other, joiner = host_of(1, steps=1).state, host_of(steps=1)
    before = list(joiner.state.iter_weight_hashes())
    weights, states = messages.decode(whole := joiner.state.split_structure_and_tensors([True])[0])
    huge = type(weights["0.weight"])(torch.Size([2**40]), torch.float32, True)
    outlines = [
        other.split_structure_and_tensors([True] * 7)[0],
        other.split_structure_and_tensors([])[0],
        whole[:-4],
        pickle.dumps({}),
    ]
    for outline in (*outlines, messages.encode([weights, states | {"scaler": huge}])):
        with pytest.raises(MismatchError, match="another host"):
            joiner.state.load_from_donor(outline, None)
    assert (
        list(joiner.state.iter_weight_hashes()) == before
        and joiner.optimizer.state
        and not joiner.state.mixed
    )


def test_half_a_state_is_neither_saved_nor_sent_until_a_whole_one_arrives(monkeypatch):
    donor, joiner, fill = host_of(steps=3), host_of(), transfer._ChunkReceiver.receive_into

    def lose_the_last_weights(receiver, tensors, total):
        if tensors and tensors[0] is joiner.model[0].weight:
            raise GroupBrokenError("connection reset")
        fill(receiver, tensors, total)

    with monkeypatch.context() as patch:
        patch.setattr(transfer._ChunkReceiver, "receive_into", lose_the_last_weights)
        with pytest.raises(GroupBrokenError, match="connection reset"):
            carry(donor.state, joiner.state, timeout=10)
    for use in (
        joiner.model.state_dict,
        joiner.optimizer.state_dict,
        partial(joiner.state.split_structure_and_tensors, []),
    ):
        with pytest.raises(CheckpointError):
            use()
    carry(donor.state, joiner.state)
    assert_same(donor, joiner)


class Allocations(TorchDispatchMode):
    """The most bytes that this thread's tensors took at once, beginning with some that exist."""

    def __init__(self, tensors):
        super().__init__()
        self.live, self.peak = {}, 0
        self.count(tensors)

    def count(self, tensors):
        for storage in (t.untyped_storage() for t in tree_leaves(tensors) if torch.is_tensor(t)):
            if id(storage) not in self.live:
                self.live[id(storage)] = storage.nbytes()
                weakref.finalize(storage, self.live.pop, id(storage))
        self.peak = max(self.peak, sum(self.live.values()))

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        self.count(result := operation(*args, **kwargs or {}))
        return result


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "kind"),
    [(torch.float32, torch.optim.Adam), (torch.bfloat16, partial(Adafactor, beta1=0.9))],
    ids=["Adam", "float32 moments beside bf16"],
)
def test_neither_side_holds_a_second_copy_and_moments_keep_their_precision(dtype, kind):
    def host():
        model = nn.Linear(200, 200).to(dtype)
        optimizer = kind(model.parameters())
        model(torch.randn(2, 200).to(dtype)).sum().backward()
        optimizer.step()
        state = TrainingState(model, [optimizer], {})
        watch = Allocations([model.state_dict(), optimizer.state_dict()])
        return SimpleNamespace(model=model, optimizer=optimizer, state=state, watch=watch, size=watch.peak)

    def watched(rank, work):
        with hosts[rank].watch:
            work()

    hosts = host(), host()
    carry(hosts[0].state, hosts[1].state, around=watched)
    assert_same(*hosts)
    assert all(host.size < host.watch.peak < 1.2 * host.size for host in hosts)


def test_the_deadline_counts_progress_also_for_bystanders(monkeypatch):
    """The joiner takes 2.4 deadlines to hash, and a bystander's first one is 2."""
    donor, joiner = (
        TrainingState(nn.Sequential(*(nn.Linear(1, 1) for _ in range(24))), [], {}) for _ in "ab"
    )
    hashes = joiner.iter_weight_hashes
    monkeypatch.setattr(joiner, "iter_weight_hashes", lambda: (time.sleep(0.1) or own for own in hashes()))
    carry(donor, joiner, num_idle=1, timeout=2)
    assert list(donor.iter_weight_hashes()) == list(hashes())


def test_tensors_of_a_gpu_pass_through_a_few_pinned_buffers(monkeypatch):
    donor, joiner, empty, pinned = host_of(7000, steps=1), host_of(7000), torch.empty, []

    def empty_here(*args, pin_memory=False, **options):
        pinned.extend(args * pin_memory)
        return empty(*args, **options)

    with monkeypatch.context() as patch:
        patch.setattr(torch, "empty", empty_here)
        patch.setattr(torch.Tensor, "is_cuda", property(torch.Tensor.is_floating_point))
        carry(donor.state, joiner.state)
    assert sorted(pinned) == [(16, 1024)] * 2
    assert_same(donor, joiner)
