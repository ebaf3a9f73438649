"""Training with faults gives what a single process computes from the batches of the live hosts."""

from __future__ import annotations

import gc
import os
import signal
import time
import weakref
from contextlib import suppress

import pytest
import torch
from torch import nn
from transformers import TrainerCallback

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.errors import DecentralizedError, LeftBehind, ParameterError
from hf_decentral.features.elastic.group import GroupBrokenError
from tests.features.elastic import hosts
from tests.features.elastic.loops import (
    ROWS,
    Model,
    StopAtOnce,
    prepared,
    take_step,
    wait_for_newcomer,
    weights,
)

pytestmark = [pytest.mark.processes, pytest.mark.python313]


def miss_the_end_of_the_next_barrier(group, store):
    def barrier(*args):
        type(group).barrier(group, *args)
        store.wait(["0 took 2", "2 took 2"])
        raise GroupBrokenError("connection reset")

    group.barrier = barrier


def _loop(rank, store):
    if rank == 1:
        hosts.as_under_torchrun()
    plugin, model, optimizer, loader = prepared(Model(rank, 5 if rank == 4 else 3), "allreduce")
    assert isinstance(model, nn.parallel.DistributedDataParallel) == (rank == 1)
    if rank >= 3:
        store.wait(["0 took 0"])
        with pytest.raises(DecentralizedError) as refusal:
            list(plugin.steps(7))
        store.set(f"{rank} refused", "")
        return str(refusal.value)
    gc.disable()
    buffers = weakref.WeakSet()
    for step, batches in plugin.batches(loader, 7):
        if step == 1:
            store.wait(["3 refused", "4 refused"])
        if (rank, step) == (1, 2):
            miss_the_end_of_the_next_barrier(plugin.elastic._membership.group, store)
        if (rank, step) == (2, 4):
            store.wait(["0 took 3", "1 took 3"])
            os.kill(os.getpid(), signal.SIGKILL)
        take_step(plugin, model, optimizer, batches)
        store.set(f"{rank} took {step}", "")
        buffers.add(plugin.elastic._mean)
    assert not buffers, "a failed exchange keeps its copy of the gradients"
    figures = plugin.report.finish()
    assert figures["sync_lost_hosts"] == 1 and figures["sync_reconnections"] >= 1, figures
    assert figures["sync_joined_hosts"] == 0 and figures["sync_paused_seconds"] > 0
    assert figures.get("sync_link_mbit", figures.get("sync_link_mbit_min")) > 0
    return weights(model)


def test_a_loop_takes_each_step_once_through_refusals_a_half_finished_exchange_and_a_kill():
    first, second, killed, taken, other = hosts.run(5, _loop)
    assert (
        killed is None and "Slot 0 is taken" in taken and "Slot 1 differs from the run in the model" in other
    )
    model = Model(0)
    optimizer = torch.optim.AdamW(model.parameters(), 0.05)
    for step in range(7):
        rows = [(2 * step + k) % 5 * 3 + slot for k in range(2) for slot in range(3 if step < 4 else 2)]
        torch.stack([model(ROWS[row, None])["loss"] for row in rows]).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    assert torch.equal(first, second)
    torch.testing.assert_close(first, weights(model))


def _count_tokens(rank, store):
    plugin, model, optimizer, loader = prepared(Model(0), "allreduce")
    counts = []
    for step, batches in plugin.batches(loader, 2):
        counts.append(plugin.elastic.average_token_count(10.0 * rank))
        take_step(plugin, model, optimizer, batches)
        store.set(f"{rank} took {step}", "")
        if rank == 2:
            store.wait(["0 took 0", "1 took 0"])
            os.kill(os.getpid(), signal.SIGKILL)
        # Slot 0 notices the fault while it counts, and slot 1 when it begins its step.
        while (rank, step) == (1, 0) and not plugin.elastic._membership._has_member_left():
            time.sleep(0.05)
    return counts, plugin.report.finish()["sync_reconnections"]


@pytest.mark.exhaustive
def test_hosts_that_notice_a_fault_at_different_points_count_the_same_tokens():
    assert hosts.run(3, _count_tokens) == [([10, 5], 0), ([10, 5], 0), None]


def _gossip(rank, store):
    plugin, model, optimizer, loader = prepared(Model(0), "lazy(ring)", lr=0.0, averaging="bf16")
    history = []
    for step, batches in plugin.batches(loader, 8):
        take_step(plugin, model, optimizer, batches)
        if step == 0:
            model.load_state_dict(Model(rank).state_dict())
        history.append(weights(model))
        if step == 1:
            with plugin.averaged(model):
                mean = weights(model)
            store.set(f"{rank} averaged", "")
            if rank == 2:
                store.wait(["0 averaged", "1 averaged"])
                os.kill(os.getpid(), signal.SIGKILL)
    return torch.stack(history), mean, weights(model)


def test_gossip_keeps_the_mean_of_the_survivors_and_brings_them_together():
    (first, mean, final), (second, _, same), _ = hosts.run(3, _gossip)
    torch.testing.assert_close(mean, sum(weights(Model(seed)) for seed in range(3)) / 3)
    torch.testing.assert_close((first + second)[1:] / 2, final.expand(7, -1))
    distances = (first - second).norm(dim=1)
    assert distances[2] == distances[1] < distances[0] and distances[-1] < distances[2] / 8
    assert torch.equal(final, same)


def _poisoned(rank, store):
    hosts.as_under_torchrun()
    plugin, model, optimizer, loader = prepared(Model(0), "ring")
    taken = {}
    while 5 not in taken:
        with suppress(LeftBehind):
            for step, batches in plugin.batches(loader, 6):
                poison = torch.nan if rank == 0 and step in (1, 5) else 1.0
                take_step(plugin, model, optimizer, [batch * poison for batch in batches])
                taken[step] = weights(model)
                if step == 1:
                    store.set(f"{rank} took 1", "")
                    store.wait([f"{host} took 1" for host in range(3)])
                    if rank:
                        wait_for_newcomer(plugin)
    return taken, weights(model)


@pytest.mark.exhaustive
def test_gossip_heals_a_host_with_nan_and_leaves_it_out_of_the_final_model():
    (own, final), (first, same), (second, _) = hosts.run(3, _poisoned)
    assert [step for step in own if own[step].isnan().any()] == [1, 5]
    assert list(own) == list(first) == list(second) == list(range(6))
    assert torch.equal(final, same)
    torch.testing.assert_close(final, (first[5] + second[5]) / 2)


def _diverged(rank, store):
    plugin, model, *_ = prepared(Model(0), "ring", slots=1)
    next(steps := plugin.steps(3))
    model.first.bias.data.fill_(1e30)
    with pytest.raises(LeftBehind, match="not finite after 1 steps"):
        next(steps)
    with pytest.raises(ParameterError, match="did not help"):
        list(plugin.steps(3, 1))
    plugin.elastic.leave()


@pytest.mark.exhaustive
def test_a_run_without_finite_weights_ends_with_an_error():
    hosts.run(1, _diverged)


def _overflow(rank, store):
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0 if rank == 0 else 2.0)
    plugin, model, optimizer, loader = prepared(
        Model(0), "allreduce", scaler=scaler, slots=2, averaging="int4"
    )
    skipped = []
    for step, batches in plugin.batches(loader, 3):
        take_step(plugin, model, optimizer, [x * (1e30 if rank == step == 1 else 1) for x in batches])
        skipped.append(optimizer.step_was_skipped)
    assert skipped == [False, True, False] and scaler.get_scale() == 512
    return weights(model)


@pytest.mark.exhaustive
def test_hosts_share_the_loss_scale_and_skip_an_overflow_together():
    assert torch.equal(*hosts.run(2, _overflow))


def _early(rank, store, folder):
    args = DecentralizedTrainingArguments(folder, max_steps=3, use_cpu=True, disable_tqdm=True)
    callbacks = [] if rank else [StopAtOnce()]
    trainer = DecentralizedTrainer(
        Model(0), args, train_dataset=[{"x": x} for x in ROWS], callbacks=callbacks
    )
    steps = trainer.train().global_step
    store.set(f"{rank} ended", "")
    if rank == 0:  # it holds the lighthouse
        store.wait(["1 ended", "2 ended"])
    return steps, trainer.is_world_process_zero()


@pytest.mark.exhaustive
def test_a_host_that_stops_early_does_not_publish(tmp_path):
    assert hosts.run(3, _early, str(tmp_path)) == [(1, False), (3, True), (3, False)]


class Absence(TrainerCallback):
    """Slot 2 freezes in step 1, and is back for step 7: in the middle of the third epoch."""

    def __init__(self, rank, store, trainer):
        self.rank, self.store, self.trainer, self.steps = rank, store, trainer, []

    def on_step_begin(self, args, state, control, **kwargs):
        if (self.rank, state.global_step) == (2, 1):
            self.store.set("pid", str(os.getpid()))
            self.trainer.plugin.elastic._membership.group.close()  # spares the others the deadline
            os.kill(os.getpid(), signal.SIGSTOP)

    def on_step_end(self, args, state, control, **kwargs):
        self.steps.append(state.global_step)
        if state.global_step == 8:  # the first step of the host that returns, before any repair of replicas
            assert any("look_ahead_pending" in own for own in kwargs["optimizer"].state.values())
            self.store.set(f"weights {self.rank}", str(weights(kwargs["model"]).tolist()))
            assert self.store.get(f"weights {self.rank}") == self.store.get("weights 0")
        if state.global_step == 7:
            os.kill(int(self.store.get("pid")), signal.SIGCONT)
            wait_for_newcomer(self.trainer.plugin)


def _trainer(rank, store, folder):
    hosts.as_under_torchrun()
    args = DecentralizedTrainingArguments(
        folder, num_train_epochs=4, per_device_train_batch_size=1, gradient_accumulation_steps=2,
        learning_rate=0.05, save_steps=4, use_cpu=True, disable_tqdm=True, averaging="int1",
    )  # fmt: skip
    model = Model(rank)
    trainer = DecentralizedTrainer(model, args, train_dataset=[{"x": row} for row in ROWS])
    trainer.add_callback(absence := Absence(rank, store, trainer))
    trainer.train()
    trainer.save_model(f"{folder}/final-{rank}")
    return weights(model), absence.steps, [int((ROWS - x).norm(dim=1).argmin()) for x in model.seen]


def test_a_trainer_that_was_left_behind_rejoins_at_the_place_of_the_others(tmp_path):
    (first, steps, rows), _, (last, own_steps, own_rows) = hosts.run(3, _trainer, str(tmp_path))
    assert torch.equal(first, last)
    assert steps == list(range(1, 13)) and own_steps == [1, 8, 9, 10, 11, 12]
    orders = [torch.randperm(15, generator=torch.Generator().manual_seed(42 + epoch)) for epoch in range(4)]
    first_slot, last_slot = (torch.cat(orders)[slot::3].tolist() for slot in (0, 2))
    assert rows == first_slot and own_rows == last_slot[:4] + last_slot[12:]
    assert sorted(path.name for path in tmp_path.iterdir()) == ["final-0", "slot-0", "slot-1", "slot-2"]
    assert (tmp_path / "slot-2/checkpoint-8/trainer_state.json").exists()


def _overlap(rank, store):
    model = nn.Sequential(nn.Linear(4, 512), *(nn.Linear(512, 512) for _ in range(6)))
    plugin, model, optimizer, _ = prepared(model, "allreduce", slots=2, averaging="int8")
    early = []

    def wait_for_traffic(gradient):
        deadline = time.monotonic() + 60
        while plugin.sent_bytes == before and time.monotonic() < deadline:
            time.sleep(0.01)
        early.append(plugin.sent_bytes - before)

    with pytest.raises(DecentralizedError, match="counts its own steps"):
        plugin.accelerator.backward(model(ROWS).sum())
    for _ in plugin.steps(1):
        with pytest.raises(DecentralizedError, match="not averaged"):
            optimizer.step()
        (own,) = torch.autograd.grad(model(ROWS[rank]).sum() / 2, model[3].weight)
        before, hidden = plugin.sent_bytes, model[0](ROWS[rank])
        hidden.register_hook(wait_for_traffic)
        plugin.accelerator.backward(model[1:](hidden).sum())
    return early[0], own, model[3].weight.grad


@pytest.mark.exhaustive
def test_quantized_gradients_leave_before_backward_ends():
    (early, first, mean), (_, second, same) = hosts.run(2, _overlap)
    assert early > 0 and torch.equal(mean, same)
    assert 0 < (mean - (first + second) / 2).norm() < 0.05 * mean.norm()
